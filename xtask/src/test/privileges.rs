//! Leaves out the tests that need root where this user lacks it. A test declares its need in its reason for `#[ignore]`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use super::nextest::{Built, ListedTest, filterset_of};
use super::selection::REAL_PROCESSES;
use crate::commands::{is_root, output};
use crate::report::{Report, in_ci};

/// A facility of Linux that only root may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Privilege {
    Namespaces,
    Fuse,
    Cgroups,
}

impl Privilege {
    /// Probes this machine. CI as root must lack none.
    pub(super) fn lacking() -> anyhow::Result<Vec<Self>> {
        let all = [Self::Namespaces, Self::Fuse, Self::Cgroups];
        let lacking: Vec<Self> = all.into_iter().filter(|privilege| !privilege.is_available()).collect();

        if let Some(first) = lacking.first().filter(|_| in_ci()) {
            ensure!(!is_root()?, "CI as root cannot skip the tests that need {}", first.requirement());
        }
        Ok(lacking)
    }

    fn is_available(self) -> bool {
        match self {
            Self::Namespaces => can_make_namespaces(),
            // FUSE only imitates a Mac's disk.
            Self::Fuse if cfg!(target_os = "macos") => true,
            Self::Fuse => can_make_namespaces() && fs::File::options().write(true).open("/dev/fuse").is_ok(),
            Self::Cgroups => can_limit_memory(),
        }
    }

    fn is_named_in(self, reason: &str) -> bool {
        match self {
            Self::Namespaces => reason.contains("namespace") || reason.contains("mount"),
            Self::Fuse => reason.contains("FUSE"),
            Self::Cgroups => reason.contains("cgroup"),
        }
    }

    fn requirement(self) -> &'static str {
        match self {
            Self::Namespaces => "root on Linux for namespaces and mounts, and iproute2",
            Self::Fuse => "root on Linux, /dev/fuse and libfuse",
            Self::Cgroups => "root on Linux for memory cgroups",
        }
    }
}

/// Names each test of a filterset that needs a lacking privilege, and returns the filterset of those tests.
pub(super) fn leave_out(
    built: &Built,
    filterset: &str,
    lacking: &[Privilege],
    report: &mut Report,
) -> anyhow::Result<String> {
    let mut left_out = Vec::new();
    if lacking.is_empty() {
        return Ok(filterset_of(&left_out));
    }

    for test in built.ignored_tests(&format!("({REAL_PROCESSES}) and ({filterset})"))? {
        let reason = reason_of(&test)?;
        if let Some(privilege) = lacking.iter().find(|privilege| privilege.is_named_in(&reason)) {
            report.skip(&test.name, &format!("it needs {}", privilege.requirement()));
            left_out.push(test);
        }
    }
    Ok(filterset_of(&left_out))
}

/// Asks the program of an ignored test to run it, at which it only prints the reason. nextest lists none.
fn reason_of(test: &ListedTest) -> anyhow::Result<String> {
    let mut program = Command::new(&test.program);
    let printed = output(&test.name, program.args(["--color", "never", "--exact", &test.name]))?;

    let opening = format!("test {} ... ignored, ", test.name);
    let reason = printed.lines().find_map(|line| line.strip_prefix(&opening));
    Ok(reason.with_context(|| format!("the test {} is ignored without a reason", test.name))?.to_owned())
}

fn can_make_namespaces() -> bool {
    let probe = Command::new("unshare")
        .args(["--net", "--mount", "ip", "link", "add", "br0", "type", "bridge"])
        .output();
    probe.is_ok_and(|probe| probe.status.success())
}

fn can_limit_memory() -> bool {
    let has_limit = |(root, limit): (&str, &str)| {
        let group = Path::new(root).join(format!("pomona-probe-{}", std::process::id()));
        let has_limit = fs::create_dir(&group).is_ok() && group.join(limit).exists();
        let _ = fs::remove_dir(group);
        has_limit
    };
    let versions = [("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")];
    versions.into_iter().any(has_limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads this very program, so that a change of libtest's output is noticed as root too.
    #[test]
    fn the_reason_of_an_ignored_test_is_read_from_its_program() -> anyhow::Result<()> {
        let name = "test::scenarios::recorded_days_of_agents_keep_their_caches";
        let listed =
            ListedTest { binary_id: String::new(), program: std::env::current_exe()?, name: name.into() };

        assert_eq!(reason_of(&listed)?, "needs the built programs");
        Ok(())
    }

    #[test]
    fn only_reasons_that_name_a_privilege_need_it() {
        for (reason, needed) in [
            ("needs sshd and network namespaces", [true, false, false]),
            ("needs to mount a tmpfs", [true, false, false]),
            ("needs network namespaces and FUSE", [true, true, false]),
            ("needs a memory cgroup", [false, false, true]),
            ("needs sshd", [false, false, false]),
        ] {
            let all = [Privilege::Namespaces, Privilege::Fuse, Privilege::Cgroups];
            assert_eq!(all.map(|privilege| privilege.is_named_in(reason)), needed, "{reason}");
        }
    }
}
