//! The async runtime of commands that wait for one thing at a time.

use anyhow::Context;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

pub(crate) fn current_thread() -> anyhow::Result<Runtime> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the async runtime")
}

/// Runs `action` on a thread of its own at the first Ctrl-C or SIGTERM, which then no longer end the process.
pub(crate) fn on_interrupt(action: impl FnOnce() + Send + 'static) -> anyhow::Result<()> {
    let runtime = current_thread()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        action();
    });
    Ok(())
}

/// Runs `action` on a thread of its own at each Ctrl-C, which then no longer ends the process.
pub(crate) fn on_each_ctrl_c(mut action: impl FnMut() + Send + 'static) -> anyhow::Result<()> {
    let runtime = current_thread()?;
    let mut interrupt = {
        let _context = runtime.enter();
        signal(SignalKind::interrupt())?
    };
    std::thread::spawn(move || {
        while runtime.block_on(interrupt.recv()).is_some() {
            action();
        }
    });
    Ok(())
}

/// Lets this process go on after the loss of its terminal.
pub(crate) fn outlive_terminal() -> anyhow::Result<()> {
    let runtime = current_thread()?;
    let _context = runtime.enter();
    // Tokio never removes a signal's handler.
    drop(signal(SignalKind::hangup())?);
    Ok(())
}
