//! Decides when a process without a coordinator asks the LAN anew. The daemon's own queries slow down to one an hour, so
//! a lost announcement would keep a node out for that long.

use std::time::Duration;

/// First wait; it doubles with each query.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
/// Every node answers every query, and all of them ask while the coordinators are down.
const MAX_BACKOFF: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(crate) struct Requery {
    /// Time of the next query, and the wait that led to it.
    next: Option<(Duration, Duration)>,
}

impl Requery {
    pub(crate) fn is_due(&mut self, is_lost: bool, now: Duration) -> bool {
        if !is_lost {
            self.reset();
            return false;
        }
        let (at, wait) = *self.next.get_or_insert((now + INITIAL_BACKOFF, INITIAL_BACKOFF));
        if now < at {
            return false;
        }
        let wait = (wait * 2).min(MAX_BACKOFF);
        self.next = Some((now + wait, wait));
        true
    }

    /// Starts again with the shortest wait, as on another network.
    pub(crate) fn reset(&mut self) {
        self.next = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_slow_down_while_lost_and_start_over_on_another_network() {
        let mut requery = Requery::default();
        let mut queries = Vec::new();
        for second in 0..400 {
            if second == 300 {
                requery.reset();
            }
            if requery.is_due((100..310).contains(&second), Duration::from_secs(second)) {
                queries.push(second);
            }
        }
        assert_eq!(queries, [102, 106, 114, 130, 162, 222, 282, 302, 306]);
    }
}
