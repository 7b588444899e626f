//! Takes a prewarming only where it costs nothing but idle time, and ends it when that changes.

use pomona_common::Request;
use pomona_common::protocol::illness::Symptom;

use super::Actor;

impl Actor {
    pub(super) fn start_prewarm(&mut self, request: Request) -> Result<(), &'static str> {
        let engine =
            self.engine.process().filter(|engine| engine.is_mlx()).ok_or("its engine keeps no KV")?;
        let model = self.models.serving_name(&request).ok_or("it is not in memory")?;
        if !self.may_prewarm() || self.refusal_of_length(&request).is_some() {
            return Err("this machine takes no optional work now");
        }
        self.prewarms.start(self.sequences.next_number(), Request { model, ..request }, engine);
        Ok(())
    }

    /// Runs once a second.
    pub(super) fn review_prewarms(&self) {
        if let Some(engine) =
            self.engine.process().filter(|_| !self.prewarms.is_empty() && !self.may_prewarm())
        {
            self.prewarms.cancel_all(engine);
        }
    }

    /// Whether the engine does batch work, or a prewarming, which its report leaves out.
    pub(super) fn is_running_paced_work(&self) -> bool {
        self.status.is_running_batch() || (!self.prewarms.is_empty() && self.sequences.is_empty())
    }

    /// A slow engine gains most from idle time, and its verdict may last for minutes after a busy moment of its host.
    fn may_prewarm(&self) -> bool {
        let is_failing = self.illness().is_some_and(|illness| illness.symptom == Symptom::Failing);
        !is_failing && self.settings.allows_optional_work(&self.shared.machine)
    }
}
