//! Measures the waits for tokens that a GPU may read twice, for steps with empty rows, and for a pull:
//! `tests/real_size/prefills.py` and `slow_hub.py` take the rounds, and this module makes ratios of them.

use std::path::Path;

use serde_json::Value;

use super::cluster::{median_results, run_cases_in};
use super::results::{Bound, Results};
use crate::python;

const OURS: &str = "Pomona, s";
/// A case, and the limit of Pomona's time over that of the case's own base.
const OVER_BASE: [(&str, f64); 4] =
    [("sub-agents", 1.15), ("four choices", 1.3), ("second question", 0.15), ("pull", 0.4)];
/// A case, its peer's time, and the least speedup.
const SPEEDUPS: [(&str, &str, Option<f64>); 7] = [
    ("sub-agents", "mlx-lm, s", None),
    ("four choices", "mlx-lm, s", None),
    ("next question", "mlx-lm, s", None),
    ("second question", "mlx-lm, s", None),
    ("32 requests", "mlx-lm, s", Some(0.95)),
    ("32 prompts", "mlx-lm, s", Some(0.95)),
    ("pull", "snapshot_download, s", None),
];
const LIMITS: [(&str, &str, f64); 1] = [("next question", OURS, 3.0)];

pub(super) fn prefills(programs: &Path) -> anyhow::Result<(Value, Value)> {
    let cases = run_cases_in(python::python(&python::oracle()?), "prefills", programs)?;
    Ok((figures(&cases).figures, Value::Null))
}

fn figures(cases: &Value) -> Results {
    let mut results = median_results(cases, &LIMITS);
    let rounds = |case: &str, name: &str| -> Vec<f64> {
        cases[case][name].as_array().into_iter().flatten().filter_map(Value::as_f64).collect()
    };

    for (case, limit) in OVER_BASE {
        let (ours, base) = (rounds(case, OURS), rounds(case, "base, s"));
        results.group(case).ratio("over its base", &ours, &base, Bound::AtMost(limit));
    }
    for (case, peer, least) in SPEEDUPS {
        let (ours, theirs) = (rounds(case, OURS), rounds(case, peer));
        results.group(case).ratio("speedup", &theirs, &ours, least.map(Bound::AtLeast));
    }
    results
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_repeated_prefill_and_a_slower_list_miss_their_bounds() {
        let results = figures(&json!({
            "four choices": { OURS: [36.0, 36.0, 36.0], "base, s": [9.0, 9.0, 9.0] },
            "32 prompts": { OURS: [40.0, 40.0, 40.0], "mlx-lm, s": [10.0, 10.0, 10.0] },
            "32 requests": { OURS: [10.0, 10.0, 10.0], "mlx-lm, s": [10.0, 10.0, 10.0] },
        }));

        let is_missed = |text: &str| results.missed.iter().any(|missed| missed.starts_with(text));
        assert!(is_missed("four choices: over its base is 4.0") && is_missed("32 prompts: speedup is 0.25"));
        assert!(!is_missed("32 requests"));
    }
}
