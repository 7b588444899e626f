//! What ran and how long it took, and what was skipped and why.

use std::time::Instant;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

/// Number of tests that the summary prints.
const COSTLIEST_TESTS: usize = 20;
/// The file in `target` that has the times of all tests of the latest run.
const TIMES_FILE: &str = "test-times.tsv";

#[derive(Default)]
pub(crate) struct Report {
    ran: Vec<StepTime>,
    tests: Vec<TestTime>,
    skipped: Vec<(String, String)>,
    last_line: Option<String>,
}

struct StepTime {
    name: String,
    seconds: f64,
    core_seconds: f64,
}

pub(crate) struct TestTime {
    pub(crate) name: String,
    pub(crate) seconds: f64,
    /// `None` for a test that was killed.
    pub(crate) core_seconds: Option<f64>,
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
        let cost = |test: &TestTime| test.core_seconds.unwrap_or(f64::INFINITY);
        self.tests.sort_by(|a, b| cost(b).total_cmp(&cost(a)));
    }

    /// Sets the line with which the summary ends.
    pub(crate) fn end_with(&mut self, line: &str) {
        self.last_line = Some(line.to_owned());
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
            self.print_tests();
        }

        println!("\nran:");
        for step in &self.ran {
            println!("  {:7.1} s  {:7.1} core-s  {}", step.seconds, step.core_seconds, step.name);
        }

        println!("skipped: {}", if self.skipped.is_empty() { "nothing" } else { "" });
        for (name, why) in &self.skipped {
            println!("  {name}: {why}");
        }

        if let Some(line) = &self.last_line {
            println!("\n{line}");
        }
    }

    fn print_tests(&self) {
        let rows =
            self.tests.iter().map(|test| format!("{:.2}\t{}\t{}\n", test.seconds, test.cost(), test.name));
        let table: String = std::iter::once("seconds\tcore_seconds\ttest\n".to_owned()).chain(rows).collect();
        match std::fs::write(crate::target().join(TIMES_FILE), table) {
            Ok(()) => println!("\ncostliest tests (target/{TIMES_FILE} has all):"),
            Err(error) => println!("\ncostliest tests (cannot write target/{TIMES_FILE}: {error}):"),
        }

        for test in self.tests.iter().take(COSTLIEST_TESTS) {
            println!("  {:7.1} s  {:>7} core-s  {}", test.seconds, test.cost(), test.name);
        }
    }
}

impl TestTime {
    fn cost(&self) -> String {
        self.core_seconds.map_or("unknown".to_owned(), |core_seconds| format!("{core_seconds:.2}"))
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
