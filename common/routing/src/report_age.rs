//! Age of a node's last report, and whether it is late.

use pomona_common::Line;

/// Age of a node's last report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportAge {
    pub age_ms: u64,
    /// The kind of connection, which decides what is late.
    pub line: Line,
}

impl ReportAge {
    /// A report that has just arrived.
    pub const NOW: ReportAge = ReportAge { age_ms: 0, line: Line::Lan };

    /// Whether the node is suspected. It gets no new work while other nodes are available.
    pub fn is_late(self) -> bool {
        self.age_ms > self.line.late().as_millis() as u64
    }
}
