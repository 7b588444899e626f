//! The ledger, for async code.

use std::io;
use std::sync::Arc;

use pomona_common::policy::spending::IngressId;
use pomona_ledger::Ledger;
use serde_json::Value;
use tokio::sync::Semaphore;

/// Calls wait for each other while a large month is opened, and must leave blocking threads to Raft and tokenizers.
const MAX_THREADS: usize = 3;

#[derive(Debug, Clone)]
pub(crate) struct AsyncLedger {
    ledger: Ledger,
    threads: Arc<Semaphore>,
}

impl AsyncLedger {
    pub(crate) fn new(ledger: Ledger) -> Self {
        Self { ledger, threads: Arc::new(Semaphore::new(MAX_THREADS)) }
    }

    pub(crate) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Ledger) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let Self { ledger, threads } = self.clone();
        let permit = threads.acquire_owned().await.map_err(io::Error::other)?;
        let outcome = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            ledger.set_clock(pomona_clocks::wall_s());
            work(&ledger)
        });
        outcome.await?.map_err(|error| {
            tracing::warn!(%error, lasting = true, "the ledger cannot be used");
            io::Error::other(format!("cannot use the ledger: {error}"))
        })
    }

    pub(crate) fn full_folder(&self) -> Option<String> {
        self.ledger.full_folder().map(|folder| folder.display().to_string())
    }

    pub(crate) fn take_late_count(&self) -> u64 {
        self.ledger.take_late_count()
    }

    pub(crate) fn latest(&self, name_of: impl Fn(IngressId) -> Option<String>) -> Vec<Value> {
        self.ledger.latest(name_of)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn stuck_calls_leave_a_free_thread_after_callers_cancel() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.max_blocking_threads(MAX_THREADS + 1).build().unwrap();
        let _context = runtime.enter();
        let ledger = AsyncLedger::new(Ledger::new(1, "unused".into(), "unused".into()));
        let disk = Arc::new(RwLock::new(()));
        let _stuck = disk.write().unwrap();
        for disk in vec![disk.clone(); 8] {
            assert!(ledger.call(move |_| Ok(disk.read().is_ok())).now_or_never().is_none());
        }
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        runtime.spawn_blocking(move || sender.send(()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(10)), Ok(()));
    }
}
