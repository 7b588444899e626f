//! Finds the fastest address of a coordinator. All are dialled at once, and the first that answers is used. From then
//! on all are measured repeatedly, because cables are plugged in, and a machine must not stay on a slow line unnoticed.
//!
//! Pure: time and measurements are parameters.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// First measurement after a session began, and the longest time between two; doubled in between.
const INITIAL_PROBE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_PROBE_INTERVAL: Duration = Duration::from_mins(1);
/// Wait after a change that was put off.
const DEFERRED_SWITCH_DELAY: Duration = Duration::from_secs(10);
/// Changes within [`STABILITY_WINDOW`] of each other, after which an unstable line is measured less often.
const UNSTABLE_SWITCHES: u32 = 3;
const STABILITY_WINDOW: Duration = Duration::from_mins(10);
/// A line must be this much faster, and take less than half the time, to replace the one in use: a change of sessions
/// has its cost.
const MIN_RTT_IMPROVEMENT: Duration = Duration::from_micros(500);
/// Measurements in a row that must show it: Wi-Fi is slow at times.
const CONFIRMING_PROBES: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FasterPath {
    pub address: SocketAddr,
    pub round_trip: Duration,
    /// The round trip of the line in use.
    pub in_use: Duration,
}

#[derive(Debug)]
struct Peer {
    in_use: Option<SocketAddr>,
    /// As it was last measured.
    round_trips: BTreeMap<SocketAddr, Duration>,
    /// The line of the latest session, and the shortest round trip that was measured on it.
    latest: (SocketAddr, Duration),
    wait: Duration,
    next: Duration,
    /// How often in a row another line was faster.
    better: u32,
    /// When another line was taken last, and how often within a short time.
    changed: Option<Duration>,
    changes: u32,
}

#[derive(Debug, Default)]
pub struct Paths {
    peers: BTreeMap<u64, Peer>,
}

impl Paths {
    /// Notes a new session with a coordinator. Returns a faster line, if one is known.
    pub fn began(
        &mut self,
        peer: u64,
        address: SocketAddr,
        round_trip: Duration,
        now: Duration,
    ) -> Option<FasterPath> {
        let peer = self.peers.entry(peer).or_insert_with(|| Peer {
            in_use: None,
            round_trips: BTreeMap::new(),
            latest: (address, round_trip),
            wait: INITIAL_PROBE_INTERVAL,
            next: now,
            better: 0,
            changed: None,
            changes: 0,
        });
        peer.in_use = Some(address);
        // Probes ran side by side, so they compare better than one handshake on a busy machine.
        let in_use = *peer.round_trips.entry(address).or_insert(round_trip);
        // The last probe of a line may have been slow on a busy machine, or lost with the line.
        let previous = FasterPath::of(peer.latest, in_use).filter(|path| path.address != address);
        peer.note_in_use(address, in_use);

        // A line that passes handshakes and breaks under traffic is tried ever more rarely.
        if peer.changes < UNSTABLE_SWITCHES || peer.changed.is_none_or(|at| now > at + STABILITY_WINDOW) {
            peer.wait = INITIAL_PROBE_INTERVAL;
        }
        (peer.next, peer.better) = (now + peer.wait, 0);
        peer.faster().or(previous)
    }

    /// The session with a coordinator ended.
    pub fn ended(&mut self, peer: u64) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.in_use = None;
        }
    }

    /// A coordinator with lines to measure now.
    pub fn due(&mut self, now: Duration) -> Option<u64> {
        let is_due = |peer: &Peer| peer.in_use.is_some() && peer.next <= now;
        let (number, peer) = self.peers.iter_mut().find(|(_, peer)| is_due(peer))?;
        peer.wait = (peer.wait * 2).min(MAX_PROBE_INTERVAL);
        peer.next = now + peer.wait;
        Some(*number)
    }

    /// Puts a change of lines off for a while, because answers are under way over the one in use.
    pub fn again(&mut self, peer: u64, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.next = now + DEFERRED_SWITCH_DELAY;
        }
    }

    /// Notes that a session ends in favour of a faster line.
    pub fn changes(&mut self, peer: u64, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            let is_soon = peer.changed.is_some_and(|at| now <= at + STABILITY_WINDOW);
            peer.changes = if is_soon { peer.changes + 1 } else { 1 };
            peer.changed = Some(now);
        }
    }

    /// Takes the round trips of all lines that answered, among them the one in use. Returns the line to change to, if
    /// any.
    pub fn measured(&mut self, peer: u64, round_trips: BTreeMap<SocketAddr, Duration>) -> Option<FasterPath> {
        let peer = self.peers.get_mut(&peer)?;
        if let Some((address, round_trip)) = round_trips.get_key_value(&peer.latest.0) {
            peer.note_in_use(*address, *round_trip);
        }
        peer.round_trips = round_trips;
        let faster = peer.faster();
        peer.better = if faster.is_some() { peer.better + 1 } else { 0 };
        faster.filter(|_| peer.better >= CONFIRMING_PROBES)
    }
}

impl Peer {
    fn faster(&self) -> Option<FasterPath> {
        let in_use = *self.round_trips.get(&self.in_use?)?;
        let (address, round_trip) = self.round_trips.iter().min_by_key(|(_, round_trip)| **round_trip)?;
        FasterPath::of((*address, *round_trip), in_use)
    }

    fn note_in_use(&mut self, address: SocketAddr, round_trip: Duration) {
        let (latest, shortest) = self.latest;
        self.latest = (address, if address == latest { shortest.min(round_trip) } else { round_trip });
    }
}

impl FasterPath {
    /// Returns `None` unless the line is clearly faster than the one in use.
    fn of((address, round_trip): (SocketAddr, Duration), in_use: Duration) -> Option<Self> {
        let is_faster = round_trip < in_use / 2 && round_trip + MIN_RTT_IMPROVEMENT < in_use;
        is_faster.then_some(Self { address, round_trip, in_use })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn at(n: u8) -> SocketAddr {
        ([10, 0, 0, n], 7712).into()
    }

    /// Measures both lines whenever they are due until `until`; when a change was asked for.
    fn follow(paths: &mut Paths, slow: u32, fast: u32, until: Duration) -> Option<(Duration, FasterPath)> {
        (0..until.as_millis() as u64).map(Duration::from_millis).find_map(|now| {
            let peer = paths.due(now)?;
            let measured = [(at(1), MS * slow), (at(2), MS * fast)].into();
            Some((now, paths.measured(peer, measured)?))
        })
    }

    #[test]
    fn one_slow_handshake_does_not_hide_the_faster_path() {
        let [fast, slow] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let ms = Duration::from_millis;
        let mut paths = Paths::default();
        paths.began(1, slow, ms(13), ms(0));
        paths.measured(1, [(fast, ms(1)), (slow, ms(13))].into());
        assert_eq!(paths.began(1, fast, ms(9), ms(1000)), None);
        let known = paths.began(1, slow, ms(13), ms(2000));
        assert_eq!(known.map(|path| path.address), Some(fast));
    }

    #[test]
    fn a_slow_or_lost_last_probe_does_not_hide_the_fall_back() {
        let (fast, slow) = (at(1), at(2));
        for last_probe in [vec![(fast, MS * 16), (slow, MS * 13)], vec![(slow, MS * 13)]] {
            let mut paths = Paths::default();
            paths.began(1, fast, MS * 9, Duration::ZERO);
            paths.measured(1, [(fast, MS), (slow, MS * 13)].into());
            paths.measured(1, last_probe.into_iter().collect());
            paths.ended(1);

            let known = paths.began(1, slow, MS * 13, SECOND * 10);

            assert_eq!(known, Some(FasterPath { address: fast, round_trip: MS, in_use: MS * 13 }));
        }
    }

    #[test]
    fn path_switches_only_when_consistently_faster() {
        let mut paths = Paths::default();
        assert_eq!(paths.began(1, at(1), MS * 8, Duration::ZERO), None);
        let taken = follow(&mut paths, 8, 1, SECOND * 60);
        let (when, faster) = taken.unwrap_or_else(|| unreachable!("never taken"));
        assert_eq!((when, faster.address), (SECOND * 6, at(2)));
        // Back on the slow line, with the fast one known: that is said at once.
        paths.ended(1);
        assert_eq!(paths.due(SECOND * 100), None, "nothing is measured without a session");
        assert!(paths.began(1, at(1), MS * 8, SECOND * 100).is_some());
        for fast in [5, 8, 20] {
            let mut paths = Paths::default();
            paths.began(1, at(1), MS * 8, Duration::ZERO);
            assert_eq!(follow(&mut paths, 8, fast, SECOND * 600), None, "{fast}");
        }
    }

    #[test]
    fn flapping_path_backs_off() {
        let mut paths = Paths::default();
        let (mut now, mut changes) = (Duration::ZERO, 0);
        paths.began(1, at(1), MS * 8, now);
        while now < SECOND * 3600 {
            now += SECOND;
            let Some(peer) = paths.due(now) else {
                continue;
            };
            if paths.measured(peer, [(at(1), MS * 8), (at(2), MS)].into()).is_some() {
                changes += 1;
                paths.changes(1, now);
                paths.began(1, at(2), MS, now);
                // The session breaks at once.
                paths.ended(1);
                paths.began(1, at(1), MS * 8, now);
            }
        }
        assert!((20..40).contains(&changes), "{changes} changes an hour");
    }

    #[test]
    fn latency_spike_keeps_the_path_and_probes_back_off() {
        let mut paths = Paths::default();
        paths.began(1, at(1), MS, Duration::ZERO);
        let mut rounds = 0;
        for s in 0..600 {
            if let Some(peer) = paths.due(SECOND * s) {
                rounds += 1;
                let slow = if rounds % 2 == 0 { 30 } else { 1 };
                let measured = [(at(1), MS * slow), (at(2), MS * 2)].into();
                assert_eq!(paths.measured(peer, measured), None);
            }
        }
        assert!((10..20).contains(&rounds), "{rounds}");
        // The line in use does not answer, though its session lives: nothing to compare with.
        assert_eq!(paths.measured(1, [(at(2), MS)].into()), None);
    }
}
