//! How many parts of a list run at once.
//!
//! A list ends with its slowest machine. Parts are therefore held back, and go to whichever machine finishes one.

use std::collections::BTreeSet;
use std::time::Duration;

use pomona_common::{Class, NodeId, limits};

/// One part runs and one waits, so that a machine does not idle for a round trip.
const PARTS_PER_MACHINE: usize = 2;
/// A part that is back this soon waited for the network rather than for its machine.
const QUICK_PART: Duration = Duration::from_millis(50);
/// A part that waits this long for a slot is behind other work. Each part that is held back would wait again.
const LONG_QUEUE_MS: f64 = 1000.0;

#[derive(Debug)]
pub(super) struct Window {
    class: Class,
    machines: BTreeSet<NodeId>,
    /// Parts in flight beyond those that the machines need.
    extra_parts: usize,
}

impl Window {
    pub(super) fn new(class: Class) -> Self {
        Self { class, machines: BTreeSet::new(), extra_parts: 0 }
    }

    pub(super) fn size(&self) -> usize {
        if self.class != Class::Batch {
            return limits::PARTS_IN_FLIGHT;
        }
        // Routing gives the one further part to an idle machine, if there is one.
        let size = PARTS_PER_MACHINE * self.machines.len() + 1 + self.extra_parts;
        size.min(limits::BATCH_PARTS_IN_FLIGHT)
    }

    pub(super) fn note_accepted(&mut self, machine: Option<NodeId>) {
        self.machines.extend(machine);
    }

    pub(super) fn note_finished(&mut self, took: Duration, queue_ms: f64) {
        if queue_ms >= LONG_QUEUE_MS {
            self.extra_parts = limits::BATCH_PARTS_IN_FLIGHT;
        } else if took < QUICK_PART {
            self.extra_parts += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_machines(class: Class, machines: u128) -> Window {
        let mut window = Window::new(class);
        for part in 0..100 {
            window.note_accepted(Some(NodeId::from_bits(part % machines)));
        }
        window
    }

    #[test]
    fn batch_window_grows_with_its_machines_up_to_the_limit() {
        let sizes = [1, 2, 7, 50].map(|machines| with_machines(Class::Batch, machines).size());
        assert_eq!(sizes, [3, 5, 15, limits::BATCH_PARTS_IN_FLIGHT]);
        assert_eq!(with_machines(Class::Interactive, 50).size(), limits::PARTS_IN_FLIGHT);
    }

    #[test]
    fn only_quick_or_queued_parts_widen_the_window() {
        let mut window = with_machines(Class::Batch, 1);
        window.note_finished(QUICK_PART, 0.0);
        assert_eq!(window.size(), 3);
        window.note_finished(QUICK_PART / 2, 0.0);
        assert_eq!(window.size(), 4);
        window.note_finished(Duration::from_secs(2), LONG_QUEUE_MS);
        assert_eq!(window.size(), limits::BATCH_PARTS_IN_FLIGHT);
    }
}
