//! The removed coordinators that keep dialling this one. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Longer than a coordinator waits between two dials, and than an operator takes from a move to `pomona down`.
const WINDOW: Duration = Duration::from_secs(15);

/// Bounded by the numbers that the cluster has given out.
#[derive(Debug, Default)]
pub(crate) struct RemovedPeers(BTreeMap<u64, Dials>);

#[derive(Debug, Clone, Copy)]
struct Dials {
    address: SocketAddr,
    first: Duration,
    last: Duration,
}

impl RemovedPeers {
    pub(crate) fn note(&mut self, number: u64, address: SocketAddr, now: Duration) {
        let earlier = self.0.get(&number).filter(|dials| now < dials.last + WINDOW);
        let first = earlier.map_or(now, |dials| dials.first);
        self.0.insert(number, Dials { address, first, last: now });
    }

    pub(crate) fn running(&self, now: Duration) -> BTreeMap<u64, SocketAddr> {
        let lasts = |dials: &Dials| dials.last >= dials.first + WINDOW && now < dials.last + WINDOW;
        let running = self.0.iter().filter(|(_, dials)| lasts(dials));
        running.map(|(number, dials)| (*number, dials.address)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_coordinator_is_named_only_while_it_keeps_dialling() {
        let (mut peers, address) = (RemovedPeers::default(), SocketAddr::from(([192, 0, 2, 7], 7712)));
        let mut is_named_after_dial = |second| {
            let now = Duration::from_secs(second);
            peers.note(3, address, now);
            peers.running(now).contains_key(&3)
        };

        assert_eq!(
            [0, 9, 18, 60, 69, 78].map(&mut is_named_after_dial),
            [false, false, true, false, false, true]
        );
        assert!(peers.running(Duration::from_secs(78) + WINDOW).is_empty());
    }
}
