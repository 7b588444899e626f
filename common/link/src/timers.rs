//! quinn's runtime, with timers that let an idle process sleep: the keep-alives of all sessions leave at a shared tick.

use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::time::{Sleep, sleep_until};

const TICK: Duration = Duration::from_millis(250);
/// Silence after which a dialler's keep-alive is due. The wait for the next tick makes that
/// [`pomona_common::limits::QUIC_KEEP_ALIVE`].
pub(crate) const DIALLER_KEEP_ALIVE: Duration = Duration::from_millis(300);
/// The same for the other end. It is longer, so that only one end sends keep-alives while they arrive.
pub(crate) const LISTENER_KEEP_ALIVE: Duration = Duration::from_millis(700);

#[derive(Debug)]
pub(crate) struct AlignedRuntime;

impl Runtime for AlignedRuntime {
    fn new_timer(&self, due: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(AlignedTimer(Box::pin(sleep_until(aligned(due.into())))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[derive(Debug)]
struct AlignedTimer(Pin<Box<Sleep>>);

impl AsyncTimer for AlignedTimer {
    /// Replaces the timer: after `Sleep::reset`, tokio still wakes at the earlier time.
    fn reset(mut self: Pin<&mut Self>, due: Instant) {
        self.0.set(sleep_until(aligned(due.into())));
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), cx)
    }
}

/// Moves a dialler's keep-alive to the next tick. quinn does not name its timers, so their length has to tell.
fn aligned(due: tokio::time::Instant) -> tokio::time::Instant {
    let length = due.saturating_duration_since(tokio::time::Instant::now());
    if !(TICK..=DIALLER_KEEP_ALIVE).contains(&length) {
        return due;
    }

    let mut tick = pomona_clocks::next_tick(TICK);
    while tick < due {
        tick += TICK;
    }
    tick
}

#[cfg(test)]
mod tests {
    use pomona_common::limits::QUIC_KEEP_ALIVE;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_keep_alives_wait_for_a_tick() {
        // A paused clock has to pass the origin of the ticks.
        pomona_clocks::tick(TICK).await;
        pomona_clocks::tick(TICK).await;
        let sent = pomona_clocks::next_tick(TICK);

        for acknowledged_ms in [5, 26, 150] {
            tokio::time::sleep_until(sent + Duration::from_millis(acknowledged_ms)).await;
            let now = tokio::time::Instant::now();
            assert_eq!(aligned(now + DIALLER_KEEP_ALIVE), sent + QUIC_KEEP_ALIVE);

            for other in [Duration::from_millis(25), Duration::from_secs(1)] {
                assert_eq!(aligned(now + other), now + other);
            }
        }
    }
}
