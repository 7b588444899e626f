//! The histories of the nodes on this coordinator: soft state, filled from the sessions.

use std::time::Instant;

use parking_lot::Mutex;
use pomona_common::machine::report::NodeReport;
use pomona_common::{NodeId, limits};
use pomona_decide::{Point, Series, Telemetry};

#[derive(Debug)]
pub(crate) struct Collector {
    began: Instant,
    telemetry: Mutex<Telemetry>,
}

impl Default for Collector {
    fn default() -> Self {
        Self { began: Instant::now(), telemetry: Mutex::new(Telemetry::new(limits::NODES)) }
    }
}

impl Collector {
    /// Adds a report, without implausible readings.
    pub(crate) fn ingest(&self, node: NodeId, report: &mut NodeReport) {
        let now_s = self.began.elapsed().as_secs();
        let dropped = self.with(|telemetry| telemetry.ingest(now_s, node, report));
        if dropped > 0 {
            tracing::debug!(%node, dropped, "readings that cannot be true");
        }
    }

    /// One series of every node over the last `span_s` seconds.
    pub(crate) fn points(&self, series: Series, span_s: u64) -> Vec<(NodeId, Vec<Point>)> {
        let now_s = self.began.elapsed().as_secs();
        self.with(|telemetry| {
            telemetry.nodes().map(|node| (node, telemetry.points(node, series, now_s, span_s))).collect()
        })
    }

    /// The same for one node.
    pub(crate) fn points_of(&self, node: NodeId, series: Series, span_s: u64) -> Vec<Point> {
        let now_s = self.began.elapsed().as_secs();
        self.with(|telemetry| telemetry.points(node, series, now_s, span_s))
    }

    /// Recent energy per token on a node.
    pub(crate) fn joules_per_token(&self, node: NodeId) -> Option<f32> {
        let now_s = self.began.elapsed().as_secs();
        self.with(|telemetry| telemetry.joules_per_token(node, now_s))
    }

    /// Bytes that the histories occupy.
    pub(crate) fn bytes(&self) -> usize {
        self.with(|telemetry| telemetry.bytes())
    }

    fn with<T>(&self, work: impl FnOnce(&mut Telemetry) -> T) -> T {
        work(&mut self.telemetry.lock())
    }
}
