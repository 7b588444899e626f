//! A month of usage, grouped. The rows of each grouping add up to the total; machines and clouds do so together.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{Class, CloudName, KeyId, MachineRole, ModelName, Money, NodeId, Prices};
use serde::{Deserialize, Serialize};

use crate::month::Month;
use crate::records::{Answer, Fact, Record};
use crate::totals::{Accumulator, Totals};

/// A loss is named in the reports of its month and the one before.
const LOSS_REACH_S: u64 = 62 * 86_400;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    pub month: Month,
    /// From the month's start, or the cluster's, until the month's end or now.
    pub observed_s: u64,
    pub total: Totals,
    pub classes: Vec<Totals>,
    pub keys: Vec<Totals>,
    pub models: Vec<Totals>,
    pub machines: Vec<Machine>,
    pub clouds: Vec<Totals>,
    /// Reasons why records may be missing.
    pub incomplete: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    pub role: Option<MachineRole>,
    /// Time of this month in which it belonged to the cluster.
    pub member_s: u64,
    pub totals: Totals,
}

#[derive(Debug)]
pub struct SummaryBuilder {
    month: Month,
    cloud_prices: BTreeMap<(CloudName, ModelName), Prices>,
    total: Accumulator,
    classes: BTreeMap<Class, Accumulator>,
    keys: BTreeMap<Option<KeyId>, Accumulator>,
    models: BTreeMap<ModelName, Accumulator>,
    machines: BTreeMap<Option<NodeId>, Accumulator>,
    clouds: BTreeMap<CloudName, Accumulator>,
}

#[derive(Debug, Default)]
struct Membership {
    name: Option<String>,
    role: Option<MachineRole>,
    joined_s: Option<u64>,
    left_s: Option<u64>,
}

impl SummaryBuilder {
    pub fn new(month: Month, cloud_prices: BTreeMap<(CloudName, ModelName), Prices>) -> Self {
        Self {
            month,
            cloud_prices,
            total: Accumulator::default(),
            classes: BTreeMap::new(),
            keys: BTreeMap::new(),
            models: BTreeMap::new(),
            machines: BTreeMap::new(),
            clouds: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, record: &Record) {
        for group in self.groups(record, record.answers.first()) {
            group.add_request(record);
        }
        for answer in &record.answers {
            let cost = record.cloud.clone().map_or(Some(Money(0)), |cloud| {
                let prices = self.cloud_prices.get(&(cloud, record.model.clone()))?;
                Some(prices.cost(answer.prompt_tokens.into(), answer.completion_tokens.into()))
            });
            for group in self.groups(record, Some(answer)) {
                group.add_answer(record, answer, cost);
            }
        }
    }

    fn groups(&mut self, record: &Record, answer: Option<&Answer>) -> [&mut Accumulator; 5] {
        let node = answer.and_then(|answer| answer.node).or(record.first_node);
        [
            &mut self.total,
            self.classes.entry(record.class).or_default(),
            self.keys.entry(record.key).or_default(),
            self.models.entry(record.model.clone()).or_default(),
            match &record.cloud {
                Some(cloud) => self.clouds.entry(cloud.clone()).or_default(),
                None => self.machines.entry(node).or_default(),
            },
        ]
    }

    /// Later facts replace earlier ones.
    pub fn finish(mut self, facts: Vec<Fact>, now_s: u64) -> Summary {
        let span = self.month.seconds();
        let mut members: BTreeMap<_, Membership> = self
            .machines
            .keys()
            .map(|id| (*id, Membership::default()))
            .collect();
        let (mut key_names, incomplete) = (BTreeMap::new(), losses(&facts, span.start));
        for fact in facts {
            match fact {
                Fact::Key { id, name } => drop(key_names.insert(id, name)),
                Fact::Joined { id, name, role, at_s } => {
                    let member = members.entry(Some(id)).or_default();
                    (member.name, member.role, member.joined_s) = (Some(name), Some(role), Some(at_s));
                }
                Fact::Left { id, name, at_s } => {
                    let member = members.entry(Some(id)).or_default();
                    (member.name, member.left_s) = (Some(name), Some(at_s));
                }
                Fact::Gap { .. } | Fact::RemovedUnread { .. } => {}
            }
        }
        let overlap = |from_s: Option<u64>, until_s: Option<u64>| {
            from_s.map_or(0, |from_s| {
                until_s
                    .unwrap_or(now_s)
                    .min(span.end)
                    .saturating_sub(from_s.max(span.start))
            })
        };
        let observed_s = overlap(members.values().filter_map(|member| member.joined_s).min(), None);
        let mut machines = Vec::new();
        for (id, member) in members {
            let name = member
                .name
                .or(id.map(String::from))
                .unwrap_or_else(|| "(unknown)".into());
            let member_s = overlap(member.joined_s, member.left_s);
            let used = self.machines.remove(&id);
            if member_s > 0 || used.is_some() {
                machines.push(Machine {
                    role: member.role,
                    member_s,
                    totals: used.unwrap_or_default().finish(name),
                });
            }
        }
        machines.sort_by(|a, b| a.totals.name.cmp(&b.totals.name));
        Summary {
            month: self.month,
            observed_s,
            total: self.total.finish("all".into()),
            classes: rows(self.classes, Class::to_string),
            keys: rows(self.keys, |key| match key {
                Some(id) => key_names.get(id).cloned().unwrap_or_else(|| id.to_string()),
                None => "(no key)".into(),
            }),
            models: rows(self.models, ModelName::to_string),
            machines,
            clouds: rows(self.clouds, CloudName::to_string),
            incomplete,
        }
    }
}

/// Losses that may concern a month with this start. Several coordinators may have noted the same one.
fn losses(facts: &[Fact], start_s: u64) -> Vec<String> {
    let losses = facts.iter().filter_map(|fact| {
        let (name, at_s, what) = match fact {
            Fact::Gap { name, at_s } => (name, *at_s, "deleted unread records"),
            Fact::RemovedUnread { name, at_s } => (name, *at_s, "was removed while it was away"),
            _ => return None,
        };
        (start_s..start_s + LOSS_REACH_S)
            .contains(&at_s)
            .then(|| format!("{name} {what}"))
    });
    BTreeSet::from_iter(losses).into_iter().collect()
}

fn rows<K>(groups: BTreeMap<K, Accumulator>, name: impl Fn(&K) -> String) -> Vec<Totals> {
    let mut rows: Vec<Totals> = groups
        .into_iter()
        .map(|(key, group)| group.finish(name(&key)))
        .collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}
