//! Figures, and the requirements that they miss.

use std::fmt;

use anyhow::anyhow;
use serde_json::Value;

use super::rounds::{Samples, ratio};

#[derive(Debug, Clone, Copy)]
pub(super) enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    /// NaN, the value of a figure without samples, meets no bound.
    fn holds(self, value: f64) -> bool {
        match self {
            Bound::AtLeast(bound) => value >= bound,
            Bound::AtMost(bound) => value <= bound,
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bound::AtLeast(bound) => write!(formatter, "at least {bound}"),
            Bound::AtMost(bound) => write!(formatter, "at most {bound}"),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) figures: Value,
    pub(super) raw: Value,
    /// Missed requirements and failed requests, each also a failed cell of the figures.
    pub(super) missed: Vec<String>,
}

/// The rows of one model or scenario.
pub(super) struct Group<'a> {
    name: String,
    results: &'a mut Results,
}

impl Results {
    pub(super) fn group(&mut self, name: &str) -> Group<'_> {
        Group { name: name.to_owned(), results: self }
    }
}

impl Group<'_> {
    pub(super) fn set(&mut self, row: &str, value: impl Into<Value>) {
        let value = value.into();
        println!("{}: {row}: {value}", self.name);
        self.results.figures[&self.name][row] = value;
    }

    pub(super) fn require(&mut self, row: &str, value: f64, bound: Bound) {
        self.set(&format!("{row} ({bound})"), value);
        self.check(row, value, bound);
    }

    /// Sets a figure of several rounds. The bound applies to their median.
    pub(super) fn median(&mut self, row: &str, rounds: Vec<anyhow::Result<f64>>, bound: Option<Bound>) {
        let samples = Samples::from_iter(rounds);
        let Some(bound) = bound else {
            return self.set(row, samples.cell());
        };
        self.set(&format!("{row} ({bound})"), samples.cell());
        self.check(row, samples.median().unwrap_or(f64::NAN), bound);
    }

    /// Sets the ratio of two sides' medians, and checks it if there is a bound.
    pub(super) fn ratio(
        &mut self,
        row: &str,
        numerator: &[f64],
        denominator: &[f64],
        bound: impl Into<Option<Bound>>,
    ) {
        let samples = |rounds: &[f64]| rounds.iter().copied().map(Ok).collect::<Samples>();
        let cell = ratio(&samples(numerator), &samples(denominator));
        let Some(bound) = bound.into() else {
            return self.set(row, cell);
        };
        let value = cell["value"].as_f64().unwrap_or(f64::NAN);
        self.set(&format!("{row} ({bound})"), cell);
        self.check(row, value, bound);
    }

    /// Records a failed cell, which fails the benchmark once its results are written.
    pub(super) fn fail(&mut self, error: &anyhow::Error) {
        let text = format!("{}: {error:#}", self.name);
        println!("FAILED {text}");
        let cell = Samples::from_iter([anyhow::Result::<f64>::Err(anyhow!("{error:#}"))]).cell();
        self.results.missed.push(text);
        let row = format!("failure {}", self.results.missed.len());
        self.results.figures[&self.name][row] = cell;
    }

    pub(super) fn keep_raw(&mut self, samples: Value) {
        self.results.raw[&self.name] = samples;
    }

    pub(super) fn check(&mut self, row: &str, value: f64, bound: Bound) {
        if !bound.holds(value) {
            self.fail(&anyhow!("{row} is {value:.5}, required {bound}"));
        }
    }
}
