//! Measures what Pomona costs a laptop, idle and beside agents: `tests/real_size/laptop_idle.py` and `laptop_load.py` take
//! the rounds, and this module makes medians of them.

use std::path::Path;

use anyhow::{Context, anyhow};
use serde_json::Value;

use super::cluster::run_cases_with;
use super::results::{Bound, Results};
use crate::{model, servers};

/// A case, one of its figures, and the limit of its median.
const LIMITS: [(&str, &str, f64); 6] = [
    ("idle", "alone: wake-ups/s", 40.0),
    ("idle", "team: wake-ups/s", 30.0),
    ("idle", "team: away: wake-ups/s", 20.0),
    ("idle", "team: away: MB/h", 7.0),
    ("idle", "stand-ins: programs/min", 15.0),
    ("unused 27B", "wired, GB", 0.0),
];

pub(super) fn laptop(programs: &Path) -> anyhow::Result<(Value, Value)> {
    let ollama = [("POMONA_BENCH_OLLAMA", servers::ollama()?), ("POMONA_BENCH_GGUF", model::gguf()?)];
    let cases = run_cases_with("laptop", programs, &ollama)?;
    Ok((figures(&cases).figures, Value::Null))
}

fn figures(cases: &Value) -> Results {
    let mut results = Results::default();
    for (case, rows) in cases.as_object().into_iter().flatten() {
        let mut group = results.group(case);
        if let Some(error) = rows["error"].as_str() {
            group.fail(&anyhow!("{error}"));
            continue;
        }

        for (row, rounds) in rows.as_object().into_iter().flatten() {
            let limit = LIMITS.iter().find(|(of_case, of_row, _)| of_case == case && of_row == row);
            let rounds =
                rounds.as_array().into_iter().flatten().map(|round| round.as_f64().context("no number"));
            group.median(row, rounds.collect(), limit.map(|(.., limit)| Bound::AtMost(*limit)));
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_limit_applies_to_the_median_and_a_failed_case_is_reported() {
        let results = figures(&json!({
            "idle": { "alone: wake-ups/s": [30.0, 90.0, 35.0], "team: wake-ups/s": [20.0, 31.0, 32.0] },
            "unused 27B": { "error": "timed out" },
        }));

        assert_eq!(
            results.missed,
            ["idle: team: wake-ups/s is 31.00000, required at most 30", "unused 27B: timed out"]
        );
    }
}
