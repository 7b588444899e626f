//! Measures how people, models and jobs share Macs: `tests/real_size/shared_gpu.py` and `shared_fleet.py` take the times,
//! and this module makes ratios of them.

use std::path::Path;

use serde_json::Value;

use super::cluster::{case_results, run_cases};
use super::results::{Bound, Results};

/// The cases with one time on idle Macs and one beside other work, and the largest ratio of these.
const SLOWDOWNS: [(&str, f64); 3] =
    [("job beside an agent", 2.0), ("completion beside a prompt", 3.0), ("cold prompt", 1.5)];
/// A case, a figure that it has for an idle Mac and beside other work, and the limit of their ratio.
const BESIDE_OVER_IDLE: [(&str, &str, Bound); 6] = [
    ("two answers", "35B-A3B, tok/s", Bound::AtLeast(0.33)),
    ("two answers", "27B, tok/s", Bound::AtLeast(0.33)),
    ("people beside lists", "editor, tok/s", Bound::AtLeast(0.75)),
    ("people beside lists", "agent, tok/s", Bound::AtLeast(0.45)),
    ("people beside lists", "editor's first token, s", Bound::AtMost(1.35)),
    ("people beside lists", "agent's first token, s", Bound::AtMost(1.35)),
];

pub(super) fn sharing(programs: &Path) -> anyhow::Result<(Value, Value)> {
    let cases = run_cases("sharing", programs)?;
    Ok((figures(&cases).figures, Value::Null))
}

fn figures(cases: &Value) -> Results {
    let mut results = case_results(cases);
    let figure = |case: &str, name: &str| cases[case][name].as_f64().unwrap_or(f64::NAN);

    for (case, bound) in SLOWDOWNS {
        let ratio = figure(case, "beside, s") / figure(case, "idle, s");
        results.group(case).require("over idle", ratio, Bound::AtMost(bound));
    }
    for (case, name, bound) in BESIDE_OVER_IDLE {
        let ratio = figure(case, &format!("beside: {name}")) / figure(case, &format!("idle: {name}"));
        results.group(case).require(&format!("{name} over idle"), ratio, bound);
    }

    let ratio = figure("agents on 1+3", "turn over alone") / figure("agents on 4", "turn over alone");
    results.group("agents on 1+3").require("over its base", ratio, Bound::AtMost(1.25));

    for (case, name, bound) in [
        ("list beside a prompt", "beside, s", Bound::AtMost(30.0)),
        ("30 echo nodes", "lines", Bound::AtLeast(900.0)),
    ] {
        results.group(case).check(name, figure(case, name), bound);
    }
    results
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn times_have_upper_bounds_and_speeds_lower_ones() {
        let results = figures(&json!({
            "job beside an agent": { "idle, s": 100.0, "beside, s": 340.0 },
            "cold prompt": { "idle, s": 17.0, "beside, s": 19.0 },
            "two answers": { "idle: 27B, tok/s": 14.0, "beside: 27B, tok/s": 2.8 },
            "30 echo nodes": { "lines": 1400 },
        }));

        let is_missed = |text: &str| results.missed.iter().any(|missed| missed.starts_with(text));
        assert!(is_missed("job beside an agent: over idle is 3.4"));
        assert!(is_missed("two answers: 27B, tok/s over idle is 0.2"));
        assert!(!is_missed("cold prompt") && !is_missed("30 echo nodes"));
    }
}
