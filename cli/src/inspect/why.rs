//! `pomona why`: where this machine's work runs, why, and what would change that.

mod brief;
mod missing;
mod power;
mod share;
mod times;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use pomona_admin::attention::machines::of_old_versions;
use pomona_admin::shell_word;
use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::{Bytes, Class, MachineRole, ModelName, NodeId, ShedLevel};
use pomona_decide::planner::Rejected;
use pomona_node::offload::{OffloadState, UNMARKED_SLOTS};
use pomona_node::share::ShareState;
use serde::{Deserialize, Serialize};

use crate::host::machine::Machine;
use crate::inspect::status::View;
use crate::terminal::format::counted;
use crate::terminal::screen::Screen;
use crate::terminal::tables;
use power::is_over_budget;
use times::TurnTimes;

/// Age of the oldest finished requests to include.
const RECENT_S: u64 = 600;
const AWAY_ADVICE: &str =
    "this machine reconnects by itself; if it should reach the cluster now, run `pomona doctor`.";

#[derive(Debug, Serialize)]
struct Explanation<'a> {
    node: &'a NodeStatus,
    /// Answers to requests of this machine's endpoint, by the name of the machine that gave them.
    answered_elsewhere: BTreeMap<String, usize>,
    running_elsewhere: BTreeMap<String, usize>,
    /// `None` while the node is not running, or is of a version without these rules.
    unmarked: Option<Unmarked>,
    /// `None` before a laptop's first unmarked request to a measured model.
    latest_turn: Option<TurnTimes>,
    /// `None` while the node is not running.
    share: Option<ShareState>,
    /// Why each stored model that only other machines answer is not loaded here.
    not_loaded: BTreeMap<ModelName, String>,
    advice: Vec<String>,
    /// Why the cluster is unreachable, if it is.
    unreachable: Option<String>,
}

#[derive(Debug, Clone, Copy, Serialize)]
struct Unmarked {
    offload: bool,
    limited: bool,
    running_here: usize,
    /// Percent of the time that they get, while they are paced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pace_percent: Option<u32>,
}

pub(crate) fn run(config: &Config, all: bool, json: bool) -> anyhow::Result<()> {
    let view = View::fetch(config)?;
    let status = &view.status;
    let machine = Machine::of(config);
    let folder = machine.node_folder();
    let id = config.state_folder().node_id();
    let id = id.context("this machine has no node: `pomona nodes` lists the machines that do the work")?;
    let node = status
        .node(id)
        .context("this machine's node is not registered with the cluster: run `pomona doctor`")?;
    let now_s = pomona_clocks::wall_s();
    let answered =
        answered_elsewhere(&config.state_folder().node_usage(), id, now_s.saturating_sub(RECENT_S))?;
    // A node that was killed leaves its last state behind.
    let is_running = node.connected || view.unreachable.is_some();
    let offload = pomona_node::offload::read(&folder).filter(|_| is_running);
    let mut explanation = Explanation::new(status, node, offload, answered);
    explanation.share = pomona_node::share::read(&folder).filter(|_| is_running);
    if let Some(why) = &view.unreachable {
        explanation.unreachable = Some(why.clone());
        explanation.advice = vec![AWAY_ADVICE.to_owned()];
    } else if node.connected {
        explanation.not_loaded = missing::reasons(config, status, node);
    }
    if json {
        tables::print_json(&explanation);
        return view.require_cluster();
    }
    let mut lines = explanation.lines(now_s, false);
    if let Some(screen) = Screen::unless(all) {
        let short = explanation.lines(now_s, true);
        lines = brief::fitted(screen, &short, short != lines);
    }
    tables::say(&lines.join("\n"));
    Ok(())
}

impl<'a> Explanation<'a> {
    fn new(
        status: &Status,
        node: &'a NodeStatus,
        offload: Option<OffloadState>,
        answered: BTreeMap<NodeId, usize>,
    ) -> Self {
        let unmarked = offload.as_ref().map(|state| Unmarked {
            offload: state.enabled,
            limited: state.limiting,
            running_here: state.unmarked_here,
            pace_percent: state.agent_pace,
        });
        let offload = offload.unwrap_or_default();
        Self {
            node,
            answered_elsewhere: by_name(status, answered),
            running_elsewhere: by_name(status, offload.running_elsewhere),
            latest_turn: offload.latest_turn.map(|turn| TurnTimes::new(turn, status, node)),
            unmarked,
            advice: advice(status, node, unmarked),
            not_loaded: BTreeMap::new(),
            share: None,
            unreachable: None,
        }
    }

    fn lines(&self, now_s: u64, is_brief: bool) -> Vec<String> {
        let node = self.node;
        let mut lines = vec![work_line(node, node.connected || self.unreachable.is_some())];
        lines.extend(self.share.and_then(|state| share::line(state, node.role)));
        let agent_pace = self.unmarked.and_then(|unmarked| unmarked.pace_percent);
        if let Some(why) = &self.unreachable {
            lines.extend(power::lines(node, agent_pace));
            lines.push(format!("The cluster is unreachable, so all work stays here: {why}."));
        } else if node.connected {
            lines.extend(power::lines(node, agent_pace));
            lines.extend(node.stalled_line());
            let declines = self.share.is_some_and(|share| share.declines);
            lines.extend((is_stressed(node) || !(is_brief || declines)).then(|| batch_line(node, now_s)));
        }
        lines.extend(of_old_versions(node).map(|item| format!("{}: {}.", item.problem, item.remedy)));
        lines.extend(self.not_loaded.iter().map(|(model, why)| {
            format!("Requests for {model} leave, because it is not loaded here: {why}.")
        }));
        let unmarked = self.unmarked.filter(|_| self.unreachable.is_none());
        lines.extend(unmarked.and_then(|unmarked| {
            let line = unmarked_line(node, unmarked)?;
            Some(if is_brief { brief::agents_line(unmarked.limited) } else { line })
        }));
        let turn = self.latest_turn.as_ref().filter(|_| self.unreachable.is_none() && !is_brief);
        lines.extend(turn.into_iter().flat_map(TurnTimes::lines));
        for (heading, counts) in [
            ("Running elsewhere now", &self.running_elsewhere),
            ("Answered elsewhere in the last ten minutes", &self.answered_elsewhere),
        ] {
            let counts = if is_brief {
                brief::counts(counts)
            } else {
                counts.iter().map(|(name, count)| format!("{count} on {name}")).collect()
            };
            if !counts.is_empty() {
                lines.push(format!("{heading}: {}.", counts.join(", ")));
            }
        }
        lines.extend(self.advice.iter().map(|advice| format!("Advice: {advice}")));
        lines
    }
}

fn by_name(status: &Status, counts: BTreeMap<NodeId, usize>) -> BTreeMap<String, usize> {
    let mut named = BTreeMap::new();
    for (id, count) in counts {
        let name = match status.node(id) {
            Some(node) => node.name.as_str(),
            None if status.restricted => "other machines",
            None => "machines that have left",
        };
        *named.entry(name.to_owned()).or_default() += count;
    }
    named
}

fn running(node: &NodeStatus, class: Class) -> usize {
    let report = node.engine().and_then(|engine| engine.classes.get(&class));
    report.map_or(0, |report| report.running as usize)
}

fn shed_level(node: &NodeStatus) -> ShedLevel {
    node.shed.as_ref().map_or(ShedLevel::Normal, |shed| shed.shedding.shed_level)
}

fn is_stressed(node: &NodeStatus) -> bool {
    is_over_budget(node) || shed_level(node) > ShedLevel::Normal
}

fn is_stressed_laptop(node: &NodeStatus) -> bool {
    node.role == MachineRole::Laptop && is_stressed(node)
}

fn work_line(node: &NodeStatus, is_running: bool) -> String {
    let classes = Class::ALL.into_iter().filter(|class| running(node, *class) > 0);
    let work: Vec<String> =
        classes.map(|class| counted(running(node, class), &format!("{class} request"))).collect();
    match (is_running, work.is_empty()) {
        (false, _) => format!("{} is not connected to the cluster.", node.name),
        (true, true) => format!("{} is idle.", node.name),
        (true, false) => format!("{} is running {}.", node.name, work.join(" and ")),
    }
}

fn batch_line(node: &NodeStatus, now_s: u64) -> String {
    match node.shed.as_ref().filter(|_| shed_level(node) > ShedLevel::Normal) {
        Some(shed) => format!(
            "New batch work goes to other machines. Shed level `{}`, for {} s: {}.",
            shed.shedding.shed_level,
            now_s.saturating_sub(shed.since_s),
            shed.reason
        ),
        None if node.stalled.is_some() || is_over_budget(node) => {
            "Batch work is paused here, and moves to machines with room.".to_owned()
        }
        None => "It accepts batch work.".to_owned(),
    }
}

fn unmarked_line(node: &NodeStatus, unmarked: Unmarked) -> Option<String> {
    const SUBJECT: &str = "Unmarked requests (without a class, as coding agents send them)";
    if unmarked.limited {
        return Some(format!(
            "{SUBJECT} keep at most {UNMARKED_SLOTS} slots here while the rack has room; they have {} now.\n\
             Editors, requests marked `interactive` and private keys stay here.",
            unmarked.running_here
        ));
    }
    (!unmarked.offload && is_stressed_laptop(node))
        .then(|| format!("{SUBJECT} stay here: `node.offload` is off."))
}

fn advice(status: &Status, node: &NodeStatus, unmarked: Option<Unmarked>) -> Vec<String> {
    let mut advice = Vec::new();
    if !node.connected {
        advice.push("`pomona doctor` says whether it runs, and how to start or connect it.".to_owned());
    }
    let is_paced = unmarked.is_some_and(|unmarked| unmarked.pace_percent.is_some());
    match unmarked.filter(|unmarked| unmarked.running_here > 0) {
        Some(unmarked) if !unmarked.offload && is_stressed_laptop(node) => advice.push(
            "to let them move, remove `offload = false` or POMONA_OFFLOAD, and restart the node.".to_owned(),
        ),
        Some(unmarked) if unmarked.limited && unmarked.running_here > UNMARKED_SLOTS => {
            advice.push(rack_advice(status, node));
        }
        Some(unmarked) if unmarked.limited && !is_paced => advice.push(
            "an agent that keeps this laptop over its budget moves at its next turn. \
             With a base URL of /batch/v1 its requests go to the rack first."
                .to_owned(),
        ),
        Some(_) | None => {}
    }
    if let Some(model) = status.unpublished.iter().find(|model| status.loaded.contains(model)) {
        advice.push(format!(
            "a rented Mac runs no request for {model}, as {}.",
            Rejected::Unpublished(model.clone())
        ));
    }
    if is_paced || is_over_budget(node) {
        let reason = if is_paced { "for faster agents" } else { "if this power draw is acceptable" };
        advice.push(format!(
            "{reason}, raise the budget: `pomona node comfort {} --watts WATTS`.",
            shell_word(&node.name)
        ));
    }
    advice
}

/// Explains why requests that should leave have not moved.
fn rack_advice(status: &Status, node: &NodeStatus) -> String {
    let is_rack = |other: &&NodeStatus| {
        other.connected && other.role != MachineRole::Laptop && other.engine().is_some()
    };
    let rack: Vec<&NodeStatus> = status.nodes.iter().filter(is_rack).collect();
    let models = node.engine().into_iter().flat_map(|engine| &engine.models);
    let mut busy = models.filter(|(_, model)| model.running + model.waiting > 0).map(|(name, _)| name);
    let memory = |other: &NodeStatus| other.report.as_ref()?.machine.memory_total.value().map(Bytes::get);
    let Some(best) = rack.iter().max_by_key(|other| (other.role == MachineRole::Rack, memory(other))) else {
        return "no rack or rented machine is connected; add one with `pomona token create --role rack`."
            .to_owned();
    };

    match busy.find(|model| !rack.iter().any(|other| other.has_loaded(model))) {
        // A pin makes room, which a pull does not, and leaves this machine's copy loaded.
        Some(model) => format!(
            "no rack machine has {model} loaded; run `pomona model place {model} --pin {}`.",
            shell_word(&best.name)
        ),
        None => "the others move once a rack machine has a slot, memory and context for them; \
                 `pomona nodes` shows its load."
            .to_owned(),
    }
}

/// The part of a usage record that says where its answers were generated.
#[derive(Deserialize)]
struct UsageRecord {
    at_ms: u64,
    answers: Vec<AnswerRecord>,
}

#[derive(Deserialize)]
struct AnswerRecord {
    node: Option<NodeId>,
}

/// Counts the answers that other nodes gave to requests of this machine's endpoint since then.
fn answered_elsewhere(usage: &Path, own: NodeId, since_s: u64) -> anyhow::Result<BTreeMap<NodeId, usize>> {
    let lines = pomona_journal::lines(usage).with_context(|| format!("cannot read {}", usage.display()))?;
    let records = lines.iter().rev().filter_map(|line| serde_json::from_str::<UsageRecord>(line).ok());
    let recent = records.take_while(|record| record.at_ms / 1000 >= since_s);
    let mut counts = BTreeMap::new();
    for node in recent.flat_map(|record| record.answers).filter_map(|answer| answer.node) {
        if node != own {
            *counts.entry(node).or_default() += 1;
        }
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pomona_admin::node_state::Stalled;
    use pomona_common::machine::report::{ClassReport, EngineBuild, EngineReport, LoadedModel, NodeReport};
    use pomona_common::unit::Reading;
    use pomona_common::{EngineKnobs, Watts};
    use serde_json::json;

    use super::*;

    /// A connected node that draws 60 W, and runs so many interactive requests of a model.
    fn node(bits: u128, (name, role): (&str, &str), model: &str, running: u32) -> NodeStatus {
        let loaded = LoadedModel { running, ..LoadedModel::default() };
        let class = ClassReport { running, ..ClassReport::default() };
        let mut report = NodeReport {
            engine: Some(EngineReport {
                build: EngineBuild::default(),
                knobs: EngineKnobs::default(),
                models: BTreeMap::from([(model.parse().unwrap(), loaded)]),
                classes: BTreeMap::from([(Class::Interactive, class)]),
                kv_used: 0,
                steps: 0,
                step_ms: None,
            }),
            ..NodeReport::default()
        };
        report.machine.power = Reading::Measured(Watts(60.0));
        let fields = json!({
            "id": NodeId::from_bits(bits), "name": name, "role": role, "joined_s": 1, "approved": true,
            "connected": true, "kills_s": [], "availability": "Open", "presence": "lost",
        });
        NodeStatus {
            report: Some(Arc::new(report)),
            comfort_watts: (role == "laptop").then_some(Watts(45.0)),
            ..serde_json::from_value(fields).unwrap()
        }
    }

    /// The output on a hot laptop, beside a mini with this model.
    fn explained(enabled: bool, unmarked_here: u32, mini_has: Option<&str>) -> String {
        let mut nodes = vec![node(1, ("laptop-3", "laptop"), "coder", unmarked_here)];
        nodes.extend(mini_has.map(|model| node(2, ("mini-7", "rack"), model, 0)));
        let status = Status { nodes, ..Status::default() };
        let counts = |counts: &[(u128, usize)]| {
            let by_id = counts.iter().map(|(bits, count)| (NodeId::from_bits(*bits), *count));
            by_id.collect::<BTreeMap<_, _>>()
        };
        let offload = OffloadState {
            enabled,
            limiting: enabled,
            unmarked_here: unmarked_here as usize,
            agent_pace: None,
            running_elsewhere: counts(&[(2, 8)]),
            latest_turn: None,
        };
        let answered = counts(&[(2, 3), (8, 4), (9, 1)]);
        Explanation::new(&status, &status.nodes[0], Some(offload), answered).lines(0, false).join("\n")
    }

    #[test]
    fn a_hot_laptop_explains_its_limit_and_names_other_machines() {
        let text = explained(true, 2, Some("coder"));
        for line in [
            "laptop-3 is running 2 interactive requests.",
            "It draws 60 W, over its power budget of 45 W.",
            "keep at most 2 slots here",
            "Running elsewhere now: 8 on mini-7.",
            "Answered elsewhere in the last ten minutes: 5 on machines that have left, 3 on mini-7.",
            "`pomona node comfort laptop-3 --watts WATTS`",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
    }

    #[test]
    fn advice_names_why_unmarked_requests_stay_local() {
        let rows = [
            (false, 10, Some("coder"), "remove `offload = false`"),
            (true, 10, None, "pomona token create --role rack"),
            (true, 10, Some("other"), "pomona model place coder --pin mini-7"),
            (true, 10, Some("coder"), "once a rack machine has a slot"),
            (true, 1, Some("coder"), "moves at its next turn"),
        ];
        for (enabled, unmarked_here, mini_has, expected) in rows {
            let text = explained(enabled, unmarked_here, mini_has);
            let found: Vec<&str> =
                rows.iter().map(|row| row.3).filter(|advice| text.contains(advice)).collect();
            assert_eq!(found, [expected], "{text}");
        }
    }

    #[test]
    fn batch_work_is_called_paused_only_where_it_is() {
        let mut locked = node(1, ("laptop-3", "laptop"), "coder", 0);
        assert!(batch_line(&locked, 0).contains("paused"));
        let report = Arc::make_mut(locked.report.as_mut().unwrap());
        report.machine.conditions.activity.locked = Reading::Measured(true);
        assert_eq!(batch_line(&locked, 0), "It accepts batch work.");

        let mut short = node(2, ("mini-7", "rack"), "coder", 0);
        let reason = "it is low on memory".to_owned();
        short.stalled = Some(Stalled { requests: 1, reason, next: String::new() });
        assert!(batch_line(&short, 0).contains("paused"));
    }

    #[test]
    fn an_unattended_laptop_has_no_limit_and_gets_no_advice() {
        let mut laptop = node(1, ("laptop-3", "laptop"), "coder", 0);
        let report = Arc::make_mut(laptop.report.as_mut().unwrap());
        report.machine.conditions.activity.idle_s = Reading::Measured(3600);
        let status = Status { nodes: vec![laptop], ..Status::default() };
        let laptop = &status.nodes[0];

        assert_eq!(
            Explanation::new(&status, laptop, None, BTreeMap::new()).lines(0, false),
            [
                "laptop-3 is idle.",
                "It draws 60 W. It is unattended, so it has no limit; in use, its power budget is 45 W.",
                "It accepts batch work.",
            ]
        );
        let paced = power::lines(laptop, Some(40)).join("\n");
        assert!(
            paced.contains("no limit except for agents") && paced.contains("40 % of the time"),
            "{paced}"
        );
    }

    #[test]
    fn rented_machine_explanation_omits_other_node_names() {
        let status = Status {
            nodes: vec![node(1, ("mini-9", "rented"), "coder", 0)],
            restricted: true,
            ..Status::default()
        };
        let answered = BTreeMap::from([(NodeId::from_bits(2), 3)]);
        assert_eq!(
            Explanation::new(&status, &status.nodes[0], None, answered).lines(0, false),
            [
                "mini-9 is idle.",
                "It draws 60 W, and has no power budget.",
                "It accepts batch work.",
                "Answered elsewhere in the last ten minutes: 3 on other machines.",
            ]
        );
    }
}
