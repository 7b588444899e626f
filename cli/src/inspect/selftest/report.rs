//! Results of the self-test, as a table and as JSON.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::terminal::tables;

/// Time after which a step counts as hung. Healthy ones take seconds.
const STEP_TIMEOUT: Duration = Duration::from_mins(2);
/// Time between lines on a step that is still running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Passed,
    Failed,
    Skipped,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) verdict: Verdict,
    /// What was found, or why the step was skipped.
    pub(super) found: String,
    /// Raw values, in JSON only.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub(super) details: Value,
}

impl Finding {
    pub(super) fn passed(found: impl Into<String>) -> Self {
        Self::new(Verdict::Passed, found.into())
    }

    pub(super) fn failed(found: impl Into<String>) -> Self {
        Self::new(Verdict::Failed, found.into())
    }

    pub(super) fn skipped(why: impl Into<String>) -> Self {
        Self::new(Verdict::Skipped, why.into())
    }

    fn new(verdict: Verdict, found: String) -> Self {
        Self { verdict, found, details: Value::Null }
    }

    pub(super) fn with(self, details: Value) -> Self {
        Self { details, ..self }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Step {
    name: String,
    elapsed_ms: u64,
    #[serde(flatten)]
    pub(super) finding: Finding,
}

impl Step {
    /// A step that did not run.
    pub(super) fn of(name: &str, finding: Finding) -> Self {
        Self { name: name.to_owned(), elapsed_ms: 0, finding }
    }

    /// Runs a step; an error or a timeout fails it.
    pub(super) async fn run(name: &str, work: impl Future<Output = anyhow::Result<Finding>>) -> Self {
        Self::within(name, STEP_TIMEOUT, || "still running".to_owned(), work).await
    }

    /// `progress` describes the work while it takes long.
    pub(super) async fn within(
        name: &str,
        timeout: Duration,
        progress: impl Fn() -> String,
        work: impl Future<Output = anyhow::Result<Finding>>,
    ) -> Self {
        let began = Instant::now();
        let mut work = Box::pin(tokio::time::timeout(timeout, work));
        let outcome = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
                Ok(outcome) => break outcome,
                Err(_) => {
                    let seconds = began.elapsed().as_secs();
                    tables::inform(&format!("{name}, after {seconds} s: {}", progress()));
                }
            }
        };
        let finding = match outcome {
            Ok(Ok(finding)) => finding,
            Ok(Err(error)) => Finding::failed(format!("{error:#}")),
            Err(_) => Finding::failed(format!("no result within {timeout:?}")),
        };
        Self { elapsed_ms: began.elapsed().as_millis() as u64, ..Self::of(name, finding) }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.finding.verdict == Verdict::Failed
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    version: String,
    passed: bool,
    elapsed_ms: u64,
    steps: Vec<Step>,
}

impl Report {
    pub(super) fn new(steps: Vec<Step>, elapsed: Duration) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            passed: !steps.iter().any(Step::has_failed),
            elapsed_ms: elapsed.as_millis() as u64,
            steps,
        }
    }

    /// Writes the home folder as `~`, which keeps the user's name out of a bug report.
    pub(super) fn without_home(self, home: &str) -> serde_json::Result<Self> {
        let home = home.trim_end_matches('/');
        if !home.starts_with('/') {
            return Ok(self);
        }
        let escaped = serde_json::to_string(&format!("{home}/"))?;
        let escaped = &escaped[1..escaped.len() - 1];
        serde_json::from_str(&serde_json::to_string(&self)?.replace(escaped, "~/"))
    }

    /// Names of the failed steps.
    pub(super) fn failed(&self) -> Vec<&str> {
        let failed = self.steps.iter().filter(|step| step.has_failed());
        failed.map(|step| step.name.as_str()).collect()
    }

    pub(super) fn rows(&self) -> Vec<Vec<String>> {
        let row = |step: &Step| {
            let verdict = match step.finding.verdict {
                Verdict::Passed => "ok",
                Verdict::Failed => "FAILED",
                Verdict::Skipped => "skipped",
            };
            vec![verdict.to_owned(), step.name.clone(), step.finding.found.clone()]
        };
        self.steps.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn errors_and_timeouts_fail_the_report_and_skips_do_not() {
        let skipped = Step::of("skips", Finding::skipped("no network"));
        assert!(Report::new(vec![skipped.clone()], Duration::ZERO).passed);
        let hangs =
            Step::within("hangs", Duration::from_millis(1), String::new, std::future::pending()).await;
        let errs = Step::run("errs", async { Err(anyhow::anyhow!("broken")) }).await;
        let report = Report::new(vec![skipped, hangs, errs], Duration::ZERO);
        assert!(!report.passed);
        assert_eq!(report.failed(), ["hangs", "errs"]);
        assert_eq!(report.rows()[2], ["FAILED", "errs", "broken"]);
    }

    #[test]
    fn the_home_folder_is_hidden() {
        let finding = |home: &str| {
            let details = json!({ "log": [format!("cannot use {home}/a"), "/Users/adam/b"] });
            Finding::failed(format!("{home}/bin/pomona")).with(details)
        };
        let report = |home| Report::new(vec![Step::of("system", finding(home))], Duration::ZERO);
        let hidden = report("/Users/ada").without_home("/Users/ada/").unwrap();
        assert_eq!(hidden.steps, report("~").steps);
        assert_eq!(report("/x").without_home("/").unwrap().steps, report("/x").steps);
    }
}
