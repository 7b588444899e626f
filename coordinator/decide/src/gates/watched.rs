//! What a coordinator remembers of one node for its gates.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{Class, ModelName, NodeId, ShedLevel, Slo};
use pomona_routing::Purpose;

use super::GateOptions;
use super::rules::{self, RULES, Remedy, Rule, rule};
use super::speed::Speed;
use super::swap::Swap;
use super::tail::Tail;
use super::times::Times;
use crate::ladder::NodeSignals;
use crate::records::gates::Transition;
use crate::smoothing::Ewma;
use crate::state::ClusterState;

/// After a longer gap between two looks, a node counts as not watched meanwhile.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(2);
/// Time after an interactive answer for which its model counts as used by a person.
const PERSONAL_USE_WINDOW: Duration = Duration::from_hours(1);
/// Time for which a coordinator watches a node before it tells which models no person uses there.
const MIN_OBSERVATION_TIME: Duration = Duration::from_mins(5);
/// Time without batch work after which late answers have another cause.
const BATCH_BLAME_TIMEOUT: Duration = Duration::from_mins(5);
/// Time for which they are then no reason to hold it.
const BATCH_EXEMPTION_TIME: Duration = Duration::from_hours(1);
/// Time after which answers that stay slow although batch is small have another cause: twice their window.
const THROTTLE_TRIAL_TIME: Duration = Duration::from_mins(10);
/// Time after the last batch work for which late answers are a reason to hold it.
const RECENT_BATCH_WINDOW: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Default)]
pub(super) struct GateTracker {
    swap: Swap,
    tail: Tail,
    speed: Speed,
    watts: Ewma,
    /// When each model last gave an interactive answer.
    personal: BTreeMap<ModelName, Duration>,
    /// When it was looked at first.
    began: Option<Duration>,
    /// When it last had batch work.
    batch_at: Option<Duration>,
    /// The level at the last look: when batch is tightened, tails are measured anew.
    shed_level: ShedLevel,
    /// Since when the node sheds batch work and has none left.
    emptied_at: Option<Duration>,
    /// Whether the tail that batch was blamed for has gone on since then.
    stays_late: bool,
    times: BTreeMap<Gate, Times>,
    /// Until then, late answers have a known cause other than batch.
    excused_until: Duration,
    /// Since when answers are slow although batch is small.
    slow_since: Option<Duration>,
    /// Until then, slow answers have a known other cause.
    slow_excused_until: Duration,
    /// When it was looked at last.
    pub(super) looked: Duration,
}

/// One look at a node.
#[derive(Clone, Copy)]
pub(super) struct Observation<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) id: NodeId,
    pub(super) name: &'a str,
    pub(super) choices: GateOptions,
    pub(super) node: &'a NodeSignals,
    /// Signals of all connected nodes.
    pub(super) signals: &'a BTreeMap<NodeId, NodeSignals>,
    pub(super) now: Duration,
    pub(super) now_s: u64,
}

impl Observation<'_> {
    fn slo(&self) -> Slo {
        self.state.slo(Class::Interactive)
    }

    fn is_elsewhere(&self, model: &ModelName) -> bool {
        let mut others = self.signals.iter().filter(|(id, _)| **id != self.id);
        others.any(|(_, other)| other.loaded.contains(model) && other.audience.is_team())
    }

    /// Whether another healthy node has it and is to keep it.
    fn stays_elsewhere(&self, model: &ModelName) -> bool {
        let mut others = self.signals.iter().filter(|(id, _)| **id != self.id);
        others.any(|(id, other)| {
            other.loaded.contains(model)
                && other.audience.is_team()
                && other
                    .drawbacks(*id, self.state, model, self.now_s)
                    .allow(Purpose::TakesWork(Class::Interactive))
        })
    }
}

impl GateTracker {
    /// The transitions that are due.
    pub(super) fn observe(&mut self, observation: Observation<'_>, due: &mut Vec<Transition>) {
        let passed = observation.now.saturating_sub(std::mem::replace(&mut self.looked, observation.now));
        // A node that reconnected was not watched meanwhile.
        if observation.node.report_age.is_late() || passed > MAX_OBSERVATION_GAP {
            self.times.values_mut().for_each(|times| times.pause(passed, observation.now));
        }
        if observation.node.report_age.is_late() {
            return;
        }
        self.take(observation);
        let rules = RULES.iter().filter(|rule| rule.gate != Gate::Kills);
        due.extend(rules.filter_map(|rule| self.transition(rule, observation, passed)));
    }

    fn take(&mut self, observation: Observation<'_>) {
        let Observation { node, now, .. } = observation;
        self.began.get_or_insert(now);
        if node.batch() > 0 {
            self.batch_at = Some(now);
        }
        let stage = observation.state.gates.stage(observation.id, &(Gate::Swap, None));
        self.swap.take(node, stage, self.batch_at, now);
        if let Some(gate_counters) = &node.gate_counters {
            let (slo, best_ms) = (observation.slo(), &node.facts.best_prefill_ms);
            for one in self.tail.take(gate_counters.answers, &gate_counters.first_tokens, best_ms, &slo, now)
            {
                if observation.state.catalogue.contains_key(&one.model) {
                    self.personal.insert(one.model.clone(), now);
                }
            }
        }
        if let Some(speeds) = node.speeds {
            self.speed.take(speeds, now);
        }
        self.personal.retain(|_, at| now.saturating_sub(*at) < PERSONAL_USE_WINDOW);
        let shed_level = observation.state.shedding(observation.id).shed_level;
        if self.shed_level < ShedLevel::Tighten && shed_level >= ShedLevel::Tighten {
            self.tail.begin_anew(now);
        }
        self.shed_level = shed_level;
        self.watch_emptied(observation);
        self.excuse_slowness(now);
    }

    /// Notices a tail that outlasts the last batch request. Short requests end soon after a hold, which leaves the ladder
    /// nothing to tighten. Without a verdict of the gate, it would hold and release batch for as long as the tail lasts.
    fn watch_emptied(&mut self, observation: Observation<'_>) {
        if self.shed_level < ShedLevel::Hold || observation.node.batch() > 0 {
            (self.emptied_at, self.stays_late) = (None, false);
            return;
        }

        let since = *self.emptied_at.get_or_insert(observation.now);
        let is_blamed = self.may_blame_batch() && self.latest_tail() > rule(Gate::Tail).limit;
        if self.stays_late || !is_blamed || !self.tail.has_late_answer(since, &observation.slo()) {
            return;
        }

        self.stays_late = true;
        // From `Tighten` on, the answers beside unrestricted batch work are dropped already.
        if self.shed_level < ShedLevel::Tighten {
            self.tail.count_from(since);
        }
    }

    /// Slow answers that stay so while batch is small have another reason: a model that is too large, most likely.
    fn excuse_slowness(&mut self, now: Duration) {
        if self.shed_level < ShedLevel::Tighten || !self.speed.is_slow() {
            self.slow_since = None;
            return;
        }
        let since = *self.slow_since.get_or_insert(now);
        if now.saturating_sub(since) >= THROTTLE_TRIAL_TIME {
            self.slow_excused_until = now + BATCH_EXEMPTION_TIME;
            self.slow_since = None;
        }
    }

    fn transition(
        &mut self,
        rule: &Rule,
        observation: Observation<'_>,
        passed: Duration,
    ) -> Option<Transition> {
        let now = observation.now;
        let value = self.measure(rule.gate, observation);
        let subject = (rule.gate, None);
        let stage = observation.state.gates.stage_since(observation.id, &subject);
        // A tail counts only if batch may be the cause and is restricted already.
        let is_restricted = self.shed_level >= ShedLevel::Tighten || self.stays_late;
        let counts = rule.gate != Gate::Tail || (is_restricted && self.may_blame_batch());
        let times = self.times.entry(rule.gate).or_default();
        times.note(rule, stage, value, counts, now);
        if value.is_none() {
            times.pause(passed, now);
            return None;
        }
        let samples = times.evidence(now);
        let latest = times.latest().unwrap_or_default();
        let next = times.next(rule, now);
        let (to, reason, ticket) = match next {
            None if rule.gate == Gate::Tail && self.is_late_by_itself(stage.0, latest, now) => {
                self.excused_until = now + BATCH_EXEMPTION_TIME;
                let reason = format!("{latest:.1} x, not caused by batch work");
                (Stage::Clear, reason, Some(late_ticket(observation.name)))
            }
            None => return None,
            Some((to, reason)) => (to, reason, None),
        };
        let relocates = self.relocated(rule, to, observation);
        if to == stage.0
            && relocates.is_none()
            && observation.state.gates.has_ticket(observation.id, &subject)
        {
            // No remedy is left, and a ticket says so.
            return None;
        }
        if rule.gate == Gate::Tail {
            self.tail.begin_anew(now);
        }
        let ticket = ticket.or_else(|| memory_ticket(rule, to, observation.name, relocates.as_ref()));
        Some(Transition {
            number: 0,
            node: observation.id,
            subject,
            from: stage.0,
            to,
            at_s: observation.now_s,
            reason,
            samples,
            relocates,
            ticket,
        })
    }

    /// The gate's measure, if it can be told.
    fn measure(&mut self, gate: Gate, observation: Observation<'_>) -> Option<f32> {
        match gate {
            Gate::Swap if observation.choices.literal_swap => self.swap.literal(),
            Gate::Swap => self.swap.measure(observation.now),
            Gate::Tail => self.tail.measure(&observation.slo(), observation.now),
            Gate::Residency => observation.node.resident,
            Gate::Kills => None,
            Gate::Comfort => {
                let watts = observation.node.power.value();
                let smooth = watts.map(|watts| self.watts.add(watts.get(), observation.now));
                match observation.state.comfort(observation.id, &observation.node.chip) {
                    Some(comfort) => Some(rules::of_comfort(smooth?, comfort)),
                    // Without a power budget the gate is clear.
                    None => Some(0.0),
                }
            }
        }
    }

    /// Why interactive answers are late or slow, if they are and batch work may be why.
    pub(super) fn late(&self) -> Option<String> {
        if !self.may_blame_batch() {
            return None;
        }

        let mark = NodeSignals::LATE_MARK;
        let latest = self.latest_tail();
        if latest > rule(Gate::Tail).limit {
            return Some(format!("p95 TTFT {mark} is {latest:.1} times the median"));
        }
        (self.speed.is_slow() && self.looked >= self.slow_excused_until)
            .then(|| format!("more than 5 % {mark} miss their tok/s budget"))
    }

    /// The tail gate's measure. Until enough answers are known since batch was restricted, the previous value stands.
    fn latest_tail(&self) -> f32 {
        self.times.get(&Gate::Tail).and_then(Times::latest).unwrap_or_default()
    }

    /// Whether batch work may be why answers are late.
    fn may_blame_batch(&self) -> bool {
        // Batch stays held until the gate has had time to collect its answers.
        let window = if self.stays_late { BATCH_BLAME_TIMEOUT } else { RECENT_BATCH_WINDOW };
        let is_lately = |at| self.looked.saturating_sub(at) < window;
        self.batch_at.is_some_and(is_lately) && self.looked >= self.excused_until
    }

    /// Whether answers are still late without batch work, after a tail gate has acted.
    fn is_late_by_itself(&self, stage: Stage, latest: f32, now: Duration) -> bool {
        // A new leader does not know since when there was none.
        let since = self.batch_at.or(self.began);
        let is_gone = since.is_some_and(|at| now.saturating_sub(at) >= BATCH_BLAME_TIMEOUT);
        stage != Stage::Clear && is_gone && latest > rule(Gate::Tail).clears_at
    }

    /// The model that a second remedy moves away: the heaviest that no person uses there; of equals, one that is loaded
    /// elsewhere.
    fn relocated(&self, rule: &Rule, to: Stage, observation: Observation<'_>) -> Option<ModelName> {
        if !moves_models(rule) || to != Stage::Escalated {
            return None;
        }
        self.heaviest(observation, |_| true)
    }

    /// The model to unload when memory is short: the heaviest that no person uses there, and that stays at another
    /// node. A new leader does not know at first what people use.
    pub(super) fn spare(&self, observation: Observation<'_>) -> Option<ModelName> {
        let watched_for = self.began.map_or(Duration::ZERO, |began| observation.now.saturating_sub(began));
        let is_free = |model: &ModelName| {
            let is_pinned = observation.state.placement.policy(model).pins.contains(&observation.id);
            observation.stays_elsewhere(model) && !is_pinned && !observation.node.busy.contains(model)
        };
        self.heaviest(observation, is_free).filter(|_| watched_for >= MIN_OBSERVATION_TIME)
    }

    fn heaviest(
        &self,
        observation: Observation<'_>,
        is_free: impl Fn(&ModelName) -> bool,
    ) -> Option<ModelName> {
        let weights = observation.node.weights.iter();
        let others = weights.filter(|(model, _)| {
            let relocates = observation.state.gates.relocates(observation.id, model, observation.now_s);
            // A server of another program keeps its models.
            let record = observation.state.catalogue.get(*model);
            let is_ours = record.is_none_or(|record| !record.digests.is_adopted());
            let frees_memory = is_ours && !observation.node.facts.dormant.contains(*model);
            !self.personal.contains_key(*model) && !relocates && frees_memory && is_free(model)
        });
        others
            .max_by_key(|(model, bytes)| {
                (**bytes, observation.is_elsewhere(model), std::cmp::Reverse(*model))
            })
            .map(|(model, _)| model.clone())
    }
}

fn moves_models(rule: &Rule) -> bool {
    rule.secondary.is_some_and(|(_, remedy)| remedy == Remedy::Relocate)
}

/// What an operator is asked to do where no remedy is left.
fn memory_ticket(rule: &Rule, to: Stage, name: &str, relocates: Option<&ModelName>) -> Option<String> {
    (moves_models(rule) && to == Stage::Escalated && relocates.is_none()).then(|| {
        format!(
            "{name} has too little memory for its interactive models, and no other model can be moved: give \
             it fewer slots (`pomona knobs set`) or smaller models"
        )
    })
}

fn late_ticket(name: &str) -> String {
    format!(
        "interactive requests on {name} miss their TTFT budget even without batch work: give them a smaller \
         model, or a machine of their own"
    )
}
