//! Measures clusters over shaped networks: `tests/real_size/uplink.py` and `shared_prefill.py` take the figures, and this
//! module makes ratios of them.

use std::path::Path;

use serde_json::Value;

use super::cluster::{case_results, run_cases};
use super::results::{Bound, Results};

const PREFILLS: [&str; 3] = ["prefill on 2", "prefill on 4", "prefill on 2 Pros"];
/// Four chunks of 4 MiB are under way at once.
const MAX_RESENT_MB: f64 = 20.0;
/// The coordinator logs its estimate in whole seconds.
const MIN_SHARE_OF_ESTIMATE: f64 = 0.95;

pub(super) fn network(programs: &Path) -> anyhow::Result<(Value, Value)> {
    let cases = run_cases("network", programs)?;
    Ok((figures(&cases).figures, Value::Null))
}

fn figures(cases: &Value) -> Results {
    let mut results = case_results(cases);
    let figure = |case: &str, name: &str| cases[case][name].as_f64().unwrap_or(f64::NAN);

    for (case, name, bound) in [
        ("public model", "over the model", Bound::AtMost(0.05)),
        ("copy", "median wait, ms", Bound::AtMost(150.0)),
        ("copy", "share", Bound::AtLeast(0.7)),
        ("three copies", "median wait, ms", Bound::AtMost(150.0)),
        ("three copies", "share", Bound::AtLeast(0.7)),
    ] {
        results.group(case).check(name, figure(case, name), bound);
    }

    let resent = figure("copy with an outage", "sent, MB") - figure("copy", "sent, MB");
    results.group("copy with an outage").require("sent again, MB", resent, Bound::AtMost(MAX_RESENT_MB));
    let slowdown = figure("job over the line", "job, s") / figure("job on loopback", "job, s");
    results.group("job over the line").set("over loopback", slowdown);

    for case in PREFILLS {
        let (alone, together) = (figure(case, "alone, s"), figure(case, "together, s"));
        let of_estimate = (alone - together) / figure(case, "estimated saving, s");

        let mut group = results.group(case);
        group.set("speed-up", alone / together);
        group.require("of the estimate", of_estimate, Bound::AtLeast(MIN_SHARE_OF_ESTIMATE));
    }
    results
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_repeated_copy_and_a_saving_below_its_estimate_miss_their_bounds() {
        let results = figures(&json!({
            "copy": { "sent, MB": 100.0, "median wait, ms": 40.0, "share": 0.9 },
            "copy with an outage": { "sent, MB": 150.0 },
            "prefill on 2": { "alone, s": 60.0, "together, s": 40.0, "estimated saving, s": 25.0 },
            "prefill on 4": { "alone, s": 60.0, "together, s": 20.0, "estimated saving, s": 40.0 },
        }));

        let is_missed = |text: &str| results.missed.iter().any(|missed| missed.starts_with(text));
        assert!(is_missed("copy with an outage: sent again, MB is 50") && !is_missed("copy:"));
        assert!(is_missed("prefill on 2: of the estimate is 0.8") && !is_missed("prefill on 4"));
        assert_eq!(results.figures["prefill on 4"]["speed-up"], 3.0);
    }
}
