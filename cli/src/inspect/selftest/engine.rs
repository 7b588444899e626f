//! The engine's own checks: one product, then each block against its reference.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use pomona_cluster_config::EngineKind;
use pomona_common::machine::selftest::{DISABLE_VARIABLE, EngineSelftest, FastPath};
use pomona_node::NodeError;
use pomona_node::engine_check::{self, Form, disable_value};
use serde_json::json;

use super::report::{Finding, Step};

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
    // The engine's own timeout comes first, since it has the better message.
    let kernels = Step::within("kernels", timeout + Duration::from_secs(1), async {
        Ok(judge(
            &engine_check::selftest(&program, Form::Full, timeout).await?,
        ))
    })
    .await;
    ([started, kernels], Some(program))
}

fn judge(result: &EngineSelftest) -> Finding {
    let failed = Vec::from_iter(result.checks.iter().filter(|check| !check.passed));
    let (count, device, mlx) = (result.checks.len(), &result.device, &result.mlx_version);
    let finding = if failed.is_empty() && count > 0 {
        Finding::passed(format!(
            "{count} checks agree with their references on {device}, MLX {mlx}"
        ))
    } else {
        let mut lines = vec![format!(
            "{} of {count} checks differ on {device}, MLX {mlx}",
            failed.len()
        )];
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
        lines.push(format!(
            "→ {DISABLE_VARIABLE}={value} switches the wrong fast paths off"
        ));
    }
    if failures > 0 {
        lines.push(format!(
            "→ {failures} have no fallback, so answers may be wrong: report it, with the output of `pomona selftest --json`"
        ));
    }
    lines
}

/// Failed checks in full, and passed ones by block: all of them would not fit into a bug report.
fn details(result: &EngineSelftest) -> serde_json::Value {
    let mut blocks = std::collections::BTreeMap::<&str, (u32, f64)>::new();
    for check in result.checks.iter().filter(|check| check.passed) {
        let block = check.name.split('/').next().unwrap_or_default();
        let (count, worst) = blocks.entry(block).or_default();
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
        "failed": Vec::from_iter(result.checks.iter().filter(|check| !check.passed)),
        "passed": Vec::from_iter(passed),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::EngineBuild;
    use pomona_common::machine::selftest::KernelCheck;

    use super::*;
    use crate::inspect::selftest::report::Verdict;

    fn judged(checks: &[(f64, Option<FastPath>)]) -> Finding {
        let check = |&(error, wrong_path): &(f64, Option<FastPath>)| KernelCheck {
            name: "rope/case".into(),
            passed: error <= 1.0,
            error: Some(error),
            tolerance: 1.0,
            wrong_path,
            message: None,
        };
        judge(&EngineSelftest {
            build: EngineBuild::default(),
            device: "cpu".into(),
            mlx_version: "1".into(),
            gpu_limit: None,
            elapsed_ms: 1,
            checks: checks.iter().map(check).collect(),
        })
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
