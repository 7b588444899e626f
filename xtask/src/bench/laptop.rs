//! Measures what Pomona costs a laptop, idle and beside agents: `tests/real_size/laptop_idle.py` and `laptop_load.py` take
//! the rounds, and this module makes medians of them.

use std::path::Path;

use serde_json::Value;

use super::cluster::{median_results, run_cases_in};
use crate::{model, python, servers};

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
    let mut interpreter = python::without_packages()?;
    interpreter.envs(ollama);
    let cases = run_cases_in(interpreter, "laptop", programs)?;
    Ok((median_results(&cases, &LIMITS).figures, Value::Null))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_limit_applies_to_the_median_and_a_failed_case_is_reported() {
        let cases = json!({
            "idle": { "alone: wake-ups/s": [30.0, 90.0, 35.0], "team: wake-ups/s": [20.0, 31.0, 32.0] },
            "unused 27B": { "error": "timed out" },
        });

        assert_eq!(
            median_results(&cases, &LIMITS).missed,
            ["idle: team: wake-ups/s is 31.00000, required at most 30", "unused 27B: timed out"]
        );
    }
}
