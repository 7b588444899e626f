//! Statistics over the rounds of a benchmark, and the cells that results store them in.

use pomona_common::quantile::quantile;
use serde_json::{Value, json};

/// Fewest successful rounds that have a median.
const MIN_ROUNDS: usize = 3;

/// One figure, measured once in each round.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Samples {
    values: Vec<f64>,
    errors: Vec<String>,
}

impl Samples {
    pub(super) fn push(&mut self, round: anyhow::Result<f64>) {
        match round {
            Ok(value) if value.is_finite() => self.values.push(value),
            Ok(value) => self.errors.push(format!("measured {value}")),
            Err(error) => self.errors.push(format!("{error:#}")),
        }
    }

    /// Reads what [`Self::cell`] wrote; anything else has no rounds.
    pub(super) fn from_cell(cell: &Value) -> Self {
        let list = |field: &str| cell[field].as_array().into_iter().flatten();
        Self {
            values: list("samples").filter_map(Value::as_f64).collect(),
            errors: list("errors").filter_map(Value::as_str).map(str::to_owned).collect(),
        }
    }

    pub(super) fn values(&self) -> &[f64] {
        &self.values
    }

    pub(super) fn median(&self) -> Option<f64> {
        (self.values.len() >= MIN_ROUNDS).then(|| quantile(&self.values, 0.5))
    }

    /// The median with its samples and errors.
    pub(super) fn cell(&self) -> Value {
        json!({
            "value": self.median(), "rounds": self.rounds(), "failures": self.errors.len(),
            "samples": self.values, "errors": self.errors,
        })
    }

    /// A cell for another statistic of the same rounds, withheld when these have no median.
    pub(super) fn derived(&self, value: f64) -> Value {
        json!({ "value": self.median().map(|_| value), "rounds": self.rounds(), "failures": self.errors.len() })
    }

    fn rounds(&self) -> usize {
        self.values.len() + self.errors.len()
    }
}

impl FromIterator<anyhow::Result<f64>> for Samples {
    fn from_iter<T: IntoIterator<Item = anyhow::Result<f64>>>(rounds: T) -> Self {
        let mut samples = Self::default();
        for round in rounds {
            samples.push(round);
        }
        samples
    }
}

/// A cell with the ratio of two medians, and the failures of both sides.
pub(super) fn ratio(numerator: &Samples, denominator: &Samples) -> Value {
    json!({
        "value": numerator.median().zip(denominator.median()).map(|(above, below)| above / below),
        "rounds": numerator.rounds().min(denominator.rounds()),
        "failures": numerator.errors.len() + denominator.errors.len(),
    })
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn samples(values: &[f64]) -> Samples {
        values.iter().copied().map(Ok).collect()
    }

    #[test]
    fn two_rounds_publish_no_statistic() {
        let (two, three) = (samples(&[1.0, 2.0]), samples(&[2.0, 4.0, 9.0]));
        assert!(two.cell()["value"].is_null());
        assert!(two.derived(7.0)["value"].is_null());
        assert!(ratio(&three, &two)["value"].is_null());
        assert_eq!(three.cell()["value"], 4.0);
        assert_eq!(three.derived(7.0)["value"], 7.0);
        assert_eq!(ratio(&three, &samples(&[2.0; 3]))["value"], 2.0);
    }

    #[test]
    fn failed_rounds_are_counted_but_are_no_samples() {
        let rounds: Samples =
            [Ok(1.0), Err(anyhow!("status 500")), Ok(2.0), Ok(f64::NAN)].into_iter().collect();
        let cell = rounds.cell();
        assert_eq!(cell["rounds"], 4);
        assert_eq!(cell["failures"], 2);
        assert!(cell["value"].is_null());
        assert_eq!(ratio(&samples(&[1.0; 4]), &rounds)["failures"], 2);
        assert_eq!(Samples::from_cell(&cell), rounds);
    }
}
