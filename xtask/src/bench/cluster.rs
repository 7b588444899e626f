//! Measures clusters of real processes whose engines run on the simulated Metal device: `tests/real_size/fleet_bench.py`
//! takes the times, and this module makes ratios of them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, anyhow, ensure};
use serde_json::Value;

use super::results::{Bound, Results};
use crate::commands::output;
use crate::{apt, python, simulated_mac};

pub(super) const NOTES: [&str; 1] =
    ["The engines' times are modelled. Routing, queues, slots and caches are the product's own."];

/// The jobs that also run through HAProxy.
const BALANCED_JOBS: [&str; 8] = [
    "1,000 lines on 2",
    "1,000 lines on 4",
    "1,000 lines on 8",
    "1,000 lines on 1+7",
    "100 lines on 4",
    "100 lines on 1+3",
    "100 lines on Ultra+M4",
    "2,000 lines on Ultra+M4",
];
const NFT: &str = "/usr/sbin/nft";
const JOB_S: &str = "job, s";
/// The runs behind a repeated case's medians. They are kept only among the raw samples.
const EACH_ROUND: &str = "each round";

/// A case, the case that it is compared with, their figure, and the largest ratio.
const COMPARISONS: [(&str, &str, &str, f64); 4] = [
    ("100 lines on 1+3", "100 lines on 4", JOB_S, 1.15),
    ("1,000 lines on 1+7", "1,000 lines on 8", JOB_S, 1.15),
    ("512 texts on 1+3", "512 texts on 4", "median, s", 1.3),
    ("100 lines on Ultra+M4", "100 lines on Ultra", JOB_S, 1.1),
];

/// The cases of `tests/real_size/team_day.py` in which people work beside a job.
const DAYS: [&str; 4] =
    ["day of the 9B", "day of the 9B with drafts", "day of the 27B", "day of the 35B-A3B"];
/// A figure of those cases, and the limit of its value beside the job over that on the idle Mac.
const BESIDE_OVER_IDLE: [(&str, Bound); 3] = [
    ("decoding, tok/s", Bound::AtLeast(0.75)),
    ("agents' first token, s", Bound::AtMost(1.15)),
    ("editor's first token, s", Bound::AtMost(1.15)),
];

/// The cases of `tests/real_size/illness.py`, and the limit of their largest sample.
const ILLNESS_LIMITS: [(&str, f64); 3] =
    [("crashing Mac", 1.0), ("hung engine", 15.0), ("unsteady follower", 0.0)];

pub(super) fn throughput(programs: &Path) -> anyhow::Result<(Value, Value)> {
    // HAProxy has no `--version`, by which other programs are found.
    if Command::new("haproxy").arg("-v").output().is_err() {
        apt::install(&["haproxy"])?;
    }

    let cases = run_cases("cluster", programs)?;
    Ok((throughput_figures(&cases).figures, cases))
}

pub(super) fn recovery(programs: &Path) -> anyhow::Result<(Value, Value)> {
    if Command::new(NFT).arg("--version").output().is_err() {
        apt::install(&["nftables"])?;
    }
    let cases = run_cases("recovery", programs)?;

    let mut results = Results::default();
    for (name, case) in cases.as_object().into_iter().flatten() {
        let mut group = results.group(name);
        match case.as_array() {
            Some(samples) => {
                group.set("samples", samples.len());
                let values = samples.iter().map(|sample| sample.as_f64().context("no number"));
                match ILLNESS_LIMITS.into_iter().find(|(case, _)| case == name) {
                    Some((_, limit)) => {
                        let values: Vec<f64> = values.collect::<anyhow::Result<_>>()?;
                        group.require("most", values.into_iter().fold(0.0, f64::max), Bound::AtMost(limit));
                    }
                    None => group.median("s", values.collect(), None),
                }
            }
            None => group.fail(&anyhow!("{}", case["error"])),
        }
    }
    Ok((results.figures, Value::Null))
}

pub(super) fn run_cases(benchmark: &str, programs: &Path) -> anyhow::Result<Value> {
    run_cases_in(python::without_packages()?, benchmark, programs)
}

pub(super) fn run_cases_in(interpreter: Command, benchmark: &str, programs: &Path) -> anyhow::Result<Value> {
    ensure!(cfg!(target_os = "linux"), "{}", simulated_mac::NEEDS_LINUX);
    let mut command = simulated_mac::script(interpreter, "fleet_bench.py", programs);
    Ok(serde_json::from_str(&output(benchmark, command.arg(benchmark))?)?)
}

/// The medians of cases whose figures are lists of rounds. `limits` has a case, a figure, and the limit of its median.
pub(super) fn median_results(cases: &Value, limits: &[(&str, &str, f64)]) -> Results {
    let mut results = Results::default();
    for (case, rows) in cases.as_object().into_iter().flatten() {
        let mut group = results.group(case);
        if let Some(error) = rows["error"].as_str() {
            group.fail(&anyhow!("{error}"));
            continue;
        }

        for (row, rounds) in rows.as_object().into_iter().flatten() {
            let limit = limits.iter().find(|(of_case, of_row, _)| of_case == case && of_row == row);
            let rounds =
                rounds.as_array().into_iter().flatten().map(|round| round.as_f64().context("no number"));
            group.median(row, rounds.collect(), limit.map(|(.., limit)| Bound::AtMost(*limit)));
        }
    }
    results
}

/// Each case's own figures, or its failure.
pub(super) fn case_results(cases: &Value) -> Results {
    let mut results = Results::default();
    for (name, case) in cases.as_object().into_iter().flatten() {
        let mut group = results.group(name);
        if let Some(error) = case["error"].as_str() {
            group.fail(&anyhow!("{error}"));
            continue;
        }
        for (row, value) in case.as_object().into_iter().flatten().filter(|(row, _)| *row != EACH_ROUND) {
            group.set(row, value.clone());
        }
    }
    results
}

fn throughput_figures(cases: &Value) -> Results {
    let mut results = case_results(cases);
    let figure = |case: &str, name: &str| cases[case][name].as_f64().unwrap_or(f64::NAN);

    for job in BALANCED_JOBS {
        let ratio = figure(job, JOB_S) / figure(job, "HAProxy, s");
        results.group(job).require("over HAProxy", ratio, Bound::AtMost(1.05));
    }
    for (case, base, name, bound) in COMPARISONS {
        results.group(case).require(
            "over its base",
            figure(case, name) / figure(base, name),
            Bound::AtMost(bound),
        );
    }

    let mini_rate = 1000.0 / figure("1,000 lines on 1", JOB_S);
    for (case, minis) in BALANCED_JOBS.into_iter().zip([2.0, 4.0, 8.0, 8.0]) {
        results.group(case).set("of the sum", 1000.0 / figure(case, JOB_S) / (minis * mini_rate));
    }
    let (unequal, sum) =
        ("2,000 lines on Ultra+M4", 2000.0 / figure("2,000 lines on Ultra", JOB_S) + mini_rate);
    results.group(unequal).require("of the sum", 2000.0 / figure(unequal, JOB_S) / sum, Bound::AtLeast(0.95));

    for (case, name, bound) in [
        ("1,000 lines on 8", "busy", Bound::AtLeast(0.95)),
        ("64 requests on 1+3", "refused", Bound::AtMost(0.0)),
        ("second model", "Macs at work", Bound::AtLeast(4.0)),
    ] {
        results.group(case).check(name, figure(case, name), bound);
    }

    add_day_figures(&mut results, figure);
    results
}

fn add_day_figures(results: &mut Results, figure: impl Fn(&str, &str) -> f64) {
    for day in DAYS {
        let mut group = results.group(day);
        for (name, bound) in BESIDE_OVER_IDLE {
            let ratio = figure(day, &format!("beside: {name}")) / figure(day, &format!("idle: {name}"));
            group.require(&format!("{name} over idle"), ratio, bound);
        }

        group.set("job's share", figure(day, "job beside people, tok/s") / figure(day, "job alone, tok/s"));
        group.check("beside: cached", figure(day, "beside: cached"), Bound::AtLeast(0.95));
        group.check("failed lines", figure(day, "failed lines"), Bound::AtMost(0.0));
    }

    let case = "day with long lines";
    results.group(case).check("cached", figure(case, "cached"), Bound::AtLeast(0.95));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ratios_divide_times_and_rates_and_a_failed_case_misses_its_bounds() {
        let results = throughput_figures(&json!({
            "1,000 lines on 1": { JOB_S: 1000.0 },
            "1,000 lines on 4": { JOB_S: 500.0, "HAProxy, s": 250.0 },
            "2,000 lines on Ultra": { JOB_S: 500.0 },
            "2,000 lines on Ultra+M4": { JOB_S: 400.0, "HAProxy, s": 400.0 },
            "day of the 9B": { "idle: decoding, tok/s": 20.0, "beside: decoding, tok/s": 7.0 },
            "second model": { "error": "timed out" },
        }));

        let is_missed = |text: &str| results.missed.iter().any(|missed| missed.starts_with(text));
        assert_eq!(results.figures["1,000 lines on 4"]["of the sum"], 0.5);
        assert_eq!(results.figures["2,000 lines on Ultra+M4"]["of the sum (at least 0.95)"], 1.0);
        assert!(is_missed("1,000 lines on 4: over HAProxy is 2.0") && !is_missed("2,000 lines on Ultra+M4"));
        assert!(is_missed("day of the 9B: decoding, tok/s over idle is 0.35"));
        assert!(is_missed("second model: timed out") && is_missed("second model: Macs at work is NaN"));
    }
}
