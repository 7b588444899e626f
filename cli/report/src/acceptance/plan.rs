//! Everything that is fixed before the first request.

use std::collections::BTreeMap;

use pomona_common::machine::description::MachineDescription;
use pomona_common::protocol::trial::{TRIAL_VERSION, TrialView};
use pomona_common::{Class, KnobSet, ModelRecord, NodeId, Pools};
use serde::{Deserialize, Serialize};

use super::budgets::{Budgets, budgets};
use super::measurement::{Load, sequences};

const MAX_DEFAULT_STREAMS: u32 = 64;
/// Room for a chat template, and for the number that makes each prompt unique.
const EXTRA_PROMPT_TOKENS: u32 = 128;

/// The size of the loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub requests: u32,
    /// Concurrent batch requests; 0 lets the plan choose.
    pub streams: u32,
    /// The same for each of the other classes.
    pub clients: u32,
    pub prompt_words: u32,
    pub batch_prompt_words: u32,
    pub tokens: u32,
    /// Leaves out the measurement of interactive requests beside other classes.
    pub is_isolated: bool,
}

impl Shape {
    /// Chooses a concurrency at which the change shows: a full batch skips its window, and one client needs one slot.
    fn fill_in(&mut self, change: &BTreeMap<String, u32>, batch_slots: u32) {
        if self.streams == 0 {
            let is_window = change.keys().eq(["batch.window_ms"]);
            self.streams = if is_window { 2 } else { batch_slots.min(MAX_DEFAULT_STREAMS) };
        }
        if self.clients == 0 {
            let has_slots = change.keys().any(|name| name.ends_with("_slots") && !name.starts_with("batch."));
            self.clients = if has_slots { 4 } else { 1 };
        }
        self.requests = self.requests.max(self.streams).max(self.clients);
    }

    pub fn concurrency(&self, class: Class) -> u32 {
        if class == Class::Batch { self.streams } else { self.clients }
    }

    /// A word is about one token.
    pub fn words(&self, class: Class) -> u32 {
        if class == Class::Batch { self.batch_prompt_words } else { self.prompt_words }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub model: ModelRecord,
    #[serde(default, skip_serializing_if = "Pools::is_any")]
    pub pools: Pools,
    pub machines: Vec<MachineDescription>,
    pub change: BTreeMap<String, u32>,
    pub baseline: KnobSet,
    pub candidate: KnobSet,
    pub budgets: Budgets,
    pub loads: Vec<Load>,
    pub shape: Shape,
}

impl Plan {
    /// Plans a run, or says in one sentence why there can be none.
    pub fn new(
        view: &TrialView,
        change: BTreeMap<String, u32>,
        given: Budgets,
        mut shape: Shape,
    ) -> Result<Self, String> {
        let mut candidate = KnobSet { version: TRIAL_VERSION, ..view.knobs.clone() };
        for (name, value) in &change {
            candidate.set(name, *value)?;
        }
        if let Some(problem) = candidate.problems().into_iter().next() {
            return Err(problem);
        }
        check_room(view, &shape)?;
        check_slots(view, &change)?;
        shape.fill_in(
            &change,
            candidate.batch.max_slots.max(view.knobs.batch.max_slots).saturating_mul(view.nodes.len() as u32),
        );
        let names_background = change.keys().chain(given.keys()).any(|name| name.starts_with("background."));
        let classes = Class::ALL.into_iter().filter(|class| *class != Class::Background || names_background);
        let mut loads: Vec<Load> = classes.clone().map(Load::alone).collect();
        if !shape.is_isolated {
            loads
                .extend(classes.skip(1).map(|other| Load { class: Class::Interactive, beside: Some(other) }));
        }
        let mut budgets = budgets(view, |class| shape.words(class), given)?;
        budgets.retain(|name, _| names_background || !name.starts_with("background."));
        let nodes = view.nodes.iter();
        let machines =
            nodes.map(|(id, node)| MachineDescription::new(*id, &node.name, &node.version, &node.report));
        Ok(Self {
            model: view.model.clone(),
            pools: view.pools.clone(),
            machines: machines.collect(),
            budgets,
            baseline: view.knobs.clone(),
            change,
            candidate,
            loads,
            shape,
        })
    }

    /// Why later measurements would not be comparable with earlier ones, if so.
    pub fn outdated_by(&self, view: &TrialView) -> Option<String> {
        let gone = self.names(|id| !view.nodes.contains_key(id));
        if !gone.is_empty() {
            return Some(format!("{gone} left, or unloaded the model"));
        }
        (view.knobs != self.baseline).then(|| "another command changed the knobs".into())
    }

    /// Some of the machines, as a list for people.
    pub fn names(&self, is_named: impl Fn(&NodeId) -> bool) -> String {
        let named = self.machines.iter().filter(|machine| is_named(&machine.id));
        named.map(|machine| machine.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    pub fn changes_nothing(&self) -> bool {
        self.candidate == KnobSet { version: TRIAL_VERSION, ..self.baseline.clone() }
    }

    /// The change as it is typed.
    pub fn change_text(&self) -> String {
        self.change.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }
}

fn check_room(view: &TrialView, shape: &Shape) -> Result<(), String> {
    let ModelRecord { name, context, digests, .. } = &view.model;
    if digests.is_adopted() {
        return Err(format!(
            "{name} runs in an adopted server, which does its own batching: choose another --model"
        ));
    }
    if view.nodes.is_empty() {
        return Err(format!("no node has {name} loaded: `pomona plan explain {name}` says why"));
    }
    if shape.prompt_words.max(shape.batch_prompt_words) + shape.tokens + EXTRA_PROMPT_TOKENS > *context {
        return Err(format!("prompts and answers of this length exceed the {context} tokens of {name}"));
    }
    for node in view.nodes.values() {
        let (name, (_, active)) = (&node.name, sequences([node]));
        if node.is_shedding {
            return Err(format!("{name} sheds batch work, so there is no room for a run"));
        }
        if 2 * active > u64::from(view.knobs.batch.max_slots) {
            return Err(format!(
                "{name} is busy with other requests ({active}), so there is no room for a run"
            ));
        }
    }
    Ok(())
}

fn check_slots(view: &TrialView, change: &BTreeMap<String, u32>) -> Result<(), String> {
    let engines = view.nodes.values().flat_map(|node| &node.report.engine);
    let most = engines.map(|engine| engine.knobs.total_slots).max().unwrap_or(0);
    match change.iter().find(|(name, slots)| name.ends_with("_slots") && **slots > most) {
        Some((name, slots)) => Err(format!(
            "{name}={slots} cannot be tried: no machine has more than {most} slots (engine.total_slots)"
        )),
        None => Ok(()),
    }
}
