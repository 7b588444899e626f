//! Keeps file calls off the runtime. A laptop's has one thread, so a call that hangs there freezes the whole node.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs a rare call for which only its own task waits, while another thread takes over the runtime. No lock that other
/// tasks take may be held.
pub(crate) fn in_place<T>(call: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(call),
        // Commands have no other task to keep going.
        _ => call(),
    }
}

type Write = Box<dyn FnOnce() + Send>;

/// Keeps one file up to date, without a wait for its caller. A write replaces the one that has not begun, and the last
/// one is done by the end of the drop.
#[derive(Default)]
pub(crate) struct BackgroundWrites(Arc<Queue>);

#[derive(Default)]
struct Queue {
    next: Mutex<Option<Write>>,
    running: Mutex<()>,
}

impl BackgroundWrites {
    pub(crate) fn submit(&self, write: impl FnOnce() + Send + 'static) {
        if self.0.next.lock().replace(Box::new(write)).is_some() {
            return;
        }

        let queue = self.0.clone();
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(move || queue.flush())),
            Err(_) => queue.flush(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        // In this order, since a write holds `running` before it leaves `next`.
        self.0.next.lock().is_none() && !self.0.running.is_locked()
    }

    /// Blocks until every write so far has ended.
    pub(crate) fn flush(&self) {
        self.0.flush();
    }
}

impl Queue {
    fn flush(&self) {
        let _running = self.running.lock();
        let write = self.next.lock().take();
        if let Some(write) = write {
            write();
        }
    }
}

impl Drop for BackgroundWrites {
    fn drop(&mut self) {
        self.flush();
    }
}

impl fmt::Debug for BackgroundWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackgroundWrites").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_write_that_hangs_holds_up_no_caller_and_the_latest_one_follows_it() {
        let (writes, (done, written)) = (BackgroundWrites::default(), mpsc::sync_channel(3));
        let (release, released) = mpsc::sync_channel::<()>(1);
        let first = done.clone();
        writes.submit(move || {
            first.send(1).unwrap();
            let _ = released.recv();
        });
        assert_eq!(written.recv(), Ok(1));

        for number in [2, 3] {
            let done = done.clone();
            writes.submit(move || done.send(number).unwrap());
        }
        assert!(!writes.is_idle());

        drop((release, writes));
        assert_eq!(written.try_iter().collect::<Vec<_>>(), [3]);
    }
}
