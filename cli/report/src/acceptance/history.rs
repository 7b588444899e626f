//! Steps as immutable versions: each is named by a hash of its content, which includes its parent's name.

use std::collections::BTreeMap;

use pomona_common::hex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::budgets::Check;
use super::measurement::Measurement;
use super::plan::Plan;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    Planned { by: String, run: u64, plan: Box<Plan> },
    Measured(Measurement),
    Judged(Vec<Check>),
    Kept { version: u64 },
    RolledBack,
    Stopped { reason: String },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredStep {
    pub id: String,
    pub parent: Option<String>,
    pub at_s: u64,
    pub step: Step,
}

/// Hashes the stored JSON, so that fields which later versions add do not change older names.
fn id_of(stored: &Value) -> String {
    let content = json!([stored["parent"], stored["at_s"], stored["step"]]).to_string();
    hex::encode(&Sha256::digest(content)[..8])
}

/// The steps of one run, from its plan on.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Run {
    pub steps: Vec<StoredStep>,
}

impl Run {
    /// Adds a step, and returns it as it is to be stored.
    pub fn push(&mut self, step: Step, at_s: u64) -> Value {
        let parent = self.steps.last().map(|last| last.id.clone());
        let mut stored = StoredStep { id: String::new(), parent, at_s, step };
        stored.id = id_of(&json!(stored));
        self.steps.push(stored);
        json!(self.steps.last())
    }

    /// Links stored steps to runs, the oldest first. A run ends before a step that was altered.
    pub fn all(stored: &[Value]) -> Vec<Self> {
        let intact = stored.iter().filter(|step| step["id"] == id_of(step));
        let steps = intact.filter_map(|step| StoredStep::deserialize(step).ok());
        let (mut plans, later): (Vec<_>, Vec<_>) = steps.partition(|step| step.parent.is_none());
        let mut children: BTreeMap<_, _> =
            later.into_iter().map(|step| (step.parent.clone(), step)).collect();
        plans.sort_by_key(|plan| plan.at_s);
        let linked = |plan| Self {
            steps: std::iter::successors(Some(plan), |last: &StoredStep| {
                children.remove(&Some(last.id.clone()))
            })
            .collect(),
        };
        plans.into_iter().map(linked).collect()
    }

    /// The name of its ticket.
    pub fn name(&self) -> String {
        format!("run-{:.8}", self.steps.first().map_or("", |first| &first.id))
    }

    pub fn last(&self) -> Option<&Step> {
        self.steps.last().map(|last| &last.step)
    }

    pub fn measurements(&self) -> impl Iterator<Item = &Measurement> {
        self.steps.iter().filter_map(|stored| match &stored.step {
            Step::Measured(measurement) => Some(measurement),
            _ => None,
        })
    }

    pub fn checks(&self) -> impl Iterator<Item = &Check> {
        self.steps.iter().flat_map(|stored| match &stored.step {
            Step::Judged(checks) => checks.as_slice(),
            _ => &[],
        })
    }

    pub fn broken_budget(&self) -> Option<&Check> {
        self.checks().find(|check| check.holds == Some(false))
    }
}
