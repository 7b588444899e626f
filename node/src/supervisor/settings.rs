//! Tells the engine how to work: knobs, service levels, pace, optional features and the permission to tune. Also
//! decides which work is shed.

mod features;
mod overrides;

use std::sync::Arc;

use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::protocol::engine::{EngineCommand, EngineSettings, FULL_SHARE};
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{Class, EngineKnobs, Failure, ModelRecord, Request, ShedLevel, Slo, SloSet};
use pomona_node_decide::tuning::{TuningConditions, TuningPermit};
use pomona_node_decide::turns::Target;
use pomona_node_decide::watchdog::may_stand;
use pomona_node_decide::{AgentPacer, Pacer};
use tokio::sync::watch;

use super::machine_now::MachineNow;
use super::process::EngineProcess;
use super::view::EngineView;
use pomona_common::protocol::instructions::Instructions;

pub(crate) use features::Features;
use overrides::Overrides;

/// Seconds after which refused batch work may be retried: no shed level ends sooner.
const SHEDDING_RETRY_S: u32 = 30;
/// Likewise while memory is short, which is checked every second and lasts for some.
const SHORT_RETRY_S: u32 = 10;

pub(super) struct Settings {
    /// The configuration's knobs and service levels, which the cluster's replace.
    knobs: EngineKnobs,
    slos: SloSet,
    overrides: Overrides,
    automatic_kv_budget: bool,
    instructions: watch::Receiver<Instructions>,
    features: Features,
    pacer: Pacer,
    /// `None` unless the owner asks for it.
    agent_pacer: Option<AgentPacer>,
    is_on_battery: bool,
    tuning_permit: TuningPermit,
    wanted: EngineSettings,
    /// The last value that the engine's pipe took.
    sent: EngineSettings,
}

impl Settings {
    pub(super) fn new(
        knobs: EngineKnobs,
        slos: SloSet,
        automatic_kv_budget: bool,
        paces_agents: bool,
        features: Features,
        instructions: watch::Receiver<Instructions>,
    ) -> Self {
        Self {
            overrides: Overrides::new(&knobs, &slos),
            knobs,
            slos,
            automatic_kv_budget,
            instructions,
            wanted: features.settings(),
            features,
            pacer: Pacer::default(),
            agent_pacer: paces_agents.then(AgentPacer::default),
            is_on_battery: false,
            tuning_permit: TuningPermit::default(),
            sent: EngineSettings::default(),
        }
    }

    /// Waits for new instructions, or new settings of the disk cache. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.instructions.changed() => {}
            Ok(()) = self.features.disk_cache.changed() => {}
            else => std::future::pending().await,
        }
        self.follow_sources();
    }

    /// Sends the wanted settings unless the engine has them. A full queue takes them at a later call.
    pub(super) fn send(&mut self, engine: Option<&EngineProcess>) {
        if let Some(engine) = engine
            && self.wanted != self.sent
            && engine.send(EngineCommand::Configure(Box::new(self.wanted.clone())))
        {
            self.sent.clone_from(&self.wanted);
        }
    }

    /// Prepares the settings of a new engine.
    pub(super) fn on_engine_start(&mut self, machine: &MachineNow) {
        self.sent = EngineSettings::default();
        self.wanted.is_short_of_memory = machine.is_short_of_memory();
        self.follow_sources();
        if self.automatic_kv_budget {
            self.wanted.automatic_budget_of = machine.usable_memory();
            if self.wanted.automatic_budget_of.is_none() {
                let bytes = self.knobs.kv_budget_bytes;
                tracing::warn!(bytes, "the machine's memory is unknown, using the default KV budget");
            }
        }
    }

    /// Takes the disk cache's settings, and knobs and service levels: the cluster's, else the configuration's.
    fn follow_sources(&mut self) {
        self.wanted.disk_cache.clone_from(&self.features.disk_cache.borrow());

        let now = self.instructions.borrow();
        self.overrides.warn(now.agreed.knobs.as_ref(), now.agreed.slos.as_ref());
        let agreed = now.agreed.knobs.as_ref().map(|set| self.knobs.with(set));
        let knobs = agreed.as_ref().unwrap_or(&self.knobs).shed(now.shedding);
        self.wanted.knobs = if self.is_on_battery { knobs.without_overflow_slots() } else { knobs };
        self.wanted.slos.clone_from(now.agreed.slos.as_ref().unwrap_or(&self.slos));
    }

    pub(super) fn limit_memory(&mut self, limits: &GpuLimits) {
        self.wanted.memory_share = limits.memory.as_ref().map_or(FULL_SHARE, |limit| limit.percent);
    }

    /// Follows the machine's readings, also without an engine.
    pub(super) fn on_tick(
        &mut self,
        machine: &MachineNow,
        is_running_batch: bool,
        has_agents: bool,
        has_models: bool,
    ) {
        let budget = self.instructions.borrow().power_budget;
        let works = is_running_batch && self.shed_level() < ShedLevel::Pause;
        self.wanted.batch_pace = self.pacer.look(machine.warmth(), budget, works, machine.read_at());
        if let Some(pacer) = &mut self.agent_pacer {
            self.wanted.agent_pace = pacer.look(machine.warmth(), budget, has_agents, machine.read_at());
        }
        self.wanted.is_short_of_memory = machine.is_short_of_memory();

        if let Some(conditions) = self.conditions(machine) {
            let is_allowed = self.tuning_permit.allows(&conditions, machine.read_at());
            // Without a target nothing is written: the folder may be about to be deleted.
            self.wanted.may_tune = is_allowed && self.features.tune && has_models;
        }

        let is_on_battery = machine.power_state().is_some_and(|power| power.is_on_battery());
        if std::mem::replace(&mut self.is_on_battery, is_on_battery) != is_on_battery {
            self.follow_sources();
        }
    }

    /// The share of the engine's time for agents, if they are paced.
    pub(super) fn agent_pace(&self) -> Option<u32> {
        (self.sent.agent_pace < FULL_SHARE).then_some(self.sent.agent_pace)
    }

    /// Why background or batch work is refused now. Batch work that was begun elsewhere is accepted unless it would be
    /// paused. While the system is short of memory, none is.
    pub(super) fn refusal(&self, request: &Request, machine: &MachineNow) -> Option<Failure> {
        if request.class != Class::Interactive && machine.is_short_of_memory() {
            return Some(Failure::Overloaded {
                detail: "this machine is short of memory; retry later".into(),
                retry_after_s: SHORT_RETRY_S,
            });
        }
        let shed_level = self.shed_level();
        let is_held =
            shed_level > ShedLevel::Normal && (request.resume.is_empty() || shed_level >= ShedLevel::Pause);
        (request.class == Class::Batch && is_held).then(|| Failure::Overloaded {
            detail: "this machine is shedding batch work; retry later".into(),
            retry_after_s: SHEDDING_RETRY_S,
        })
    }

    /// Clears the hints of a request that the configuration or shedding switches off.
    pub(super) fn restrict(&self, request: &mut Request) {
        self.features.restrict(request);
        request.hints.has_background_share &= self.shed_level() == ShedLevel::Normal;
    }

    /// Whether the engine rests between steps, during which a chip may lower its clock.
    pub(super) fn is_paced(&self, is_running_batch: bool) -> bool {
        (is_running_batch && self.sent.batch_pace < FULL_SHARE) || self.agent_pace().is_some()
    }

    /// Whether the machine may do paced work that no client has asked for.
    pub(super) fn allows_optional_work(&self, machine: &MachineNow) -> bool {
        self.shed_level() == ShedLevel::Normal
            && self.conditions(machine).is_some_and(|conditions| conditions.allow_optional_work())
    }

    /// Whether these settings may stall work of a class in a healthy engine.
    pub(super) fn may_stand(&self, class: Class) -> bool {
        may_stand(class, self.shed_level(), self.sent.batch_pace, self.sent.is_short_of_memory)
    }

    /// Publishes why batch work gets no time, by what the engine was told. Call it after the engine's report is in the view.
    pub(super) fn describe(&self, view: &mut EngineView, machine: &MachineNow) {
        let spent_budget = self.instructions.borrow().power_budget.filter(|_| self.sent.batch_pace == 0);
        let cause = StallCause::of(
            self.sent.is_short_of_memory,
            self.shed_level(),
            spent_budget,
            machine.warmth().watts,
        );

        // The engine's report shows a stall until its next one, and needs its cause for as long.
        view.stall_cause = cause.or(view.stall_cause.filter(|_| view.stalled_since.is_some()));
    }

    pub(super) fn has_disk_cache(&self, engine: &EngineProcess) -> bool {
        engine.is_mlx() && self.wanted.disk_cache.as_ref().is_some_and(|cache| !cache.scopes.is_empty())
    }

    pub(super) fn interactive_slo(&self) -> Slo {
        let now = self.instructions.borrow();
        SloSet::in_force(now.agreed.slos.as_ref(), Class::Interactive)
    }

    /// The cluster's models as last known.
    pub(super) fn catalogue(&self) -> Arc<Vec<ModelRecord>> {
        self.instructions.borrow().catalogue.clone()
    }

    /// Models that are pinned here or always kept, if known.
    pub(super) fn kept(&self) -> Option<Target> {
        self.instructions.borrow().kept.clone()
    }

    fn shed_level(&self) -> ShedLevel {
        self.instructions.borrow().shedding.shed_level
    }

    fn conditions(&self, machine: &MachineNow) -> Option<TuningConditions> {
        let (power, is_short_of_memory) = (machine.power_state()?, machine.is_short_of_memory());
        let now = self.instructions.borrow();
        Some(TuningConditions {
            power,
            is_laptop: machine.has_battery(),
            budget: now.power_budget,
            is_short_of_memory,
            is_draining: now.is_draining,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pomona_cluster_config::Config;

    use super::*;

    #[test]
    fn a_list_loses_its_background_share_only_while_its_mac_sheds_batch_work() {
        let config = Config::load("", &BTreeMap::<String, String>::new()).unwrap();
        let features = Features::new(&config, watch::channel(None).1);
        let (coordinator, instructions) = watch::channel(Instructions::default());
        let settings =
            Settings::new(EngineKnobs::default(), SloSet::default(), true, false, features, instructions);

        let keeps_share = |shed_level: ShedLevel| {
            coordinator.send_modify(|now| now.shedding.shed_level = shed_level);
            let mut list = Request { class: Class::Batch, ..Request::new("m".parse().unwrap()) };
            list.hints.has_background_share = true;
            settings.restrict(&mut list);
            list.hints.has_background_share
        };

        let levels = [ShedLevel::Normal, ShedLevel::Hold, ShedLevel::Pause, ShedLevel::Normal];
        assert_eq!(levels.map(keeps_share), [true, false, false, true]);
    }
}
