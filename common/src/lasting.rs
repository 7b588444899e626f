//! Tasks and threads that a process cannot do without. A panic in one ends the process with a failure, so that its
//! service, or the node of an engine, starts it again. A panic in the task of one request or connection ends only that.

use std::io::Write;

use crate::ERROR_PREFIX;

/// `EX_SOFTWARE` of sysexits.h.
pub const EXIT_PANICKED: i32 = 70;

/// Ends the process if a panic drops it. A lasting task or thread holds one.
#[derive(Debug, Clone)]
#[must_use]
pub struct EndOnPanic;

impl Drop for EndOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            end_process();
        }
    }
}

/// Ends the process after a lasting task has panicked. Not an abort: a core file would hold keys and prompts.
#[expect(
    clippy::exit,
    clippy::disallowed_methods,
    reason = "an orderly stop may wait for the dead task, and engines end with their pipes"
)]
pub fn end_process() -> ! {
    let _ = writeln!(std::io::stderr(), "{ERROR_PREFIX}a task has panicked, so this process ends");
    std::process::exit(EXIT_PANICKED)
}
