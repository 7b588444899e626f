//! Applies the node's settings.

use pomona_common::protocol::engine::EngineSettings;

use super::Worker;

impl Worker {
    /// Applies only the fields that have changed: a new budget evicts KV, and a disk cache scans its folder.
    pub(super) fn configure(&mut self, settings: EngineSettings) {
        let before = std::mem::replace(&mut self.settings, settings.clone());
        let EngineSettings {
            knobs,
            slos,
            batch_pace,
            agent_pace,
            is_short_of_memory,
            automatic_budget_of,
            memory_share,
            speculates,
            disk_cache,
            tuning_folder,
            may_tune,
        } = settings;

        self.scheduler.set_slos(&slos);
        self.scheduler.set_speculation(speculates);
        // The tuner gives up a folder that it cannot write to.
        if tuning_folder != before.tuning_folder {
            self.tuner.folder = tuning_folder.map(Into::into);
        }
        if batch_pace != before.batch_pace {
            self.scheduler.set_pace(batch_pace);
        }
        if agent_pace != before.agent_pace {
            self.scheduler.set_agent_pace(agent_pace);
        }
        if may_tune != before.may_tune {
            self.tuner.pace.allow(may_tune, self.clock.now());
        }
        // Before the budget, whose evictions save KV for the scopes that are allowed.
        if disk_cache != before.disk_cache
            && let Some(disk_cache) = disk_cache
        {
            self.transfers.disk.configure(disk_cache, &mut self.scheduler);
        }

        if let Some(memory) = automatic_budget_of {
            self.budget.make_automatic(memory);
        }
        self.budget.set_share(memory_share);
        if knobs != before.knobs {
            self.set_knobs(knobs);
        } else if (automatic_budget_of, memory_share) != (before.automatic_budget_of, before.memory_share) {
            self.update_budget();
        }
        if is_short_of_memory != before.is_short_of_memory {
            self.set_memory_pressure(is_short_of_memory);
        }
    }

    #[cfg(test)]
    pub(super) fn change_settings(&mut self, change: impl FnOnce(&mut EngineSettings)) {
        let mut settings = self.settings.clone();
        change(&mut settings);
        self.configure(settings);
    }
}
