//! Tells the engine how to work: knobs, service levels, pace, optional features and the permission to tune. Also
//! decides which work is shed.

mod features;
mod overrides;

use std::sync::Arc;

use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::protocol::engine::EngineCommand;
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
use crate::cluster::instructions::Instructions;

pub(crate) use features::Features;
use overrides::Overrides;

/// Seconds after which refused batch work may be retried: no shed level ends sooner.
const SHEDDING_RETRY_S: u32 = 30;
/// Likewise while memory is short, which is checked every second and lasts for some.
const SHORT_RETRY_S: u32 = 10;
/// The pace of a new engine, in percent.
const FULL_PACE: u32 = 100;
const WHOLE_BUDGET: u32 = 100;

pub(super) struct Settings {
    /// The configuration's knobs and service levels, which the cluster's replace.
    knobs: EngineKnobs,
    slos: SloSet,
    overrides: Overrides,
    automatic_kv_budget: bool,
    /// Share of its memory budget that the engine was last told, in percent.
    memory_share: u32,
    instructions: watch::Receiver<Instructions>,
    features: Features,
    pacer: Pacer,
    /// Pace that the engine was last told, in percent.
    pace: u32,
    /// `None` unless the owner asks for it.
    agent_pacer: Option<AgentPacer>,
    agent_pace: u32,
    /// Whether it was last told that memory is short.
    is_short: bool,
    is_on_battery: bool,
    tuning_permit: TuningPermit,
}

/// The source of settings that has changed.
pub(super) enum Changed {
    Instructions,
    DiskCache,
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
            memory_share: WHOLE_BUDGET,
            instructions,
            features,
            pacer: Pacer::default(),
            pace: FULL_PACE,
            agent_pacer: paces_agents.then(AgentPacer::default),
            agent_pace: FULL_PACE,
            is_short: false,
            is_on_battery: false,
            tuning_permit: TuningPermit::default(),
        }
    }

    /// Waits for new settings. Cancel-safe.
    pub(super) async fn changed(&mut self) -> Changed {
        tokio::select! {
            Ok(()) = self.instructions.changed() => Changed::Instructions,
            () = self.features.changed() => Changed::DiskCache,
        }
    }

    /// Configures a new engine.
    pub(super) fn on_engine_start(&mut self, engine: &EngineProcess, machine: &MachineNow) {
        self.pace = FULL_PACE;
        self.agent_pace = FULL_PACE;
        self.memory_share = WHOLE_BUDGET;
        self.is_short = false;
        self.features.start(engine);
        self.send_budget(engine, machine);
        self.send_instructions(Some(engine));
        self.send_shortage(engine, machine);
    }

    /// Sends the knobs and the service levels: those on trial, else the cluster's, else the configuration's.
    pub(super) fn send_instructions(&mut self, engine: Option<&EngineProcess>) {
        let now = self.instructions.borrow_and_update();
        let Some(engine) = engine else {
            return;
        };
        self.overrides.warn(now.agreed.knobs.as_ref(), now.agreed.slos.as_ref());
        let set = now.trial_knobs.as_ref().or(now.agreed.knobs.as_ref());
        let agreed = set.map(|set| self.knobs.with(set));
        let mut knobs = agreed.as_ref().unwrap_or(&self.knobs).shed(now.shedding);
        if self.is_on_battery {
            knobs = knobs.without_overflow_slots();
        }
        let slos = now.agreed.slos.as_ref().unwrap_or(&self.slos).clone();
        engine.send(EngineCommand::Knobs(knobs));
        engine.send(EngineCommand::Slos(Box::new(slos)));
    }

    /// Sends the share of its memory budget that the engine has under these limits.
    pub(super) fn limit_memory(&mut self, limits: &GpuLimits, engine: Option<&EngineProcess>) {
        let share = limits.memory.as_ref().map_or(WHOLE_BUDGET, |limit| limit.percent);
        let engine = engine.filter(|_| share != self.memory_share);

        if engine.is_some_and(|engine| engine.send(EngineCommand::MemoryShare(share))) {
            self.memory_share = share;
        }
    }

    pub(super) fn send_disk_cache(&mut self, engine: Option<&EngineProcess>) {
        if let Some(engine) = engine {
            self.features.send_pending(engine);
        }
    }

    /// Sends what has changed with the machine's readings. Pace and permit follow them without an engine too.
    pub(super) fn on_tick(
        &mut self,
        engine: Option<&EngineProcess>,
        machine: &MachineNow,
        is_running_batch: bool,
        has_models: bool,
    ) {
        let pace = self.next_pace(machine, is_running_batch);
        let may_tune = self.may_tune(machine);
        self.follow_supply(machine);
        let Some(engine) = engine else {
            return;
        };
        if pace != self.pace && engine.send(EngineCommand::Pace(pace)) {
            self.pace = pace;
        }
        self.features.send_pending(engine);
        self.send_shortage(engine, machine);
        if let Some(may_tune) = may_tune {
            // Without a target nothing is written: the folder may be about to be deleted.
            self.features.permit_tuning(engine, may_tune && has_models);
        }
    }

    fn follow_supply(&mut self, machine: &MachineNow) {
        let is_on_battery = machine.power_state().is_some_and(|power| power.is_on_battery());
        if is_on_battery == self.is_on_battery {
            return;
        }

        self.is_on_battery = is_on_battery;
        // The knobs are sent again as after new instructions.
        self.instructions.mark_changed();
    }

    /// Sends the share of the engine's time for agents, and returns it if they are paced.
    pub(super) fn pace_agents(
        &mut self,
        engine: Option<&EngineProcess>,
        machine: &MachineNow,
        has_agents: bool,
    ) -> Option<u32> {
        let comfort = self.instructions.borrow().comfort;
        let pace = self.agent_pacer.as_mut()?.look(machine.warmth(), comfort, has_agents, machine.read_at());
        let engine = engine?;
        if pace != self.agent_pace && engine.send(EngineCommand::AgentPace(pace)) {
            self.agent_pace = pace;
        }
        (self.agent_pace < FULL_PACE).then_some(self.agent_pace)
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
        (is_running_batch && self.pace < FULL_PACE) || self.agent_pace < FULL_PACE
    }

    /// Whether the machine may do paced work that no client has asked for.
    pub(super) fn allows_optional_work(&self, machine: &MachineNow) -> bool {
        self.shed_level() == ShedLevel::Normal
            && self.conditions(machine).is_some_and(|conditions| conditions.allow_optional_work())
    }

    /// Whether these settings may stall work of a class in a healthy engine.
    pub(super) fn may_stand(&self, class: Class) -> bool {
        may_stand(class, self.shed_level(), self.pace, self.is_short)
    }

    /// Publishes why batch work gets no time, by what the engine was told. Call it after the engine's report is in the view.
    pub(super) fn describe(&self, view: &mut EngineView, machine: &MachineNow) {
        let spent_budget = self.instructions.borrow().comfort.filter(|_| self.pace == 0);
        let cause = StallCause::of(self.is_short, self.shed_level(), spent_budget, machine.warmth().watts);

        // The engine's report shows a stall until its next one, and needs its cause for as long.
        view.stall_cause = cause.or(view.stall_cause.filter(|_| view.stalled_since.is_some()));
    }

    pub(super) fn has_disk_cache(&self, engine: &EngineProcess) -> bool {
        self.features.has_disk_cache(engine)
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

    /// Tells a new engine to derive its KV budget, unless the configuration sets one.
    fn send_budget(&self, engine: &EngineProcess, machine: &MachineNow) {
        if !self.automatic_kv_budget {
            return;
        }
        match machine.usable_memory() {
            Some(memory_bytes) => {
                engine.send(EngineCommand::AutomaticBudget { memory_bytes });
            }
            None => tracing::warn!(
                bytes = self.knobs.kv_budget_bytes,
                "the machine's memory is unknown, using the default KV budget"
            ),
        }
    }

    /// Tells the engine while the system is short of memory, so that it starts no background or batch work, even if
    /// that was queued before.
    fn send_shortage(&mut self, engine: &EngineProcess, machine: &MachineNow) {
        let is_short = machine.is_short_of_memory();
        if is_short != self.is_short && engine.send(EngineCommand::Short(is_short)) {
            self.is_short = is_short;
        }
    }

    /// The share of the engine's time for batch work that keeps the machine within its power budget.
    fn next_pace(&mut self, machine: &MachineNow, is_running_batch: bool) -> u32 {
        let comfort = self.instructions.borrow().comfort;
        let works = is_running_batch && self.shed_level() < ShedLevel::Pause;
        self.pacer.look(machine.warmth(), comfort, works, machine.read_at())
    }

    /// Whether the machine allows tuning now; `None` before its first reading.
    fn may_tune(&mut self, machine: &MachineNow) -> Option<bool> {
        let conditions = self.conditions(machine)?;
        Some(self.tuning_permit.allows(&conditions, machine.read_at()))
    }

    fn conditions(&self, machine: &MachineNow) -> Option<TuningConditions> {
        let (power, is_short_of_memory) = (machine.power_state()?, machine.is_short_of_memory());
        let now = self.instructions.borrow();
        Some(TuningConditions {
            power,
            is_laptop: machine.has_battery(),
            budget: now.comfort,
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
