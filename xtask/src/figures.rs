//! `docs/benchmarks.md`, written from the kept results in `docs/benchmarks/`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::commands::output;

/// The sections of the page, in order.
const BENCHMARKS: [&str; 12] = [
    "gpu",
    "agent",
    "engine",
    "families",
    "prompts",
    "structured",
    "gateway",
    "telemetry",
    "planner",
    "weights",
    "idle",
    "viewer",
];
const INTRODUCTION: &str = "# Benchmarks

Every figure comes from the command of its section. `cargo xtask bench page` writes this page from the results in
`docs/benchmarks/`, which have the raw samples.

- A figure of three or more successful rounds is their median, with their range in brackets. With fewer, the samples are listed, and there is no ratio.
- A row of one round is a single run. Percentiles are over the requests or events of all rounds.
- A failed round fails the benchmark, also when it is the peer's. Its error is listed below the table.
";

/// Keeps a result with its raw samples, and writes the page anew.
pub(crate) fn keep(name: &str, notes: &[&str], figures: &Value, raw: &Value) -> anyhow::Result<()> {
    let folder = crate::root().join("docs/benchmarks");
    fs::create_dir_all(&folder)?;
    write(&folder.join(format!("{name}.json")), name, notes, figures, raw)?;
    write_page()
}

/// Writes the page from what is kept.
pub(crate) fn write_page() -> anyhow::Result<()> {
    Ok(fs::write(crate::root().join("docs/benchmarks.md"), page()?)?)
}

/// Writes a result with what it was measured on.
pub(crate) fn write(
    path: &Path,
    name: &str,
    notes: &[&str],
    figures: &Value,
    raw: &Value,
) -> anyhow::Result<()> {
    let result = json!({
        "command": format!("cargo xtask bench {name}"),
        "date": output("date", Command::new("date").args(["-u", "+%Y-%m-%d"]))?.trim(),
        "machine": machine(),
        "commit": commit(),
        "versions": { "pomona": env!("CARGO_PKG_VERSION"), "mlx": "0.32.2", "mlx-lm": "0.32.2", "openblas": openblas() },
        "notes": notes,
        "figures": figures,
        "raw": raw,
    });
    Ok(fs::write(path, format!("{result:#}\n"))?)
}

/// The checkout's commit, or the one that a packed folder was made from.
pub(crate) fn commit() -> Option<String> {
    if let Ok(packed) = fs::read_to_string(std::env::current_exe().ok()?.with_file_name("commit")) {
        return Some(packed.trim().to_owned());
    }
    let mut git = Command::new("git");
    git.current_dir(crate::root())
        .args(["rev-parse", "--short", "HEAD"]);
    Some(output("git", &mut git).ok()?.trim().to_owned())
}

fn machine() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let processor = format!("{} cores, {}", cores, model.unwrap_or("unknown processor").trim());
    match gpu() {
        Some(gpu) => format!("{gpu}, {processor}"),
        None => processor,
    }
}

/// The name of an NVIDIA GPU.
pub(crate) fn gpu() -> Option<String> {
    let mut ask = Command::new("nvidia-smi");
    let answer = ask
        .args(["--query-gpu=name", "--format=csv,noheader"])
        .output()
        .ok()?;
    let names = String::from_utf8_lossy(&answer.stdout).into_owned();
    let name = names.lines().next().filter(|_| answer.status.success())?;
    Some(name.trim().to_owned())
}

fn openblas() -> String {
    let packages = Command::new("dpkg-query")
        .args(["-W", "-f", "${Version}", "libopenblas0-pthread"])
        .output();
    packages
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default()
}

/// One section a kept result, one row a figure.
fn page() -> anyhow::Result<String> {
    let mut page = String::from(INTRODUCTION);
    for name in BENCHMARKS {
        let path = crate::root().join(format!("docs/benchmarks/{name}.json"));
        let Ok(text) = fs::read(&path) else {
            continue;
        };
        let result: Value =
            serde_json::from_slice(&text).with_context(|| format!("{} is damaged", path.display()))?;
        page.push_str(&section(&result));
    }
    // Results of cluster scenarios are prose, in a file of their own.
    let scenarios = crate::root().join("docs/benchmarks/cluster.md");
    page.push('\n');
    page.push_str(&fs::read_to_string(&scenarios).with_context(|| format!("{}", scenarios.display()))?);
    Ok(page)
}

fn section(result: &Value) -> String {
    let versions: Vec<String> = entries(&result["versions"])
        .map(|(name, version)| format!("{name} {}", number(version)))
        .collect();
    let mut section = format!(
        "\n## `{}`\n\n{}, commit {}; {}; {}\n\n",
        number(&result["command"]),
        number(&result["date"]),
        result["commit"].as_str().unwrap_or("unknown"),
        number(&result["machine"]),
        versions.join(", ")
    );
    if result["versions"]["pomona"] != env!("CARGO_PKG_VERSION") {
        section.push_str("**Measured on an earlier version, and not repeated since.**\n\n");
    }
    for note in items(&result["notes"]) {
        section.push_str(&format!("{}\n\n", number(note)));
    }
    section.push_str(&table(&result["figures"]));
    let failures = failures(&result["figures"]);
    if !failures.is_empty() {
        section.push_str(&format!("\nFailures:\n\n- {}\n", failures.join("\n- ")));
    }
    section
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Tells a cell of `bench::rounds` from a group of figures.
fn is_cell(value: &Value) -> bool {
    ["value", "rounds", "failures"]
        .iter()
        .all(|field| value.get(*field).is_some())
}

/// Group, name and value of every figure.
fn rows(figures: &Value) -> Vec<(&str, &str, &Value)> {
    let mut rows = Vec::new();
    for (group, value) in entries(figures) {
        if value.is_object() && !is_cell(value) {
            rows.extend(entries(value).map(|(figure, value)| (group.as_str(), figure.as_str(), value)));
        } else {
            rows.push(("", group.as_str(), value));
        }
    }
    rows
}

pub(crate) fn table(figures: &Value) -> String {
    let mut table = String::from("| | figure | value | rounds | failures |\n|---|---|---|---|---|\n");
    for (group, figure, value) in rows(figures) {
        let columns = match value.as_str() {
            Some(text) if text.starts_with("not run") => format!("{text} | 0 | 0"),
            _ if is_cell(value) => format!("{} | {} | {}", cell(value), value["rounds"], value["failures"]),
            _ => format!("{} | 1 | 0", number(value)),
        };
        table.push_str(&format!("| {group} | {figure} | {columns} |\n"));
    }
    table
}

fn cell(cell: &Value) -> String {
    let mut samples: Vec<f64> = items(&cell["samples"]).filter_map(Value::as_f64).collect();
    samples.sort_by(f64::total_cmp);
    let samples: Vec<String> = samples.into_iter().map(|sample| number(&sample.into())).collect();
    match (&cell["value"], samples.as_slice()) {
        (Value::Null, []) => "–".into(),
        (Value::Null, samples) => samples.join(" and "),
        (value, [lowest, .., highest]) => format!("{} ({lowest} to {highest})", number(value)),
        (value, _) => number(value),
    }
}

/// One line for each error of each row.
fn failures(figures: &Value) -> Vec<String> {
    let mut failures = Vec::new();
    for (group, figure, value) in rows(figures) {
        for error in items(&value["errors"]) {
            let error = number(error).replace(['\n', '`'], " ");
            failures.push(format!("{group} {figure}: `{error}`").trim_start().to_owned());
        }
    }
    failures
}

/// Fails if a round of any figure failed.
pub(crate) fn verdict(figures: &Value) -> anyhow::Result<()> {
    let failures = failures(figures);
    ensure!(failures.is_empty(), "failed rounds:\n{}", failures.join("\n"));
    Ok(())
}

fn number(value: &Value) -> String {
    match value {
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() && float.abs() >= 100.0 => format!("{float:.0}"),
            Some(float) if number.is_f64() => format!("{float:.3}"),
            _ => number.to_string(),
        },
        Value::Array(items) => items.iter().map(number).collect::<Vec<_>>().join(" to "),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(errors: &[&str]) -> Value {
        json!({
            "cores": 2,
            "median": { "value": 2.0, "rounds": 3, "failures": 0, "samples": [3.0, 1.0, 2.0] },
            "8b": { "tok/s": { "value": null, "rounds": 3, "failures": errors.len(), "samples": [1.0, 2.0], "errors": errors } },
        })
    }

    #[test]
    fn every_row_shows_rounds_and_failures() {
        let table = table(&figures(&["status 500"]));
        let rows: Vec<&str> = table.lines().skip(2).collect();
        let expected = [
            "|  | cores | 2 | 1 | 0 |",
            "|  | median | 2.000 (1.000 to 3.000) | 3 | 0 |",
            "| 8b | tok/s | 1.000 and 2.000 | 3 | 1 |",
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn a_failed_round_fails_the_benchmark_and_is_published() {
        assert!(verdict(&figures(&[])).is_ok());
        let failed = figures(&["status 500"]);
        assert!(verdict(&failed).is_err());
        assert!(section(&json!({ "figures": failed })).ends_with("- 8b tok/s: `status 500`\n"));
    }

    #[test]
    fn the_page_matches_the_stored_results() {
        let written = fs::read_to_string(crate::root().join("docs/benchmarks.md")).unwrap();
        assert!(written == page().unwrap(), "run `cargo xtask bench page`");
    }
}
