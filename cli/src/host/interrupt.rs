//! Turns Ctrl-C into an error at the next wait, so that the command can undo its steps.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_PENDING: AtomicBool = AtomicBool::new(false);

/// Runs `acknowledge` at once at Ctrl-C or SIGTERM.
pub(crate) fn watch(acknowledge: fn()) -> anyhow::Result<()> {
    crate::host::runtime::on_interrupt(move || {
        IS_PENDING.store(true, Ordering::Relaxed);
        acknowledge();
    })
}

/// Fails once after Ctrl-C: the steps that undo the work must still run.
pub(crate) fn check() -> Result<(), Interrupted> {
    if IS_PENDING.swap(false, Ordering::Relaxed) { Err(Interrupted) } else { Ok(()) }
}

#[derive(Debug)]
pub(crate) struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted; run the command again to start over")
    }
}

impl std::error::Error for Interrupted {}
