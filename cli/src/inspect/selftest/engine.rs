//! The engine's own checks: one product, then each block against its reference.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use pomona_cluster_config::EngineKind;
use pomona_common::machine::selftest::{DISABLE_VARIABLE, EngineSelftest, FastPath, SelftestProgress};
use pomona_node::NodeError;
use pomona_node::engine_check::{self, EngineFault, Form, disable_value};
use serde_json::json;

use super::report::{Finding, Step, Verdict};

pub(super) const NO_ENGINE: &str = "it needs a working engine";
/// Failed checks that the table shows.
const SHOWN_FAILURES: usize = 5;

/// The steps `engine` and `kernels`, and the program if it computes.
pub(super) async fn steps(program: Option<PathBuf>, kind: &EngineKind) -> ([Step; 2], Option<PathBuf>) {
    let mut info = None;
    let started = Step::run("engine", async {
        let Some(program) = &program else {
            return Ok(match kind {
                EngineKind::Mlx => Finding::failed(NodeError::NoEngine.to_string()),
                _ => Finding::skipped("this machine has none, and is configured without"),
            });
        };
        let info = info.insert(engine_check::info(program).await?);
        let found = format!("{}, {}", info.backend, info.precision);
        Ok(Finding::passed(found).with(serde_json::to_value(info)?))
    })
    .await;
    let Some((program, info)) = program.zip(info) else {
        return ([started, Step::of("kernels", Finding::skipped(NO_ENGINE))], None);
    };
    let timeout = Form::Full.timeout(&info);
    let partial = RefCell::new(Partial::default());
    let work = async {
        let note = |progress| partial.borrow_mut().note(progress);
        let finding = match engine_check::selftest(&program, Form::Full, timeout, note).await {
            Ok(result) => Ok(judge(&result)),
            Err(fault @ EngineFault::Timeout(_)) => {
                partial.borrow().judge(timeout, info.compiles_slowly()).ok_or(fault)
            }
            Err(fault) => Err(fault),
        };
        finding.map_err(anyhow::Error::from)
    };
    let progress = || partial.borrow().progress();
    // The engine's own timeout comes first, since it has the better message.
    let kernels = Step::within("kernels", timeout + Duration::from_secs(1), progress, work).await;
    ([started, kernels], Some(program))
}

/// The checks of a test that has not ended.
#[derive(Debug, Default)]
struct Partial {
    result: Option<EngineSelftest>,
    planned: Vec<String>,
}

impl Partial {
    fn note(&mut self, progress: SelftestProgress) {
        match progress {
            SelftestProgress::Began { result, planned } => {
                self.result = Some(*result);
                self.planned = planned;
            }
            SelftestProgress::Checked(check) => {
                if let Some(result) = &mut self.result {
                    result.checks.push(check);
                }
            }
        }
    }

    /// The running check, and those after it.
    fn unchecked(&self) -> &[String] {
        let done = self.result.as_ref().map_or(0, |result| result.checks.len());
        self.planned.get(done..).unwrap_or_default()
    }

    fn progress(&self) -> String {
        let (unchecked, all) = (self.unchecked(), self.planned.len());
        match unchecked.first() {
            Some(name) => format!("{} of {all} checks are done, now {name}", all - unchecked.len()),
            None => "still running".to_owned(),
        }
    }

    /// Judges a test that was ended at its `timeout`; `None` unless that was between its first and its last result.
    /// It never passes, and fails unless compiling explains the time.
    fn judge(&self, timeout: Duration, compiles_slowly: bool) -> Option<Finding> {
        let result = self.result.as_ref().filter(|result| !result.checks.is_empty())?;
        let unchecked = self.unchecked();
        let running = unchecked.first()?;
        let mut blocks = BTreeMap::<&str, usize>::new();
        for name in unchecked {
            *blocks.entry(block_of(name)).or_default() += 1;
        }
        let counts: Vec<_> = blocks.iter().map(|(block, count)| format!("{block} ({count})")).collect();
        let advice = if compiles_slowly {
            "MLX compiles kernels at their first use and keeps them, so the next run gets further"
        } else {
            "end other programs that use the GPU, and try again"
        };
        let mut finding = judge(result);
        if finding.verdict == Verdict::Passed {
            finding.verdict = if compiles_slowly { Verdict::Skipped } else { Verdict::Failed };
        }
        finding.found = format!(
            "{}\n{} more were not checked within {timeout:?}: {}\nit ended in {running}\n→ {advice}",
            finding.found,
            unchecked.len(),
            counts.join(", ")
        );
        finding.details["unchecked"] = json!(blocks);
        Some(finding)
    }
}

fn block_of(check: &str) -> &str {
    check.split('/').next().unwrap_or_default()
}

fn judge(result: &EngineSelftest) -> Finding {
    let failed: Vec<_> = result.checks.iter().filter(|check| !check.passed).collect();
    let (count, device, mlx) = (result.checks.len(), &result.device, &result.mlx_version);
    let finding = if failed.is_empty() && count > 0 {
        Finding::passed(format!("{count} checks agree with their references on {device}, MLX {mlx}"))
    } else {
        let mut lines = vec![format!("{} of {count} checks differ on {device}, MLX {mlx}", failed.len())];
        lines.extend(failed.iter().take(SHOWN_FAILURES).map(ToString::to_string));
        lines.extend(advice(&result.wrong_paths(), result.failures().count()));
        Finding::failed(lines.join("\n"))
    };
    finding.with(details(result))
}

fn advice(wrong_paths: &BTreeSet<FastPath>, failures: usize) -> Vec<String> {
    let mut lines = Vec::new();
    if !wrong_paths.is_empty() {
        let value = disable_value(wrong_paths);
        lines.push(format!("→ {DISABLE_VARIABLE}={value} switches the wrong fast paths off"));
    }
    if failures > 0 {
        lines.push(format!(
            "→ {failures} have no fallback, so answers may be wrong: report it, with the file from `pomona selftest --report pomona-report.json`"
        ));
    }
    lines
}

/// Failed checks in full, and passed ones by block: all of them would not fit into a bug report.
fn details(result: &EngineSelftest) -> serde_json::Value {
    let mut blocks = BTreeMap::<&str, (u32, f64)>::new();
    for check in result.checks.iter().filter(|check| check.passed) {
        let (count, worst) = blocks.entry(block_of(&check.name)).or_default();
        *count += 1;
        if let Some(error) = check.error.filter(|_| check.tolerance > 0.0) {
            *worst = worst.max(error / check.tolerance);
        }
    }
    let passed = blocks.into_iter().map(|(block, (count, worst))| {
        json!({ "block": block, "checks": count, "largest_share_of_tolerance": worst })
    });
    json!({
        "build": result.build,
        "device": result.device,
        "mlx_version": result.mlx_version,
        "gpu_limit": result.gpu_limit,
        "wrong_paths": result.wrong_paths(),
        "failed": result.checks.iter().filter(|check| !check.passed).collect::<Vec<_>>(),
        "passed": passed.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::EngineBuild;
    use pomona_common::machine::selftest::KernelCheck;

    use super::*;

    fn result(checks: &[(f64, Option<FastPath>)]) -> EngineSelftest {
        let check = |&(error, wrong_path): &(f64, Option<FastPath>)| KernelCheck {
            name: "rope/case".into(),
            passed: error <= 1.0,
            error: Some(error),
            tolerance: 1.0,
            wrong_path,
            message: None,
        };
        EngineSelftest {
            build: EngineBuild::default(),
            device: "cpu".into(),
            mlx_version: "1".into(),
            gpu_limit: None,
            elapsed_ms: 1,
            checks: checks.iter().map(check).collect(),
        }
    }

    fn judged(checks: &[(f64, Option<FastPath>)]) -> Finding {
        judge(&result(checks))
    }

    /// A test of three checks, of which the first have ended with these errors.
    fn partial(errors: &[f64]) -> Partial {
        let mut partial = Partial::default();
        partial.note(SelftestProgress::Began {
            result: Box::new(result(&[])),
            planned: Vec::from(["rope/case", "product/4 bits", "product/8 bits"].map(str::to_owned)),
        });
        for error in errors {
            let check = result(&[(*error, None)]).checks.remove(0);
            partial.note(SelftestProgress::Checked(check));
        }
        partial
    }

    #[test]
    fn a_test_that_runs_out_of_time_never_passes_and_names_what_it_left_out() {
        let timeout = Duration::from_mins(3);
        let slow = partial(&[0.5]);
        assert_eq!(slow.progress(), "1 of 3 checks are done, now product/4 bits");
        let finding = slow.judge(timeout, true).unwrap();
        assert_eq!(finding.verdict, Verdict::Skipped);
        assert!(finding.found.contains("2 more were not checked within 180s: product (2)"), "{finding:?}");
        assert_eq!(finding.details["unchecked"], json!({ "product": 2 }));

        assert_eq!(slow.judge(timeout, false).unwrap().verdict, Verdict::Failed);
        assert_eq!(partial(&[2.0]).judge(timeout, true).unwrap().verdict, Verdict::Failed);
        assert_eq!(partial(&[]).judge(timeout, true), None);
    }

    #[test]
    fn every_difference_fails_with_its_own_advice() {
        let passed = judged(&[(0.5, None), (0.25, None)]);
        assert_eq!(passed.verdict, Verdict::Passed);
        let block = json!({ "block": "rope", "checks": 2, "largest_share_of_tolerance": 0.5 });
        assert_eq!(passed.details["passed"], json!([block]));
        for path in [Some(FastPath::FusedRope), None] {
            let Finding { verdict, found, .. } = judged(&[(0.5, None), (2.0, path)]);
            assert_eq!(verdict, Verdict::Failed);
            assert_eq!(found.contains("fused-rope"), path.is_some(), "{found}");
            assert_eq!(found.contains("no fallback"), path.is_none(), "{found}");
        }
        assert_eq!(judged(&[]).verdict, Verdict::Failed);
    }
}
