//! What ran and how long it took, and what was skipped and why.

use std::time::Instant;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

const SLOWEST_TESTS: usize = 20;

#[derive(Default)]
pub(crate) struct Report {
    ran: Vec<StepTime>,
    tests: Vec<TestTime>,
    skipped: Vec<(String, String)>,
}

struct StepTime {
    name: String,
    seconds: f64,
    core_seconds: f64,
}

pub(crate) struct TestTime {
    pub(crate) name: String,
    pub(crate) seconds: f64,
}

impl Report {
    /// Runs a step and notes how long it took; a failure ends the command.
    pub(crate) fn step<T>(
        &mut self,
        name: &str,
        step: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        println!("\n── {name}");
        let (began, core_seconds_before) = (Instant::now(), core_seconds());
        let result = step();

        self.ran.push(StepTime {
            name: format!("{name}{}", if result.is_ok() { "" } else { ": FAILED" }),
            seconds: began.elapsed().as_secs_f64(),
            core_seconds: core_seconds() - core_seconds_before,
        });
        result.map_err(|error| error.context(format!("step `{name}` failed")))
    }

    pub(crate) fn add_tests(&mut self, tests: impl IntoIterator<Item = TestTime>) {
        self.tests.extend(tests);
        self.tests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        self.tests.truncate(SLOWEST_TESTS);
    }

    /// Notes that something was not done because this machine cannot.
    pub(crate) fn skip(&mut self, name: &str, why: &str) {
        println!("\n── SKIPPED {name}: {why}");
        self.skipped.push((name.to_owned(), why.to_owned()));
    }

    /// The tool, if it is there. A missing one skips `name`, and is an error in CI.
    pub(crate) fn require<T>(&mut self, name: &str, tool: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
        match tool {
            Ok(tool) => Ok(Some(tool)),
            Err(why) if in_ci() => Err(why.context(format!("CI cannot skip {name}"))),
            Err(why) => {
                self.skip(name, &format!("{why:#}"));
                Ok(None)
            }
        }
    }

    pub(crate) fn append(&mut self, other: Report) {
        self.ran.extend(other.ran);
        self.add_tests(other.tests);
        self.skipped.extend(other.skipped);
    }

    /// Prints no summary: what ran has said so itself.
    pub(crate) fn forget(&mut self) {
        self.ran.clear();
    }

    pub(crate) fn print(&self) {
        if self.ran.is_empty() && self.skipped.is_empty() {
            return;
        }

        if !self.tests.is_empty() {
            println!("\nslowest tests:");
        }
        for test in &self.tests {
            println!("  {:7.1} s  {}", test.seconds, test.name);
        }

        println!("\nran:");
        for step in &self.ran {
            println!("  {:7.1} s  {:7.1} core-s  {}", step.seconds, step.core_seconds, step.name);
        }

        println!("skipped: {}", if self.skipped.is_empty() { "nothing" } else { "" });
        for (name, why) in &self.skipped {
            println!("  {name}: {why}");
        }
    }
}

/// Processor time so far of this process, and of all descendants that have ended and were awaited by their parents.
fn core_seconds() -> f64 {
    let usages = [UsageWho::RUSAGE_SELF, UsageWho::RUSAGE_CHILDREN].into_iter().flat_map(getrusage);
    usages.map(|usage| (usage.user_time() + usage.system_time()).num_milliseconds() as f64 / 1e3).sum()
}

/// Whether this is CI.
pub(crate) fn in_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}
