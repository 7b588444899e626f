//! Work for the processor time that tests leave unused: most of them wait for timers.

use std::process::Command;

use anyhow::anyhow;

use crate::report::Report;

/// Runs `background` at idle priority beside `foreground`, or after it where the system has no such priority.
pub(crate) fn beside(
    report: &mut Report,
    foreground: impl FnOnce(&mut Report) -> anyhow::Result<()>,
    background: impl Fn(&mut Report) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let mut of_background = Report::default();
    let (first, second) = std::thread::scope(|scope| {
        let thread = scope.spawn(|| become_idle().then(|| background(&mut of_background)));
        (foreground(report), thread.join())
    });
    report.append(of_background);
    if let (Err(_), Ok(Some(Err(error)))) = (&first, &second) {
        eprintln!("error: {error:#}");
    }
    first?;
    second.map_err(|_| anyhow!("a step panicked"))?.unwrap_or_else(|| background(report))
}

/// Lowers this thread, and so every process that it starts.
fn become_idle() -> bool {
    let thread = std::fs::read_link("/proc/thread-self").unwrap_or_default();
    thread.file_name().is_some_and(|id| {
        let lowered = Command::new("chrt").args(["--idle", "--pid", "0"]).arg(id).status();
        lowered.is_ok_and(|status| status.success())
    })
}
