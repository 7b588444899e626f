//! A month of usage, grouped. The rows of each grouping add up to the total; machines and clouds do so together.
//! Senders add up to the row of requests without a key.

use std::collections::BTreeMap;

use pomona_common::policy::spending::IngressId;
use pomona_common::{Class, CloudName, KeyId, MachineRole, ModelName, Money, NodeId, Prices};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::month::Month;
use crate::records::{AnswerRecord, Fact, Record};
use crate::totals::{Accumulator, Totals};

/// Name of the row of requests without a key.
pub const NO_KEY: &str = "(no key)";
/// Name of the row of records whose machine or sender is not known.
pub const UNKNOWN: &str = "(unknown)";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    pub month: Month,
    pub is_over: bool,
    /// From the month's start, or the cluster's, until the month's end or now.
    pub observed_s: u64,
    pub total: Totals,
    pub classes: Vec<Totals>,
    pub keys: Vec<Totals>,
    /// Requests without a key, by the machine whose endpoint was called.
    #[serde(default)]
    pub senders: Vec<Totals>,
    pub models: Vec<Totals>,
    pub machines: Vec<Machine>,
    pub clouds: Vec<Totals>,
    /// Reasons why records may be missing.
    pub incomplete: Vec<String>,
    /// Whether these are stored sums, whose single requests are deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_compacted: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    pub role: Option<MachineRole>,
    /// Time of this month in which it belonged to the cluster.
    pub member_s: u64,
    #[serde(default)]
    pub joined_s: Option<u64>,
    pub totals: Totals,
}

#[derive(Debug)]
pub struct SummaryBuilder {
    month: Month,
    cloud_prices: BTreeMap<(CloudName, ModelName), Prices>,
    pub(crate) context: Context,
    total: Accumulator,
    classes: BTreeMap<Class, Accumulator>,
    keys: BTreeMap<Option<KeyId>, Accumulator>,
    senders: BTreeMap<Option<IngressId>, Accumulator>,
    models: BTreeMap<ModelName, Accumulator>,
    machines: BTreeMap<Option<NodeId>, Accumulator>,
    clouds: BTreeMap<CloudName, Accumulator>,
}

impl SummaryBuilder {
    pub fn new(
        month: Month,
        facts: Vec<Fact>,
        cloud_prices: BTreeMap<(CloudName, ModelName), Prices>,
    ) -> Self {
        Self {
            month,
            cloud_prices,
            context: Context::of(month, facts),
            total: Accumulator::default(),
            classes: BTreeMap::new(),
            keys: BTreeMap::new(),
            senders: BTreeMap::new(),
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
            let member = self.context.members.get(&answer.node);
            let is_rented = member.is_some_and(|member| member.role == Some(MachineRole::Rented));
            for group in self.groups(record, Some(answer)) {
                group.add_answer(record, answer, cost, is_rented);
            }
        }
    }

    fn groups(
        &mut self,
        record: &Record,
        answer: Option<&AnswerRecord>,
    ) -> impl Iterator<Item = &mut Accumulator> {
        let node = answer.and_then(|answer| answer.node).or(record.first_node);
        let sender = record.key.is_none().then(|| self.senders.entry(record.sender).or_default());
        let groups = [
            &mut self.total,
            self.classes.entry(record.class).or_insert_with(|| Accumulator::timing(record.class)),
            self.keys.entry(record.key).or_default(),
            self.models.entry(record.model.clone()).or_default(),
            match &record.cloud {
                Some(cloud) => self.clouds.entry(cloud.clone()).or_default(),
                None => self.machines.entry(node).or_default(),
            },
        ];
        groups.into_iter().chain(sender)
    }

    pub fn finish(mut self, now_s: u64) -> Summary {
        let span = self.month.seconds();
        let senders = sender_rows(self.senders, &self.context);
        let Context { mut members, mut key_names, losses, .. } = self.context;
        key_names.retain(|id, _| self.keys.contains_key(&Some(*id)));
        for id in self.machines.keys() {
            members.entry(*id).or_default();
        }
        let overlap = |from_s: Option<u64>, until_s: Option<u64>| {
            from_s.map_or(0, |from_s| {
                until_s.unwrap_or(now_s).min(span.end).saturating_sub(from_s.max(span.start))
            })
        };
        let observed_s = overlap(members.values().filter_map(|member| member.joined_s).min(), None);
        let mut machines = Vec::new();
        for (id, member) in members {
            let name = member.name.or(id.map(String::from)).unwrap_or_else(|| UNKNOWN.into());
            let member_s = overlap(member.joined_s, member.left_s);
            let used = self.machines.remove(&id);
            let has_joined = member.joined_s.is_some_and(|joined_s| span.contains(&joined_s));
            if member_s > 0 || has_joined || used.is_some() {
                machines.push(Machine {
                    role: member.role,
                    member_s,
                    joined_s: member.joined_s,
                    totals: used.unwrap_or_default().finish(name),
                });
            }
        }
        machines.sort_by(|a, b| a.totals.name.cmp(&b.totals.name));
        Summary {
            month: self.month,
            is_over: now_s >= span.end,
            observed_s,
            total: self.total.finish("all".into()),
            classes: rows(self.classes, Class::to_string),
            keys: rows(self.keys, |key| match key {
                Some(id) => key_name(&key_names, *id),
                None => NO_KEY.into(),
            }),
            senders,
            models: rows(self.models, ModelName::to_string),
            machines,
            clouds: rows(self.clouds, CloudName::to_string),
            incomplete: losses.into_iter().collect(),
            is_compacted: false,
        }
    }
}

/// A new key may have the name of a revoked one.
fn key_name(names: &BTreeMap<KeyId, String>, id: KeyId) -> String {
    match names.get(&id) {
        Some(name) if names.values().filter(|other| *other == name).count() > 1 => {
            format!("{name} ({:.8})", id.to_string())
        }
        Some(name) => name.clone(),
        None => id.to_string(),
    }
}

/// A new machine may have the name of a removed one.
fn sender_rows(groups: BTreeMap<Option<IngressId>, Accumulator>, context: &Context) -> Vec<Totals> {
    let names: Vec<_> = groups.keys().flatten().filter_map(|sender| context.name_of(*sender)).collect();
    let is_unique = |name: &str| name != UNKNOWN && names.iter().filter(|other| *other == name).count() == 1;
    rows(groups, |sender| {
        let Some(sender) = *sender else {
            return UNKNOWN.into();
        };
        let id = match sender {
            IngressId::Node(id) => id.short(),
            IngressId::Coordinator(number) => format!("coordinator {number}"),
        };
        match context.name_of(sender) {
            Some(name) if is_unique(&name) => name,
            Some(name) => format!("{name} ({id})"),
            None => id,
        }
    })
}

fn rows<K>(groups: BTreeMap<K, Accumulator>, name: impl Fn(&K) -> String) -> Vec<Totals> {
    let mut rows: Vec<Totals> = groups.into_iter().map(|(key, group)| group.finish(name(&key))).collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}
