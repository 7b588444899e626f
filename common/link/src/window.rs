//! The congestion window of every connection: quinn's CUBIC (RFC 9438), which its owner can bound, open and observe.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::queue_limit::{QueueLimit, RoundTrips};

/// The part of a window that its connection's owner reaches. A new network path starts with a new one.
#[derive(Debug, Default)]
pub(crate) struct WindowHandle {
    /// Lifts every limit, for the frame that [ends the connection](crate::farewell).
    pub(crate) is_opened: AtomicBool,
    pub(crate) limits_queue: AtomicBool,
    /// Bytes that the peer has acknowledged while more waited to be sent.
    pub(crate) backlog_bytes: AtomicU64,
}

pub(crate) fn handle(connection: &quinn::Connection) -> Arc<WindowHandle> {
    let window = connection.congestion_state().into_any().downcast::<Window>();
    window.map_or_default(|window| window.handle)
}

#[derive(Debug, Default)]
pub(crate) struct Windows(Arc<CubicConfig>);

impl ControllerFactory for Windows {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = self.0.clone().build(now, current_mtu);
        Box::new(Window { inner, limit: None, handle: Arc::default() })
    }
}

struct Window {
    inner: Box<dyn Controller>,
    /// `None` until its owner asks for it.
    limit: Option<QueueLimit>,
    /// Shared by the copies that a connection hands out.
    handle: Arc<WindowHandle>,
}

impl Window {
    fn limit_bytes(&self) -> u64 {
        self.limit.as_ref().map_or(u64::MAX, QueueLimit::bytes)
    }
}

impl Controller for Window {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        if !app_limited {
            self.handle.backlog_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        if self.handle.limits_queue.load(Ordering::Relaxed) {
            let wall = Duration::from_millis(pomona_clocks::wall_ms());
            let round_trips = RoundTrips { latest: now.saturating_duration_since(sent), smoothed: rtt.get() };
            let limit = self.limit.get_or_insert_with(|| QueueLimit::new(rtt.min(), wall));
            limit.note_ack(now, wall, bytes, round_trips);
        }

        // A window that grew beyond the limit would no longer shrink the rate after a loss.
        let is_limited = self.limit_bytes() < self.inner.window();
        self.inner.on_ack(now, sent, bytes, app_limited || is_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.inner.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.handle.is_opened.load(Ordering::Relaxed) {
            // quinn does not pace windows above 4 GiB either.
            return u64::MAX;
        }
        self.inner.window().min(self.limit_bytes())
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { inner: self.inner.clone_box(), limit: self.limit, handle: self.handle.clone() })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
