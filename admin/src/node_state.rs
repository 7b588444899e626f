//! The one state of a node that the CLI and the page show, and its reason. Pure.

mod reason;

use std::fmt;

use pomona_common::machine::report::{NodeReport, split_blocked};
use pomona_common::protocol::illness::Symptom;
use pomona_common::{ShedLevel, Watts};
use pomona_decide::{Availability, Lease, Presence, ShedRecord, StalledBatch};
use serde::{Deserialize, Serialize};

pub use self::reason::Reason;
use crate::shell_word;

/// Why a member that dials gets no session.
pub(crate) const TOO_OLD: &str = "its version of Pomona is too old for the cluster";
/// Begins the reason in [`NodeReport::blocked`], after a model's name.
pub const ENGINE_CRASHES: &str = "the engine keeps crashing";

/// The reason of a node that serves only its owner.
pub const DECLINES: &str = "its owner declines other people's requests (`node.share`)";

/// State of a node. Where several apply, the first in this order is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    Unapproved,
    /// Joined, but its node has never connected.
    NotStarted,
    /// A disconnected laptop.
    Away,
    /// A disconnected machine that does not sleep.
    Lost,
    /// Connected, with a late report or a silent engine.
    Suspected,
    /// Its engine ends again and again.
    Crashing,
    /// Being evicted.
    Leaving,
    /// Its batch requests are paused.
    Stalled,
    Drained,
    Draining,
    Shedding,
    Cordoned,
    /// Over its power budget.
    Hot,
    /// A planned model failed to be copied or loaded, or the engine fails its steps.
    Degraded,
    /// Copying or loading its first model.
    Preparing,
    /// No model is loaded.
    Empty,
    Working,
    Idle,
    /// A state of a newer version.
    #[serde(other)]
    Unknown,
}

impl NodeState {
    /// Whether the state's name alone says enough.
    pub fn is_routine(self) -> bool {
        matches!(self, Self::Working | Self::Idle | Self::Away)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unapproved => "unapproved",
            Self::NotStarted => "not started",
            Self::Away => "away",
            Self::Lost => "lost",
            Self::Suspected => "suspected",
            Self::Crashing => "crashing",
            Self::Leaving => "leaving",
            Self::Stalled => "stalled",
            Self::Drained => "drained",
            Self::Draining => "draining",
            Self::Shedding => "shedding",
            Self::Cordoned => "cordoned",
            Self::Hot => "hot",
            Self::Degraded => "degraded",
            Self::Preparing => "preparing",
            Self::Empty => "empty",
            Self::Working => "working",
            Self::Idle => "idle",
            Self::Unknown => "unknown",
        })
    }
}

/// Paused batch requests of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stalled {
    pub requests: u32,
    pub reason: String,
    /// What happens to them next.
    pub next: String,
}

impl From<StalledBatch> for Stalled {
    fn from(batch: StalledBatch) -> Self {
        Self { requests: batch.requests, reason: batch.reason, next: batch.next.to_owned() }
    }
}

impl Stalled {
    pub(crate) fn is_moving(&self) -> bool {
        self.next == StalledBatch::MOVING
    }

    /// Subject and verb of a sentence about them.
    pub(crate) fn subject(&self) -> String {
        match self.requests {
            1 => "1 batch request has".to_owned(),
            more => format!("{more} batch requests have"),
        }
    }
}

/// Inputs of [`node_state`].
#[derive(Debug, Clone, Copy)]
pub struct StateInputs<'a> {
    pub name: &'a str,
    pub approved: bool,
    pub presence: Presence,
    pub stopped: bool,
    pub refused: bool,
    pub declines: bool,
    /// Planned models; `None` until the planner has seen the node's first report.
    pub planned: Option<usize>,
    pub availability: Availability,
    pub lease: Option<Lease>,
    pub stalled: Option<&'a Stalled>,
    pub shed: Option<&'a ShedRecord>,
    pub power_budget: Option<Watts>,
    pub report: Option<&'a NodeReport>,
    pub illness: Option<Symptom>,
}

/// The state of a node, and its reason as a clause.
pub fn node_state(facts: StateInputs<'_>) -> (NodeState, Reason) {
    let (state, reason) = disconnected(facts)
        .or_else(|| silent(facts))
        .or_else(|| crashing(facts))
        .or_else(|| restricted(facts))
        .unwrap_or_else(|| serving(facts));

    match state {
        NodeState::Working | NodeState::Idle if facts.declines => (state, Reason::new(DECLINES)),
        _ => (state, reason),
    }
}

/// How the engine keeps crashing, if a report says that it does.
pub fn engine_crashes(report: &NodeReport) -> Option<&str> {
    let (_model, why) = split_blocked(report.blocked.as_deref()?)?;
    why.starts_with(ENGINE_CRASHES).then_some(why)
}

fn crashing(facts: StateInputs<'_>) -> Option<(NodeState, Reason)> {
    let crashes = engine_crashes(facts.report?)?;
    Some((NodeState::Crashing, Reason::with_remedy(crashes, "run `pomona doctor` there")))
}

fn silent(facts: StateInputs<'_>) -> Option<(NodeState, Reason)> {
    let symptom = facts.illness.filter(|symptom| matches!(symptom, Symptom::Silent { .. }))?;
    Some((NodeState::Suspected, asked_last(symptom)))
}

fn asked_last(symptom: Symptom) -> Reason {
    Reason::new(format!("{symptom}, so it is asked last"))
}

fn disconnected(facts: StateInputs<'_>) -> Option<(NodeState, Reason)> {
    if !facts.approved {
        let remedy = format!("`pomona node approve {}`", shell_word(facts.name));
        return Some((NodeState::Unapproved, Reason::with_remedy("it awaits approval", remedy)));
    }
    let stopped = Reason::with_remedy(
        "Pomona or the machine was shut down",
        "run `pomona up` there, or `pomona up --service` if it has a service",
    );
    let refused = Reason::with_remedy(
        TOO_OLD,
        "run `pomona update PACKAGE` there, or update it over SSH with `pomona node add`",
    );
    Some(match facts.presence {
        Presence::Here => return None,
        Presence::Suspected => {
            (NodeState::Suspected, Reason::new("its report is late, so it gets no new requests"))
        }
        Presence::Away if facts.refused => (NodeState::Away, refused),
        Presence::Lost if facts.refused => (NodeState::Lost, refused),
        Presence::Away if facts.stopped => (NodeState::Away, stopped),
        Presence::Lost if facts.stopped => (NodeState::Lost, stopped),
        Presence::Away | Presence::Lost if facts.planned.is_none() => (
            NodeState::NotStarted,
            Reason::with_remedy(
                "it has joined but never connected",
                "run `pomona node` there, or `pomona doctor` if it runs",
            ),
        ),
        Presence::Away => (NodeState::Away, Reason::new("it is asleep or unreachable")),
        Presence::Lost => (
            NodeState::Lost,
            Reason::with_remedy("it is not connected to this coordinator", "run `pomona doctor` there"),
        ),
    })
}

fn restricted(facts: StateInputs<'_>) -> Option<(NodeState, Reason)> {
    if facts.lease.is_some_and(|lease| lease.evicting) {
        let reason = Reason::new("it deletes its models and credentials, and leaves the cluster");
        return Some((NodeState::Leaving, reason));
    }
    if let Some(stalled) = facts.stalled {
        let Stalled { reason, next, .. } = stalled;
        let reason = format!("{} been paused: {reason}; {next}", stalled.subject());
        return Some((NodeState::Stalled, Reason::new(reason)));
    }
    if facts.availability.is_draining() {
        return Some(match loaded_models(facts) {
            0 => (NodeState::Drained, Reason::new("it has no model, and takes none")),
            _ => (NodeState::Draining, Reason::new("its models move to other nodes")),
        });
    }
    if let Some(shed) = facts.shed.filter(|shed| shed.shedding.shed_level > ShedLevel::Normal) {
        let reason = format!("it sheds batch work ({}): {}", shed.shedding.shed_level, shed.reason);
        return Some((NodeState::Shedding, Reason::new(reason)));
    }
    if facts.availability == Availability::Cordoned {
        let reason = Reason::with_remedy(
            "it gets no new models, and still answers for its own",
            format!("`pomona node uncordon {}` ends that", shell_word(facts.name)),
        );
        return Some((NodeState::Cordoned, reason));
    }
    let (watts, budget) = (facts.report?.machine.power.value()?.get(), facts.power_budget?.get());
    (watts > budget).then(|| {
        let reason = format!("it draws {watts:.0} W, over its power budget of {budget:.0} W");
        (NodeState::Hot, Reason::new(reason))
    })
}

fn serving(facts: StateInputs<'_>) -> (NodeState, Reason) {
    let Some(report) = facts.report else {
        return (NodeState::Preparing, Reason::new("its first report is pending"));
    };
    if let Some(blocked) = &report.blocked {
        // The node's error may end with a remedy.
        let reason = Reason::parse(NodeState::Degraded, &format!("it failed to load {blocked}"));
        return (NodeState::Degraded, reason);
    }
    if let Some(model) = report.failed.first() {
        let model =
            model.next_version_of().map_or(model.to_string(), |model| format!("the new version of {model}"));
        let reason =
            Reason::with_remedy(format!("it failed to copy {model}"), "`pomona logs` there says why");
        return (NodeState::Degraded, reason);
    }
    if facts.illness == Some(Symptom::Failing) {
        return (NodeState::Degraded, asked_last(Symptom::Failing));
    }
    let mut classes = report.engine.iter().flat_map(|engine| engine.classes.values());
    match (loaded_models(facts), facts.planned.unwrap_or(0)) {
        (0, 0) => {
            let remedy = format!("`pomona model place MODEL --pin {}` places one", shell_word(facts.name));
            (NodeState::Empty, Reason::with_remedy("no model is placed on it", remedy))
        }
        (0, _) => (NodeState::Preparing, Reason::new("it copies or loads its first model")),
        _ if classes.any(|class| class.running > 0) => {
            (NodeState::Working, Reason::new("it answers requests"))
        }
        _ => (NodeState::Idle, Reason::new("it is ready for requests")),
    }
}

fn loaded_models(facts: StateInputs<'_>) -> usize {
    let engine = facts.report.and_then(|report| report.engine.as_ref());
    engine.map_or(0, |engine| engine.models.len())
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::{ClassReport, EngineReport, LoadedModel};
    use pomona_common::unit::Reading;
    use pomona_common::{Class, Shedding};

    use super::NodeState::{
        Away, Cordoned, Drained, Draining, Empty, Hot, Idle, Leaving, Lost, NotStarted, Preparing, Suspected,
        Unapproved, Unknown, Working,
    };
    use super::*;

    fn report(running: u32) -> NodeReport {
        let class = ClassReport { running, ..ClassReport::default() };
        let mut report = NodeReport::default();
        report.machine.power = Reading::Measured(Watts(60.0));
        report.engine = Some(EngineReport {
            models: [("coder".parse().unwrap(), LoadedModel::default())].into(),
            classes: [(Class::Batch, class)].into(),
            ..EngineReport::default()
        });
        report
    }

    fn facts(report: &NodeReport) -> StateInputs<'_> {
        StateInputs {
            name: "mini-9",
            approved: true,
            presence: Presence::Here,
            stopped: false,
            refused: false,
            declines: false,
            planned: Some(1),
            availability: Availability::Open,
            lease: None,
            stalled: None,
            shed: None,
            power_budget: None,
            report: Some(report),
            illness: None,
        }
    }

    #[test]
    fn unstarted_node_is_neither_lost_nor_away() {
        let report = report(0);
        for (presence, after_a_start) in [(Presence::Lost, Lost), (Presence::Away, Away)] {
            let mut facts = facts(&report);
            (facts.presence, facts.report, facts.planned) = (presence, None, None);
            assert_eq!(node_state(facts).0, NotStarted);
            facts.planned = Some(0);
            assert_eq!(node_state(facts).0, after_a_start);
        }
    }

    #[test]
    fn most_urgent_node_state_takes_precedence() {
        let (idle, busy) = (report(0), report(2));
        let mut shed = ShedRecord::default();
        let calm = shed.clone();
        shed.shedding = Shedding { shed_level: ShedLevel::Pause, frees_memory: false };
        let stalled = Stalled { requests: 1, reason: String::new(), next: String::new() };
        let mut facts = facts(&idle);
        (facts.shed, facts.power_budget) = (Some(&calm), Some(Watts(60.0)));
        assert_eq!(node_state(facts).0, Idle);
        facts.report = Some(&busy);
        assert_eq!(node_state(facts).0, Working);
        facts.power_budget = Some(Watts(45.0));
        assert_eq!(node_state(facts).0, Hot);
        facts.availability = Availability::Cordoned;
        assert_eq!(node_state(facts).0, Cordoned);
        facts.shed = Some(&shed);
        assert_eq!(node_state(facts).0, NodeState::Shedding);
        facts.availability = Availability::Draining { until_s: 9 };
        assert_eq!(node_state(facts).0, Draining);
        facts.stalled = Some(&stalled);
        assert_eq!(node_state(facts).0, NodeState::Stalled);
        facts.lease = Some(Lease { evicting: true, ..Lease::until(9, 1) });
        assert_eq!(node_state(facts).0, Leaving);
        facts.presence = Presence::Suspected;
        assert_eq!(node_state(facts).0, Suspected);
        facts.approved = false;
        assert_eq!(node_state(facts).0, Unapproved);
    }

    #[test]
    fn a_node_without_a_model_says_why() {
        let bare = NodeReport::default();
        let mut facts = facts(&bare);
        assert_eq!(node_state(facts).0, Preparing);
        facts.planned = Some(0);
        let (state, reason) = node_state(facts);
        assert!(state == Empty && reason.to_string().contains("--pin mini-9"), "{reason}");
        facts.availability = Availability::Draining { until_s: 9 };
        assert_eq!(node_state(facts).0, Drained);
    }

    #[test]
    fn a_failed_copy_or_load_is_named() {
        let mut report = report(0);
        report.failed.push("large".parse().unwrap());
        let (state, reason) = node_state(facts(&report));
        assert!(state == NodeState::Degraded && reason.to_string().contains("copy large"), "{reason}");
        report.blocked = Some("large: bad weights".into());
        assert_eq!(node_state(facts(&report)).1.to_string(), "it failed to load large: bad weights");
    }

    #[test]
    fn a_crashing_engine_is_not_taken_for_a_load_or_hidden_by_a_cordon() {
        let report = NodeReport {
            blocked: Some(format!("coder: {ENGINE_CRASHES} (3 times)")),
            ..NodeReport::default()
        };
        let mut facts = facts(&report);
        let reason = Reason::with_remedy("the engine keeps crashing (3 times)", "run `pomona doctor` there");
        for availability in [Availability::Open, Availability::Cordoned] {
            facts.availability = availability;
            assert_eq!(node_state(facts), (NodeState::Crashing, reason.clone()));
        }
    }

    /// `pomona nodes` of any version looks for this sentence, so as not to print it twice.
    #[test]
    fn a_declining_node_keeps_its_released_reason() {
        assert_eq!(DECLINES, "its owner declines other people's requests (`node.share`)");
    }

    #[test]
    fn a_stopped_node_keeps_its_state_of_0_4_0_and_gets_its_own_reason() {
        let report = report(0);
        for (presence, expected) in [(Presence::Lost, Lost), (Presence::Away, Away)] {
            let mut facts = facts(&report);
            (facts.presence, facts.stopped) = (presence, true);
            let (state, reason) = node_state(facts);
            assert!(state == expected && reason.to_string().contains("`pomona up`"), "{reason}");
        }
    }

    #[test]
    fn a_state_of_a_newer_version_is_unknown() {
        let parse = |name: &str| serde_json::from_value::<NodeState>(name.into()).unwrap();
        assert_eq!((parse("not_started"), parse("upgrading")), (NotStarted, Unknown));
    }
}
