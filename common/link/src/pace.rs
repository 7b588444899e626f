//! Limits the rate of weight transfers while requests are running; otherwise they go at full speed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Bytes a second while the engine works: a third of a gigabit link, and little of a core.
const BUSY_BYTES_S: f64 = 40.0 * 1024.0 * 1024.0;

/// Shorter waits are added up.
const MIN_SLEEP: Duration = Duration::from_millis(5);

/// See the module's documentation. Clones share the rate.
#[derive(Clone)]
pub struct TransferThrottle(Arc<Inner>);

struct Inner {
    is_busy: Box<dyn Fn() -> bool + Send + Sync>,
    /// Time at which the rate allows more bytes.
    paid: Mutex<Instant>,
}

impl TransferThrottle {
    /// Asks `is_busy` before every chunk.
    pub fn new(is_busy: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(Inner { is_busy: Box::new(is_busy), paid: Mutex::new(Instant::now()) }))
    }

    /// Waits until this many bytes may go.
    pub async fn admit(&self, bytes: usize) {
        if !(self.0.is_busy)() {
            return;
        }
        let wait = {
            let mut paid = self.0.paid.lock();
            let now = Instant::now();
            let begin = (*paid).max(now);
            *paid = begin + Duration::from_secs_f64(bytes as f64 / BUSY_BYTES_S);
            begin - now
        };
        // Timers are no finer: many small pieces would each wait for one.
        if wait >= MIN_SLEEP {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throughput_is_independent_of_chunk_size() {
        let pace = TransferThrottle::new(|| true);
        let began = Instant::now();
        for _ in 0..(8 << 20) / 2048 {
            pace.admit(2048).await;
        }
        let took = began.elapsed();
        assert!((150..400).contains(&took.as_millis()), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn weight_transfer_is_throttled_only_while_the_engine_is_busy() {
        let took = |busy: bool| async move {
            let pace = TransferThrottle::new(move || busy);
            let began = Instant::now();
            for _ in 0..5 {
                pace.admit(4 << 20).await;
            }
            began.elapsed()
        };
        assert!(took(false).await < Duration::from_millis(100));
        // The first goes at once, each of the others waits a tenth of a second.
        assert!(took(true).await >= Duration::from_millis(395));
    }
}
