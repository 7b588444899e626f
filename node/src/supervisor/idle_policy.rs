//! What this machine does while its models are not used: a laptop spares its memory and its battery.

use std::time::Duration;

use pomona_common::{MachineRole, ModelName};
use tokio::sync::watch;

use super::machine_now::MachineNow;
use crate::cluster::keys::Keys;
use pomona_common::protocol::instructions::Instructions;

pub(super) struct IdlePolicy {
    pub(super) keys: Keys,
    pub(super) instructions: watch::Receiver<Instructions>,
    /// The setting `node.free_after_minutes`.
    pub(super) free_after_minutes: u32,
}

impl IdlePolicy {
    /// Outside a cluster, the hardware decides.
    pub(super) fn is_laptop(&self, machine: &MachineNow) -> bool {
        self.keys.role().map_or(machine.has_battery(), |role| role == MachineRole::Laptop)
    }

    /// The time without a request after which a model becomes dormant; `None` if it stays in memory.
    pub(super) fn limit(&self, model: &ModelName, machine: &MachineNow) -> Option<Duration> {
        let instructions = self.instructions.borrow();
        // A member keeps its models until a coordinator has said which are pinned.
        let is_kept =
            instructions.kept.as_ref().map_or(self.keys.role().is_some(), |kept| kept.contains(model));
        let has_policy = is_kept || instructions.timed.contains(model);

        let applies = self.free_after_minutes > 0 && self.is_laptop(machine) && !has_policy;
        applies.then(|| Duration::from_mins(1) * self.free_after_minutes)
    }
}
