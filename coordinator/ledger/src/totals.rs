//! Sums over one group of usage records. What was not measured is `None`.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::quantile::nearest_rank;
use pomona_common::{Class, ModelName, Money, NodeId};
use serde::{Deserialize, Serialize};

use crate::records::{AnswerRecord, Record};

/// The class whose times and speeds stand for a group of several classes: a person waits for its requests.
pub(crate) const TIMED_CLASS: Class = Class::Interactive;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tokens {
    pub prompt: u64,
    /// Part of `prompt` that a cache had.
    pub cached: u64,
    pub completion: u64,
}

impl Tokens {
    pub fn total(self) -> u64 {
        self.prompt + self.completion
    }

    fn add(&mut self, answer: &AnswerRecord) {
        self.prompt += u64::from(answer.prompt_tokens);
        self.cached += u64::from(answer.cached_tokens.min(answer.prompt_tokens));
        self.completion += u64::from(answer.completion_tokens);
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Totals {
    pub name: String,
    pub requests: u64,
    pub failed: u64,
    pub tokens: Tokens,
    pub tokens_by_model: BTreeMap<ModelName, Tokens>,
    pub batch_tokens: Tokens,
    /// Covers interactive requests, except in the totals of another class.
    pub ttft_p50_ms: Option<f64>,
    pub ttft_p95_ms: Option<f64>,
    /// The median speed of the same requests' answers after their first token.
    pub tok_s_p50: Option<f64>,
    /// Minutes of the clock in which a request arrived that missed a budget, failed or found no room.
    pub missed_minutes: u64,
    pub joules: Option<f64>,
    /// The part of `joules` on machines that are not rented.
    pub own_joules: Option<f64>,
    /// Tokens of the answers that `joules` covers.
    pub metered_tokens: Tokens,
    pub engine_ms: Option<f64>,
    /// `None` if a cloud answered that has no configured price.
    pub cloud_cost: Option<Money>,
}

impl Record {
    /// Sums up its answers as a report does, without the cost of clouds.
    pub fn totals(&self, is_rented: impl Fn(NodeId) -> bool) -> Totals {
        let mut sum = Accumulator::default();
        for answer in &self.answers {
            sum.add_answer(self, answer, None, answer.node.is_some_and(&is_rented));
        }
        sum.totals
    }

    /// False for a record that stands for all refusals of its minute.
    pub(crate) fn is_request(&self) -> bool {
        self.outcome != "refused"
    }

    /// The node that a report counts the request for.
    pub fn node(&self) -> Option<NodeId> {
        let answer = self.answers.first();
        answer.and_then(|answer| answer.node).or(self.first_node)
    }
}

#[derive(Debug)]
pub(crate) struct Accumulator {
    totals: Totals,
    timed_class: Class,
    ttft_ms: Vec<f64>,
    tok_s: Vec<f64>,
    missed_minutes: BTreeSet<u64>,
}

impl Default for Accumulator {
    fn default() -> Self {
        Self::timing(TIMED_CLASS)
    }
}

impl Accumulator {
    /// An accumulator whose times and speeds are those of one class.
    pub(crate) fn timing(timed_class: Class) -> Self {
        Self {
            totals: Totals { cloud_cost: Some(Money(0)), ..Totals::default() },
            timed_class,
            ttft_ms: Vec::new(),
            tok_s: Vec::new(),
            missed_minutes: BTreeSet::new(),
        }
    }

    pub(crate) fn add_request(&mut self, record: &Record) {
        let has_failed = !matches!(record.outcome.as_str(), "finished" | "left");
        if record.is_request() {
            self.totals.requests += 1;
            self.totals.failed += u64::from(has_failed);
        }
        self.ttft_ms.extend(record.first_token_ms.filter(|_| record.class == self.timed_class));
        if has_failed || !record.missed.is_empty() {
            self.missed_minutes.insert(record.at_ms / 60_000);
        }
    }

    pub(crate) fn add_answer(
        &mut self,
        record: &Record,
        answer: &AnswerRecord,
        cloud_cost: Option<Money>,
        is_rented: bool,
    ) {
        if record.class == self.timed_class && answer.completion_tokens > 1 && answer.decode_ms > 0.0 {
            self.tok_s.push(f64::from(answer.completion_tokens - 1) * 1e3 / answer.decode_ms);
        }

        let totals = &mut self.totals;
        totals.tokens.add(answer);
        totals.tokens_by_model.entry(record.model.clone()).or_default().add(answer);
        if record.class == Class::Batch {
            totals.batch_tokens.add(answer);
        }
        if let Some(joules) = answer.joules.filter(|_| answer.power_source != "scripted") {
            *totals.joules.get_or_insert(0.0) += joules;
            if !is_rented {
                *totals.own_joules.get_or_insert(0.0) += joules;
            }
            totals.metered_tokens.add(answer);
        }
        if answer.step_share_ms > 0.0 {
            *totals.engine_ms.get_or_insert(0.0) += answer.step_share_ms;
        }
        totals.cloud_cost = totals.cloud_cost.zip(cloud_cost).map(|(sum, cost)| sum.plus(cost));
    }

    pub(crate) fn finish(mut self, name: String) -> Totals {
        Totals {
            name,
            ttft_p50_ms: nearest_rank(&mut self.ttft_ms, 50),
            ttft_p95_ms: nearest_rank(&mut self.ttft_ms, 95),
            tok_s_p50: nearest_rank(&mut self.tok_s, 50),
            missed_minutes: self.missed_minutes.len() as u64,
            ..self.totals
        }
    }
}
