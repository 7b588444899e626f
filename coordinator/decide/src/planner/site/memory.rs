//! Checks whether a model fits in a node's memory.

use pomona_common::ModelRecord;
use pomona_common::machine::capacity::{GpuLimit, ModelMemory, RESERVE_NOW_BYTES};
use pomona_common::machine::conditions::PRESSURE_MAX;

use super::Site;
use crate::planner::rejection::Rejected;

impl Site<'_> {
    /// Checks that one more model fits in the node's memory once the `victims` are unloaded.
    pub(crate) fn fits(&self, model: &ModelRecord, victims: &[&ModelRecord]) -> Result<(), Rejected> {
        let need = self.need(model);
        if need == 0 {
            // An external server, such as Ollama, already has this model in memory.
            return Ok(());
        }

        // Models to evict count as freed memory even if they are not loaded yet, since their load is cancelled.
        let freed = self.need_of_all(victims);
        let is_loaded = self.node.loaded.contains(&model.name);
        match self.room_after(freed) {
            None if !is_loaded => return Err(Rejected::UnknownMemory),
            Some(room) if need > room => return Err(self.too_large(need, room)),
            // A loaded model needs no more memory, unless a pending load is counting on that memory.
            _ if is_loaded && self.coming <= freed => return Ok(()),
            _ => {}
        }

        // Other programs take memory too, and the models that the plan has removed give theirs back.
        let resident = self.leaving().filter(|other| self.node.is_resident(&other.name));
        let freed = resident.map(|other| self.need(other)).fold(freed, u64::saturating_add);
        let coming = self.coming.saturating_add(RESERVE_NOW_BYTES);
        let available =
            self.node.memory_available.map(|now| now.saturating_add(freed).saturating_sub(coming));
        match (available, self.node.pressure) {
            (Some(available), _) if need > available => Err(Rejected::NoMemoryNow { need, available }),
            (_, Some(pressure)) if pressure > PRESSURE_MAX => Err(Rejected::Pressure(pressure)),
            _ => Ok(()),
        }
    }

    /// Whether a load may exceed the available memory as a last resort: macOS compresses other programs' memory.
    pub(crate) fn may_compress(&self) -> bool {
        let is_mac = matches!(self.node.gpu(), Some(GpuLimit::Unified(_)));
        let is_critical = self.node.pressure.is_some_and(|percent| percent >= 100.0);
        is_mac && !is_critical
    }

    /// Whether the node could load a model if all others were unloaded.
    pub(crate) fn could_ever_run(&self, model: &ModelRecord) -> bool {
        let has_room = self.memory().is_some_and(|memory| memory.fits(self.need(model)));
        !self.node.lacks_engine && !self.node.computes_wrongly && !self.node.has_adopted_engine && has_room
    }

    /// Whether the planned weights exceed the node's memory.
    pub(crate) fn is_overfull(&self) -> bool {
        self.planned > 0 && self.memory().is_some_and(|memory| !memory.fits(self.planned))
    }

    /// Bytes left for further weights; `None` if the node does not report its memory size.
    pub(crate) fn room(&self) -> Option<u64> {
        self.room_after(0)
    }

    /// Bytes left for further weights after `freed` bytes of the assigned models' weights are unloaded.
    fn room_after(&self, freed: u64) -> Option<u64> {
        let memory = self.memory()?;
        Some(memory.limit().saturating_add(freed).saturating_sub(memory.need(self.planned)))
    }

    /// The node's memory limits; `None` if the node does not report its memory size.
    fn memory(&self) -> Option<ModelMemory> {
        Some(ModelMemory {
            total: self.node.memory_total?,
            gpu_limit: self.node.gpu_limit,
            kv_budget: Some(self.node.kv_budget),
        })
    }

    /// Builds the error for weights of `need` bytes when only `room` bytes are left. The error names the GPU's memory
    /// limit if that limit is the constraint.
    fn too_large(&self, need: u64, room: u64) -> Rejected {
        match self.memory().and_then(ModelMemory::binding_gpu_limit) {
            Some(limit) => Rejected::TooLargeForGpu { need, room, limit },
            None => Rejected::TooLarge { need, room },
        }
    }
}
