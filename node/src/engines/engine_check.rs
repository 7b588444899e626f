//! The short self-test that precedes the first start of an engine on a new build.
//!
//! | result | consequence |
//! |---|---|
//! | a fast path differs, or crashes the test twice | it is switched off for this build |
//! | a check without a fallback is far off, or not a number | the engine loads no model that uses that block |
//! | such a check misses narrowly, or throws | the engine starts |
//! | no result in time, or another crash | the engine starts, and the next start of the node tests again |
//! | the program has no `selftest` | the engine starts |
//! | libraries do not load, the first product is wrong, or `pomona-engine` names another build | no engine starts |

mod command;
mod record;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use pomona_common::machine::selftest::{BlockUsers, DISABLE_VARIABLE, EngineSelftest, FastPath};

pub use command::{EngineFault, EngineInfo, Form, info, selftest};
use record::Identity;
pub use record::{Outcome, Record};

/// Failed checks that are kept.
const MAX_FAILURES: usize = 8;

/// The record of this build: `stored` if that is conclusive and has the same identity, else a new one. An engine that
/// gives no result does not erase what is known about the same files.
///
/// # Errors
/// The engine cannot compute at all.
pub(crate) async fn check(program: &Path, stored: Option<Record>) -> Result<Record, EngineFault> {
    let info = match info(program).await {
        Ok(info) => info,
        Err(fault) if fault.is_fatal() => return Err(fault),
        Err(fault) => {
            if let Some(stored) = stored.filter(|stored| stored.is_conclusive() && stored.is_current(program))
            {
                tracing::warn!(%fault, "the engine did not describe itself, keeping its last self-test");
                return Ok(stored);
            }
            return Ok(Record {
                identity: Identity::of(program, &EngineInfo::default()),
                outcome: outcome(Err(fault)),
            });
        }
    };
    let identity = Identity::of(program, &info);
    if let Some(stored) = stored.as_ref().filter(|stored| stored.settles(&identity)) {
        return Ok(stored.clone());
    }
    tracing::info!(backend = info.backend, "testing a new engine build");
    let outcome = run_short(program, Form::Short.timeout(&info)).await;
    if let Outcome::Inconclusive(why) = &outcome
        && let Some(stored) = stored.filter(|stored| stored.has_findings() && stored.is_current(program))
    {
        tracing::warn!(why, "the engine's self-test gave no result, keeping the last one");
        return Ok(stored);
    }
    Ok(Record { identity, outcome })
}

/// Runs the short form. A crash that repeats is blamed on the first fast path without which the test ends.
async fn run_short(program: &Path, timeout: Duration) -> Outcome {
    let mut result = selftest(program, Form::Short, timeout, drop).await;
    if matches!(result, Err(EngineFault::Crashed(_))) {
        result = selftest(program, Form::Short, timeout, drop).await;
    }
    if matches!(result, Err(EngineFault::Crashed(_))) {
        for path in FastPath::ALL {
            let without = command::selftest_without(program, &disable_value(&[path].into()), timeout).await;
            let mut outcome = outcome(without);
            if let Outcome::Tested { switched_off, .. } = &mut outcome {
                switched_off.insert(path);
                return outcome;
            }
        }
    }
    outcome(result)
}

fn outcome(result: Result<EngineSelftest, EngineFault>) -> Outcome {
    match result {
        Ok(result) => {
            let mut failures: Vec<_> = result.failures().collect();
            failures.sort_by_key(|check| (!check.is_wrong(), BlockUsers::of(&check.name) != BlockUsers::All));
            Outcome::Tested {
                switched_off: result.wrong_paths(),
                wrong: failures
                    .iter()
                    .filter(|check| check.is_wrong())
                    .map(|check| check.name.clone())
                    .collect(),
                failures: failures.iter().take(MAX_FAILURES).map(ToString::to_string).collect(),
            }
        }
        Err(EngineFault::Unsupported) => Outcome::Unsupported,
        Err(fault) => Outcome::Inconclusive(fault.to_string()),
    }
}

/// The user's own value of [`DISABLE_VARIABLE`].
fn disabled_by_user() -> String {
    std::env::var(DISABLE_VARIABLE).unwrap_or_default()
}

/// The value of [`DISABLE_VARIABLE`] that switches these paths off, and those of the user.
pub fn disable_value(paths: &BTreeSet<FastPath>) -> String {
    with_paths(&disabled_by_user(), paths)
}

fn with_paths(by_user: &str, paths: &BTreeSet<FastPath>) -> String {
    let names = by_user.split(',').map(str::trim).filter(|name| !name.is_empty());
    let names: BTreeSet<&str> = names.chain(paths.iter().map(|path| path.name())).collect();
    Vec::from_iter(names).join(",")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;
    use std::path::PathBuf;

    use pomona_common::machine::report::EngineBuild;
    use pomona_common::machine::selftest::KernelCheck;
    use pomona_wire::BUILD;

    use super::*;

    /// Self-tests of a start at which each of them crashes.
    const CRASHES: usize = 2 + FastPath::ALL.len();

    fn failed_check(name: &str, wrong_path: Option<FastPath>) -> KernelCheck {
        KernelCheck {
            name: name.into(),
            passed: false,
            error: Some(0.5),
            tolerance: 0.01,
            wrong_path,
            message: None,
        }
    }

    fn result_of(checks: impl IntoIterator<Item = KernelCheck>) -> EngineSelftest {
        EngineSelftest {
            build: EngineBuild::default(),
            device: "GPU".into(),
            mlx_version: "1".into(),
            gpu_limit: None,
            elapsed_ms: 1,
            checks: checks.into_iter().collect(),
        }
    }

    /// An engine program whose commands are the files `info` and `selftest` beside it.
    struct StandIn(tempfile::TempDir);

    impl StandIn {
        fn new() -> Self {
            let this = Self(tempfile::tempdir().unwrap());
            fs::create_dir(this.path("mlx")).unwrap();
            this.write("mlx/libmlx", "library");
            this.install("");
            this.set_backend("metal");
            let result =
                result_of([failed_check("rope/a", Some(FastPath::FusedRope)), failed_check("norm/b", None)]);
            let result = serde_json::to_string(&result).unwrap();
            this.write("selftest", &format!("echo '{result}'"));
            this
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(self.path(name), text).unwrap();
        }

        /// Another process writes the program: a parallel test's child could inherit it open, and block its start.
        fn install(&self, comment: &str) {
            self.write(
                "source",
                &format!("#!/bin/sh\ncd \"${{0%/*}}\"\necho $1 >>calls\n. ./$1\n#{comment}\n"),
            );
            let mut install = std::process::Command::new("install");
            assert!(install.args([self.path("source"), self.path("engine")]).status().unwrap().success());
        }

        fn set_backend(&self, backend: &str) {
            let info = serde_json::json!({ "backend": backend, "mlx_library": self.path("mlx/libmlx"), "pomona": BUILD });
            self.write("info", &format!("echo '{info}'"));
        }

        /// Checks as a starting node does. Also returns the number of self-tests so far.
        async fn start(&self) -> (Result<Outcome, EngineFault>, usize) {
            let record = check(&self.path("engine"), Record::read(self.0.path())).await;
            if let Ok(record) = &record {
                record.write(self.0.path()).unwrap();
            }
            let calls = fs::read_to_string(self.path("calls")).unwrap_or_default();
            (record.map(|record| record.outcome), calls.matches("selftest").count())
        }
    }

    #[tokio::test]
    async fn a_build_is_tested_once_and_again_after_each_change() {
        let engine = StandIn::new();
        let expected = Outcome::Tested {
            switched_off: [FastPath::FusedRope].into(),
            failures: vec!["norm/b: error 5.0e-1, tolerance 1.0e-2".into()],
            wrong: vec!["norm/b".into()],
        };
        let other_system = || {
            let mut record = Record::read(engine.0.path()).unwrap();
            record.identity.system.push_str(" beta");
            record.write(engine.0.path()).unwrap();
        };
        let changes: [&dyn Fn(); 7] = [
            &|| {},
            &|| engine.install("another build"),
            &|| engine.write("mlx/libmlx", "another library"),
            &|| engine.write("mlx/mlx.metallib", "kernels"),
            &|| engine.set_backend("cpu"),
            &other_system,
            &|| engine.write("engine-selftest.json", "{\"ident"),
        ];
        for (before, change) in changes.into_iter().enumerate() {
            change();
            for _ in 0..2 {
                assert_eq!(engine.start().await, (Ok(expected.clone()), before + 1));
            }
        }
        let record = Record::read(engine.0.path()).unwrap();
        assert!(record.is_current(&engine.path("engine")));
        engine.write("mlx/mlx.metallib", "newer kernels");
        assert!(!record.is_current(&engine.path("engine")));
    }

    #[tokio::test]
    async fn crashed_selftest_is_retried_and_missing_command_is_not() {
        let engine = StandIn::new();
        engine.write("selftest", "kill -9 $$");
        for runs in [CRASHES, 2 * CRASHES] {
            let started = engine.start().await;
            assert_matches!(started, (Ok(Outcome::Inconclusive(_)), count) if count == runs);
        }
        engine.write("selftest", "echo 'error: unrecognized subcommand' >&2; exit 2");
        for _ in 0..2 {
            assert_eq!(engine.start().await, (Ok(Outcome::Unsupported), 2 * CRASHES + 1));
        }
        engine.write("info", "echo frames");
        assert_eq!(engine.start().await, (Ok(Outcome::Unsupported), 2 * CRASHES + 1));
    }

    #[tokio::test]
    async fn fast_path_is_disabled_only_after_repeated_crashes() {
        for (crash, expected) in [
            (
                format!("[ \"${DISABLE_VARIABLE}\" = delta-kernel ] || kill -9 $$"),
                vec![FastPath::FusedRope, FastPath::DeltaKernel],
            ),
            ("[ -e crashed ] || { touch crashed; kill -9 $$; }".to_owned(), vec![FastPath::FusedRope]),
        ] {
            let engine = StandIn::new();
            let answer = fs::read_to_string(engine.path("selftest")).unwrap();
            engine.write("selftest", &format!("{crash}\n{answer}"));
            let record = check(&engine.path("engine"), None).await.unwrap();
            assert_eq!(Vec::from_iter(record.switched_off()), expected);
        }
    }

    #[tokio::test]
    async fn crash_keeps_disabled_paths_of_the_same_build_only() {
        let engine = StandIn::new();
        let tested = engine.start().await.0;
        assert_matches!(tested, Ok(Outcome::Tested { .. }));
        engine.write("info", "kill -9 $$");
        assert_eq!(engine.start().await, (tested.clone(), 1));

        engine.set_backend("cpu");
        engine.write("selftest", "kill -9 $$");
        for runs in [1 + CRASHES, 1 + 2 * CRASHES] {
            assert_eq!(engine.start().await, (tested.clone(), runs));
        }

        engine.write("info", "kill -9 $$");
        engine.install("another build");
        assert_matches!(engine.start().await, (Ok(Outcome::Inconclusive(_)), _));
    }

    #[tokio::test]
    async fn gpu_limit_is_read_but_excluded_from_build_identity() {
        let engine = StandIn::new();
        for limit in [1_u64 << 30, 2 << 30] {
            engine.write("info", &format!("echo '{{\"gpu_limit\": {limit}, \"pomona\": \"{BUILD}\"}}'"));
            assert_eq!(info(&engine.path("engine")).await.unwrap().gpu_limit, Some(limit));
            assert_eq!(engine.start().await.1, 1);
        }
    }

    #[tokio::test]
    async fn an_engine_that_cannot_compute_is_refused() {
        let engine = StandIn::new();
        engine.write("info", "echo 'Error: the product is wrong' >&2; exit 1");
        let fault = EngineFault::Failed("the product is wrong".into());
        assert_eq!(engine.start().await, (Err(fault), 0));
    }

    #[tokio::test]
    async fn an_engine_of_another_build_is_refused() {
        let engine = StandIn::new();
        let same_version = format!(r#"{{"pomona": "{}+0"}}"#, env!("CARGO_PKG_VERSION"));
        for info in ["{}", r#"{"protocol": 30}"#, &same_version] {
            engine.write("info", &format!("echo '{info}'"));
            assert_eq!(engine.start().await, (Err(EngineFault::OtherBuild), 0));
        }
    }

    #[tokio::test]
    async fn a_test_that_hangs_ends_at_its_deadline() {
        let engine = StandIn::new();
        engine.write("selftest", "exec sleep 3600");
        let timeout = Duration::from_millis(50);
        let result = selftest(&engine.path("engine"), Form::Full, timeout, drop).await;
        assert_eq!(result, Err(EngineFault::Timeout(timeout)));
    }

    #[tokio::test]
    async fn progress_arrives_while_the_test_runs() {
        let engine = StandIn::new();
        let (seen, result) = (engine.path("seen"), fs::read_to_string(engine.path("selftest")).unwrap());
        let progress = r#"{"checked":{"name":"norm/a","passed":true,"error":0.0,"tolerance":1.0}}"#;
        let wait = format!("until [ -e '{}' ]; do sleep 0.05; done", seen.display());
        engine.write("selftest", &format!("echo '{progress}'\n{wait}\n{result}"));
        let program = engine.path("engine");
        let on_progress = |_| fs::write(&seen, "").unwrap();
        let result = selftest(&program, Form::Full, Duration::from_mins(1), on_progress).await;
        assert_eq!(result.unwrap().checks.len(), 2);
    }

    #[test]
    fn the_worst_check_names_the_problem() {
        use pomona_common::protocol::selftest_problem::SelftestEffect::*;

        let problem = |failed: &[(&str, f64)], is_ignored| {
            let problem = outcome(Ok(result_of(
                failed
                    .iter()
                    .map(|(name, error)| KernelCheck { error: Some(*error), ..failed_check(name, None) }),
            )))
            .problem(is_ignored);
            problem.map(|problem| (problem.effect, problem.found.split(':').next().unwrap().to_owned()))
        };
        let (near, experts, rope) = (("norm/a", 0.1), ("experts/b", 0.3), ("rope/c", 0.3));
        let late = [[experts; MAX_FAILURES].as_slice(), &[rope]].concat();

        assert_eq!(problem(&[], false), None);
        assert_eq!(problem(&[near], true), Some((Unclear, "norm/a".into())));
        assert_eq!(problem(&[near, experts], false), Some((BarsSomeModels, "experts/b".into())));
        assert_eq!(problem(&late, false), Some((BarsAllModels, "rope/c".into())));
        assert_eq!(problem(&late, true), Some((Ignored, "rope/c".into())));
        assert_eq!(Outcome::Inconclusive("crashed".into()).problem(false).unwrap().effect, Unclear);
    }

    #[test]
    fn user_disabled_paths_stay_disabled() {
        let paths = [FastPath::FusedRope].into();
        assert_eq!(with_paths("", &paths), "fused-rope");
        assert_eq!(with_paths("fused-rope, delta-kernel", &paths), "delta-kernel,fused-rope");
    }
}
