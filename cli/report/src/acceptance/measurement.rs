//! The figures of one load under one set of knobs.

use std::collections::BTreeSet;

use pomona_common::protocol::trial::{TrialNode, TrialView};
use pomona_common::quantile::nearest_rank;
use pomona_common::{Class, NodeId};
use serde::{Deserialize, Serialize};

/// Requests of one class, which alone are measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    pub class: Class,
    /// A class whose constant load runs meanwhile.
    pub beside: Option<Class>,
}

impl Load {
    pub fn alone(class: Class) -> Self {
        Self { class, beside: None }
    }
}

impl std::fmt::Display for Load {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.beside {
            Some(other) => write!(f, "{} beside {other}", self.class),
            None => self.class.fmt(f),
        }
    }
}

/// One answer as its client saw it; times count from the request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sample {
    pub first_byte_ms: f64,
    pub first_token_ms: f64,
    pub end_ms: f64,
    pub tokens: u32,
    pub node: NodeId,
}

/// The worst that any machine reported during a measurement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    pub peak_memory_percent: Option<f64>,
    pub indexing: Option<bool>,
    pub video: Option<bool>,
    pub shedding: bool,
    /// Requests of other clients at the same engines.
    pub other_requests: u64,
}

impl Conditions {
    pub fn observe(&mut self, view: &TrialView) {
        for node in view.nodes.values() {
            let machine = &node.report.machine;
            let used = machine.engine.footprint.value().or(machine.engine.rss.value());
            let percent = used
                .zip(machine.memory_total.value())
                .map(|(used, total)| rounded(100.0 * used.get() as f64 / total.get() as f64));
            if percent > self.peak_memory_percent {
                self.peak_memory_percent = percent;
            }
            self.indexing = self.indexing.max(machine.conditions.activity.indexing.value());
            self.video = self.video.max(machine.conditions.activity.video.value());
            self.shedding |= node.is_shedding;
        }
    }

    /// Counts the sequences that engines had between two views, beyond the run's own.
    pub fn count_others(&mut self, before: &TrialView, after: &TrialView, own: u64) {
        let [(ended_before, _), (ended, active)] = [before, after].map(|view| sequences(view.nodes.values()));
        self.other_requests = (ended + active).saturating_sub(ended_before + own);
    }
}

/// The numbers of ended and of active sequences.
pub(super) fn sequences<'a>(nodes: impl IntoIterator<Item = &'a TrialNode>) -> (u64, u64) {
    let engines = nodes.into_iter().flat_map(|node| &node.report.engine);
    engines.flat_map(|engine| engine.classes.values()).fold((0, 0), |(ended, active), class| {
        (
            ended + class.finished + class.cancelled,
            active + u64::from(class.running) + u64::from(class.waiting),
        )
    })
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    pub load: Load,
    pub is_candidate: bool,
    pub ttft_p50_ms: Option<f64>,
    pub ttft_p95_ms: Option<f64>,
    pub first_byte_p50_ms: Option<f64>,
    pub first_byte_p95_ms: Option<f64>,
    pub slot_tok_s_p50: Option<f64>,
    /// 95 % of the answers were at least this fast.
    pub slot_tok_s_p95: Option<f64>,
    pub total_tok_s: f64,
    pub answered_by: BTreeSet<NodeId>,
    pub conditions: Conditions,
}

impl Measurement {
    pub fn of(
        load: Load,
        is_candidate: bool,
        samples: &[Sample],
        seconds: f64,
        conditions: Conditions,
    ) -> Self {
        let at = |percent, value: fn(&Sample) -> f64| {
            let mut values: Vec<f64> = samples.iter().map(value).filter(|value| value.is_finite()).collect();
            nearest_rank(&mut values, percent).map(rounded)
        };
        let speed = |sample: &Sample| {
            1e3 * (f64::from(sample.tokens) - 1.0) / (sample.end_ms - sample.first_token_ms)
        };
        Self {
            load,
            is_candidate,
            ttft_p50_ms: at(50, |sample| sample.first_token_ms),
            ttft_p95_ms: at(95, |sample| sample.first_token_ms),
            first_byte_p50_ms: at(50, |sample| sample.first_byte_ms),
            first_byte_p95_ms: at(95, |sample| sample.first_byte_ms),
            slot_tok_s_p50: at(50, speed),
            slot_tok_s_p95: at(5, speed),
            total_tok_s: rounded(
                samples.iter().map(|sample| f64::from(sample.tokens)).sum::<f64>() / seconds,
            ),
            answered_by: samples.iter().map(|sample| sample.node).collect(),
            conditions,
        }
    }
}

/// One decimal survives JSON exactly, which the hashes of steps rely on.
pub(super) fn rounded(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}
