//! Turns Ctrl-C into an error at the next wait, so that the command can undo its steps.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_PENDING: AtomicBool = AtomicBool::new(false);

pub(super) fn watch() -> anyhow::Result<()> {
    crate::host::runtime::on_interrupt(|| IS_PENDING.store(true, Ordering::Relaxed))
}

/// Fails once after Ctrl-C: the steps that undo the work must still run.
pub(super) fn check() -> Result<(), Interrupted> {
    match IS_PENDING.swap(false, Ordering::Relaxed) {
        true => Err(Interrupted),
        false => Ok(()),
    }
}

#[derive(Debug)]
pub(super) struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted; run the command again to start over")
    }
}

impl std::error::Error for Interrupted {}
