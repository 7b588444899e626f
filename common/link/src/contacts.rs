//! Chooses the next address to dial. A process wants one session with every coordinator, and learns addresses from
//! several sources. Mere hints are untrusted and bounded.
//!
//! Pure: time is a parameter. Callers poll `next_dial` until it returns `None`, and again at `poll_timeout`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use pomona_common::limits;

/// First wait after a failure; doubled with each more.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Longest wait for an address that the configuration or the cluster names: a coordinator that
/// was restarted is reached soon, and there are five at most.
const MAX_BACKOFF_KNOWN: Duration = Duration::from_secs(1);
/// The same for one that answers and then refuses.
const MAX_BACKOFF_REFUSED: Duration = Duration::from_secs(3);
/// Time without a sign of any coordinator after which a roaming process counts as away.
const AWAY_AFTER: Duration = Duration::from_mins(1);
/// Time from one dial of an address to the next while away. A dial that gets no answer sends about 7 kB.
const AWAY_DIAL_INTERVAL: Duration = Duration::from_secs(30);
/// An address that answers twice within this time fails after the handshake, and is retried as if it had not answered.
const FLAPPING_WINDOW: Duration = Duration::from_secs(10);
/// Longest wait for a hint.
const MAX_BACKOFF_HINT: Duration = Duration::from_mins(1);
/// Shortest time between two dials of hints, so that forged ones on the LAN cannot make this process flood other hosts.
const HINT_DIAL_INTERVAL: Duration = Duration::from_millis(200);
/// Head start of an address that is known to be faster: longer than a handshake over a slow line.
const HEAD_START: Duration = Duration::from_millis(1500);
/// A hint that failed this often is forgotten; the next announcement brings it back.
const MAX_HINT_FAILURES: u32 = 4;

/// Source of an address, the most trusted last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Announced on the LAN.
    Hint,
    Cluster,
    /// From the user, until [`Contacts::learn_given`] leaves it out.
    Given,
    /// Fixed for the life of the process.
    Configured,
}

#[derive(Debug, Clone)]
struct Contact {
    source: Source,
    /// The coordinator that answered there last, or is said to.
    peer: Option<u64>,
    failures: u32,
    next: Duration,
    dialling: bool,
    /// Time of the last answer.
    answered: Option<Duration>,
}

#[derive(Debug, Default)]
pub struct Contacts {
    contacts: BTreeMap<SocketAddr, Contact>,
    /// Number of sessions by coordinator.
    live: BTreeMap<u64, u32>,
    hint_dialled: Option<Duration>,
    /// The cluster's last list.
    named: Vec<(u64, SocketAddr)>,
    /// Whether this machine is expected to leave its coordinators for days, as a laptop is.
    is_roaming: bool,
    /// Time of the last sign that a coordinator may be in reach.
    last_sign: Duration,
}

impl Contacts {
    /// Records an address of a coordinator.
    pub fn learn(&mut self, address: SocketAddr, source: Source, peer: Option<u64>, now: Duration) {
        if let Some(known) = self.contacts.get_mut(&address) {
            known.source = known.source.max(source);
            if source > Source::Hint || known.peer.is_none() {
                known.peer = peer.or(known.peer);
            }
            // Failures from before an announcement must not end the hint just when its coordinator is back.
            if known.source == Source::Hint {
                known.failures = known.failures.min(1);
            }
            return;
        }
        let hints = self.contacts.values().filter(|contact| contact.source == Source::Hint);
        if source == Source::Hint && hints.count() >= limits::CONTACTS / 2 {
            // The one that failed most makes room; one that never failed keeps its place.
            let worst = self
                .contacts
                .iter()
                .filter(|(_, c)| c.source == Source::Hint && !c.dialling && c.failures > 0)
                .max_by_key(|(_, c)| c.failures)
                .map(|(address, _)| *address);
            let Some(worst) = worst else {
                return;
            };
            self.contacts.remove(&worst);
        }
        if self.contacts.len() >= limits::CONTACTS {
            return;
        }
        let contact = Contact { source, peer, failures: 0, next: now, dialling: false, answered: None };
        self.contacts.insert(address, contact);
    }

    /// Replaces the addresses that the cluster names.
    pub fn learn_cluster(&mut self, coordinators: &[(u64, SocketAddr)], now: Duration) {
        self.contacts.retain(|address, contact| {
            contact.source != Source::Cluster
                || contact.dialling
                || is_live(&self.live, contact)
                || coordinators.iter().any(|(_, named)| named == address)
        });
        for (peer, address) in coordinators {
            self.learn(*address, Source::Cluster, Some(*peer), now);
        }
        self.named = coordinators.to_vec();
    }

    /// Replaces the addresses that the user gave. An open session at a removed one goes on.
    pub fn learn_given(&mut self, given: &[SocketAddr], now: Duration) {
        self.contacts.retain(|address, contact| {
            if contact.source != Source::Given || given.contains(address) {
                return true;
            }
            contact.source = Source::Cluster;
            self.named.iter().any(|(_, named)| named == address)
        });
        for address in given {
            self.learn(*address, Source::Given, None, now);
        }
    }

    /// Whether the coordinator at an address is known: one answered there, or is said to be there.
    pub fn has_peer(&self, address: SocketAddr) -> bool {
        self.contacts.get(&address).is_some_and(|contact| contact.peer.is_some())
    }

    /// The next address to dial, if one is due; it counts as being dialled until
    /// [`Contacts::dialled`].
    pub fn next_dial(&mut self, now: Duration) -> Option<SocketAddr> {
        let may_hint = self.hint_dialled.is_none_or(|at| now >= at + HINT_DIAL_INTERVAL);
        let (address, contact) = self
            .contacts
            .iter_mut()
            .filter(|(_, c)| !c.dialling && c.next <= now && !is_live(&self.live, c))
            .filter(|(_, c)| may_hint || c.source != Source::Hint)
            .min_by_key(|(_, c)| (std::cmp::Reverse(c.source), c.failures, c.next))?;
        contact.dialling = true;
        if contact.source == Source::Hint {
            self.hint_dialled = Some(now);
        }
        Some(*address)
    }

    /// Records the outcome of a dial, with the coordinator that answered, if any. Returns `false` when no dial was
    /// pending: an earlier session ended.
    pub fn dialled(&mut self, address: SocketAddr, answered: Option<u64>, now: Duration) -> bool {
        let is_away = self.is_away(now);
        let Some(contact) = self.contacts.get_mut(&address).filter(|contact| contact.dialling) else {
            return false;
        };
        contact.dialling = false;
        if let Some(peer) = answered {
            contact.peer = Some(peer);
            let flaps = contact.answered.is_some_and(|at| now < at + FLAPPING_WINDOW);
            contact.answered = Some(now);
            if !flaps {
                contact.failures = 0;
                contact.next = now + INITIAL_BACKOFF;
                return true;
            }
        }
        contact.failures += 1;
        let longest = match contact.source {
            Source::Hint => MAX_BACKOFF_HINT,
            Source::Cluster | Source::Given | Source::Configured if answered.is_some() => MAX_BACKOFF_REFUSED,
            Source::Cluster | Source::Given | Source::Configured => MAX_BACKOFF_KNOWN,
        };
        let backoff = (INITIAL_BACKOFF * 2u32.pow(contact.failures.min(12))).min(longest);
        let least =
            if is_away { AWAY_DIAL_INTERVAL - limits::QUIC_HANDSHAKE_TIMEOUT } else { Duration::ZERO };
        contact.next = now + backoff.max(least);
        // An address that was in use when the cluster replaced it.
        let is_outdated = contact.source == Source::Cluster
            && answered.is_none()
            && !self.named.is_empty()
            && self.named.iter().all(|(_, named)| *named != address);
        if is_outdated || (contact.source == Source::Hint && contact.failures >= MAX_HINT_FAILURES) {
            self.contacts.remove(&address);
        }
        true
    }

    pub fn set_roaming(&mut self, is_roaming: bool) {
        self.is_roaming = is_roaming;
    }

    /// Whether addresses are dialled rarely, because no coordinator has been in reach for a while.
    pub fn is_away(&self, now: Duration) -> bool {
        self.is_roaming && self.live.is_empty() && now >= self.last_sign + AWAY_AFTER
    }

    /// Records a sign that a coordinator may be in reach, which ends the time away.
    pub fn note_sign(&mut self, now: Duration) {
        self.hurry(now);
        self.last_sign = now;
    }

    /// Has every address dialled once now, if this process is away.
    pub fn hurry(&mut self, now: Duration) {
        if self.is_away(now) {
            self.contacts.values_mut().for_each(|contact| contact.next = contact.next.min(now));
        }
    }

    /// Addresses of all coordinators, without hints that never answered.
    pub fn known_addresses(&self) -> Vec<SocketAddr> {
        let contacts = self.contacts.iter();
        let known =
            contacts.filter(|(_, contact)| contact.source != Source::Hint || contact.answered.is_some());
        known.map(|(address, _)| *address).collect()
    }

    /// Addresses of a coordinator, the most trusted first: those that answered or that are configured or named by the
    /// cluster, then hints.
    pub fn addresses(&self, peer: u64) -> Vec<SocketAddr> {
        let of_peer = |(_, contact): &(&SocketAddr, &Contact)| contact.peer == Some(peer);
        let mut contacts: Vec<_> = self.contacts.iter().filter(of_peer).collect();
        contacts.sort_by_key(|(_, contact)| {
            let is_hint = contact.source == Source::Hint;
            (is_hint && contact.answered.is_none(), is_hint, contact.failures)
        });
        contacts.into_iter().map(|(address, _)| *address).collect()
    }

    /// Dials an address before the others of its coordinator.
    pub fn prefer(&mut self, address: SocketAddr, now: Duration) {
        let Some(peer) = self.contacts.get(&address).and_then(|contact| contact.peer) else {
            return;
        };
        for (other, contact) in &mut self.contacts {
            if *other == address {
                contact.next = now;
            } else if contact.peer == Some(peer) {
                contact.next = contact.next.max(now + HEAD_START);
            }
        }
    }

    /// Counts a new session with a coordinator, whichever end dialled. `false` when there is one already.
    pub fn began(&mut self, peer: u64) -> bool {
        let sessions = self.live.entry(peer).or_default();
        *sessions += 1;
        *sessions == 1
    }

    /// A session with a coordinator ended.
    pub fn ended(&mut self, peer: u64) {
        if let Some(sessions) = self.live.get_mut(&peer) {
            *sessions = sessions.saturating_sub(1);
            if *sessions == 0 {
                self.live.remove(&peer);
            }
        }
    }

    /// When [`Contacts::next_dial`] is due next, if ever.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let waiting =
            self.contacts.values().filter(|contact| !contact.dialling && !is_live(&self.live, contact));
        let due = |contact: &Contact| match (contact.source, self.hint_dialled) {
            (Source::Hint, Some(at)) => contact.next.max(at + HINT_DIAL_INTERVAL),
            _ => contact.next,
        };
        waiting.map(due).min()
    }
}

fn is_live(live: &BTreeMap<u64, u32>, contact: &Contact) -> bool {
    contact.peer.is_some_and(|peer| live.contains_key(&peer))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(n: u32) -> SocketAddr {
        (std::net::Ipv4Addr::from(0x0a00_0000 + n), 7712).into()
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn one_session_per_coordinator_across_addresses() {
        let mut contacts = Contacts::default();
        for n in 0..3 {
            contacts.learn(address(n), Source::Hint, Some(1), Duration::ZERO);
        }
        let first = contacts.next_dial(Duration::ZERO);
        assert!(first.is_some());
        contacts.dialled(first.unwrap_or(address(0)), Some(1), Duration::ZERO);
        assert!(contacts.began(1));
        assert_eq!(contacts.next_dial(SECOND * 100), None);
        assert_eq!(contacts.poll_timeout(), None);
        contacts.ended(1);
        assert!(contacts.next_dial(SECOND * 100).is_some());
    }

    #[test]
    fn refusing_peer_is_redialled_with_backoff() {
        let mut contacts = Contacts::default();
        contacts.learn(address(1), Source::Configured, None, Duration::ZERO);
        let mut dials = 0;
        for ms in 0..60_000 {
            let now = Duration::from_millis(ms);
            while let Some(next) = contacts.next_dial(now) {
                dials += 1;
                contacts.dialled(next, Some(1), now);
                contacts.began(1);
                contacts.ended(1);
            }
        }
        assert!((15..=30).contains(&dials), "{dials} dials");
    }

    /// The seconds at which a silent address is dialled, if each dial takes until its timeout.
    fn dials_in(seconds: std::ops::Range<u32>, contacts: &mut Contacts) -> Vec<u32> {
        let (mut dials, mut timeout) = (Vec::new(), None);
        for second in seconds {
            let now = SECOND * second;
            if timeout.take_if(|at| *at <= now).is_some() {
                contacts.dialled(address(1), None, now);
            }
            if contacts.next_dial(now).is_some() {
                dials.push(second);
                timeout = Some(now + limits::QUIC_HANDSHAKE_TIMEOUT);
            }
        }
        assert_eq!(timeout, None, "the range ends within a dial");
        dials
    }

    fn with_silent_coordinator(is_roaming: bool) -> Contacts {
        let mut contacts = Contacts::default();
        contacts.set_roaming(is_roaming);
        contacts.learn(address(1), Source::Cluster, Some(1), Duration::ZERO);
        assert_eq!(dials_in(0..60, &mut contacts).len(), 15);
        contacts
    }

    #[test]
    fn an_away_laptop_dials_rarely_until_a_request_or_a_sign() {
        let mut contacts = with_silent_coordinator(true);
        assert_eq!(dials_in(60..160, &mut contacts), [60, 90, 120, 150]);

        contacts.hurry(SECOND * 160);
        assert_eq!(dials_in(160..200, &mut contacts), [160, 190]);

        contacts.note_sign(SECOND * 200);
        assert_eq!(dials_in(200..212, &mut contacts), [200, 204, 208]);
    }

    #[test]
    fn other_machines_and_connected_laptops_keep_dialling() {
        let mut connected = with_silent_coordinator(true);
        connected.began(2);
        for mut contacts in [with_silent_coordinator(false), connected] {
            assert_eq!(dials_in(60..160, &mut contacts).len(), 25);
        }
    }

    #[test]
    fn cluster_address_list_replaces_the_previous_one() {
        let mut contacts = Contacts::default();
        contacts.learn_cluster(&[(1, address(1)), (2, address(2))], Duration::ZERO);
        contacts.learn_cluster(&[(1, address(3))], Duration::ZERO);
        assert_eq!(contacts.next_dial(Duration::ZERO), Some(address(3)));
        assert_eq!(contacts.next_dial(SECOND), None);
    }

    #[test]
    fn given_address_outlasts_the_clusters_lists_until_it_is_removed() {
        let mut contacts = Contacts::default();
        contacts.learn_given(&[address(1), address(2)], Duration::ZERO);
        contacts.learn_cluster(&[(1, address(1))], Duration::ZERO);
        contacts.learn_cluster(&[(1, address(2))], Duration::ZERO);
        assert_eq!(contacts.known_addresses(), [address(1), address(2)]);
        contacts.learn_given(&[], Duration::ZERO);
        assert_eq!(contacts.known_addresses(), [address(2)]);
        contacts.learn_cluster(&[(1, address(3))], Duration::ZERO);
        assert_eq!(contacts.known_addresses(), [address(3)]);
    }

    #[test]
    fn replaced_address_goes_at_its_next_failure() {
        let mut contacts = Contacts::default();
        contacts.learn_cluster(&[(1, address(1))], Duration::ZERO);
        assert_eq!(contacts.next_dial(Duration::ZERO), Some(address(1)));
        contacts.learn_cluster(&[(1, address(2))], Duration::ZERO);
        assert_eq!(contacts.next_dial(Duration::ZERO), Some(address(2)));
        contacts.dialled(address(1), None, SECOND);
        contacts.dialled(address(2), None, SECOND);
        assert_eq!(contacts.known_addresses(), [address(2)]);
    }

    #[test]
    fn hint_lasts_while_it_is_announced() {
        let mut contacts = Contacts::default();
        let mut dials = 0;
        for second in 0..20 {
            let now = SECOND * second;
            if second < 10 {
                contacts.learn(address(1), Source::Hint, Some(1), now);
            }
            if let Some(next) = contacts.next_dial(now) {
                dials += 1;
                contacts.dialled(next, None, now);
            }
            assert!(second >= 10 || contacts.has_peer(address(1)));
        }
        assert_eq!(dials, 12);
    }

    /// Ten thousand forged announcements a minute: memory stays bounded, at most five addresses a second are dialled,
    /// and the coordinators that the cluster names are reached at once.
    #[test]
    fn forged_hint_flood_is_bounded() {
        let mut contacts = Contacts::default();
        let mut dials = 0;
        for ms in 0..60_000u64 {
            let now = Duration::from_millis(ms);
            if ms % 6 == 0 {
                contacts.learn(address(1000 + ms as u32), Source::Hint, Some(ms), now);
            }
            assert!(contacts.contacts.len() <= limits::CONTACTS);
            while let Some(next) = contacts.next_dial(now) {
                dials += 1;
                contacts.dialled(next, None, now);
            }
        }
        assert!(dials <= 301, "{dials} dials");
        let now = SECOND * 60;
        contacts.learn_cluster(&[(1, address(1)), (2, address(2))], now);
        assert_eq!(contacts.next_dial(now), Some(address(1)));
        assert_eq!(contacts.next_dial(now), Some(address(2)));
    }

    proptest! {
        /// Whatever happens, nothing is dialled twice at once or while its coordinator has a
        /// session, and what `poll_timeout` promises is there.
        #[test]
        fn dials_are_unique_and_on_schedule(
            script in prop::collection::vec((0..6u8, 0..8u32, 0..400u64), 1..300),
        ) {
            let mut contacts = Contacts::default();
            let mut now = Duration::ZERO;
            let mut dialling = std::collections::BTreeSet::new();
            let mut sessions: BTreeMap<u64, u32> = BTreeMap::new();
            for (what, n, wait) in script {
                now += Duration::from_millis(wait);
                let peer = u64::from(n % 3);
                match what {
                    0 => contacts.learn(address(n), Source::Hint, None, now),
                    1 => contacts.learn_cluster(&[(peer, address(n))], now),
                    2 => {
                        if dialling.remove(&address(n)) {
                            contacts.dialled(address(n), Some(peer), now);
                            contacts.began(peer);
                            *sessions.entry(peer).or_default() += 1;
                        }
                    }
                    3 => {
                        if dialling.remove(&address(n)) {
                            contacts.dialled(address(n), None, now);
                        }
                    }
                    4 => {
                        if let Some(count) = sessions.get_mut(&peer).filter(|count| **count > 0) {
                            *count -= 1;
                            contacts.ended(peer);
                        }
                    }
                    _ => {
                        let promised = contacts.poll_timeout();
                        match contacts.next_dial(now) {
                            Some(next) => {
                                prop_assert!(promised.is_some_and(|at| at <= now));
                                prop_assert!(dialling.insert(next), "dialled twice");
                                let peer = contacts.contacts[&next].peer;
                                let live = peer.is_some_and(|peer| sessions.get(&peer).is_some_and(|count| *count > 0));
                                prop_assert!(!live, "it has a session");
                            }
                            None => prop_assert!(promised.is_none_or(|at| at > now)),
                        }
                    }
                }
            }
        }
    }
}
