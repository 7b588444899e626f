//! Gives the test a network and mounts of its own, where the system allows that.

use std::process::Command;

const MARK: &str = "POMONA_TEST_ISOLATED";

pub(crate) fn is_isolated() -> bool {
    std::env::var_os(MARK).is_some()
}

/// Runs this test again in new namespaces, and fails with it. Returns false if the caller has to run it.
pub(crate) fn has_run_isolated(test: &str) -> bool {
    let probe = || isolated().arg("true").output();
    if is_isolated() || !probe().is_ok_and(|probe| probe.status.success()) {
        return false;
    }
    let mut again = isolated();
    again.arg(std::env::current_exe().unwrap());
    again.args(["--exact", test, "--nocapture"]).env(MARK, "1");
    assert!(again.status().unwrap().success(), "the output above has the failures");
    true
}

fn isolated() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"]);
    command
}
