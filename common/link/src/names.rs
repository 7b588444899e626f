//! Resolves host names of coordinators. [`Names`] is pure, and decides when.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use pomona_common::{HostPort, limits};

/// Interval between lookups of a name while no coordinator is connected.
const LOOKUP_INTERVAL_DISCONNECTED: Duration = Duration::from_secs(2);
const LOOKUP_INTERVAL_CONNECTED: Duration = Duration::from_mins(1);
const MAX_ADDRESSES_PER_NAME: usize = 4;
/// Given addresses take at most a quarter of the contacts; hints may take half.
const MAX_ADDRESSES: usize = limits::CONTACTS / 4;

/// At least one address, or the resolver's error.
type Lookup = io::Result<Vec<SocketAddr>>;

/// Given addresses with the last results of their lookups.
#[derive(Debug, Default)]
pub(crate) struct Names(BTreeMap<HostPort, Name>);

#[derive(Debug, Default)]
struct Name {
    addresses: Vec<SocketAddr>,
    looked_up: Option<Duration>,
    is_pending: bool,
    has_failed: bool,
}

impl Names {
    /// Replaces the given addresses. Those that stay keep their results.
    pub(crate) fn set(&mut self, given: &[HostPort]) {
        self.0.retain(|name, _| given.contains(name));
        for name in given.iter().take(MAX_ADDRESSES) {
            self.0
                .entry(name.clone())
                .or_insert_with(|| Name { addresses: Vec::from_iter(name.socket_addr()), ..Name::default() });
        }
    }

    /// Names to look up now. Each is pending until [`Names::looked_up`], so a slow resolver gets one lookup per name.
    pub(crate) fn due(&mut self, is_connected: bool, now: Duration) -> Vec<HostPort> {
        let interval = if is_connected { LOOKUP_INTERVAL_CONNECTED } else { LOOKUP_INTERVAL_DISCONNECTED };
        let mut due = Vec::new();
        for (name, state) in &mut self.0 {
            let is_old = state.looked_up.is_none_or(|at| now >= at + interval);
            if is_old && !state.is_pending && name.socket_addr().is_none() {
                state.is_pending = true;
                due.push(name.clone());
            }
        }
        due
    }

    /// Records a lookup. After a failure the last addresses stay: DNS may be down while the coordinator is not.
    pub(crate) fn looked_up(&mut self, name: &HostPort, found: Lookup, now: Duration) {
        let Some(state) = self.0.get_mut(name) else {
            return;
        };
        state.is_pending = false;
        state.looked_up = Some(now);
        let had_failed = std::mem::replace(&mut state.has_failed, found.is_err());
        match found {
            Ok(addresses) => state.addresses = addresses,
            Err(_) if had_failed => {}
            Err(error) => tracing::info!(%name, %error, "cannot resolve a coordinator's name"),
        }
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let all = self.0.values().flat_map(|name| name.addresses.iter().copied());
        all.collect::<BTreeSet<_>>().into_iter().take(MAX_ADDRESSES).collect()
    }
}

/// Resolves all addresses at once, and blocks for at most `timeout`. The results are in the same order, and each success
/// has at least one address.
pub fn resolve(given: &[HostPort], timeout: Duration) -> Vec<io::Result<Vec<SocketAddr>>> {
    let deadline = Instant::now() + timeout;
    let start = |name: &HostPort| {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        look_up(name.clone(), move |found| drop(sender.send(found))).map(|()| receiver)
    };
    let started: Vec<_> = given.iter().map(start).collect();
    let finish = |(name, receiver): (&HostPort, io::Result<std::sync::mpsc::Receiver<Lookup>>)| -> Lookup {
        if let Some(address) = name.socket_addr() {
            return Ok(vec![address]);
        }
        let found = receiver?.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        found.unwrap_or_else(|_| Err(io::Error::other("the name server does not answer")))
    };
    given.iter().zip(started).map(finish).collect()
}

/// Resolves on a detached thread. The system's resolver cannot be cancelled, and on the runtime's blocking pool it
/// would delay the process's exit.
pub(crate) fn look_up(name: HostPort, reply: impl FnOnce(Lookup) + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("resolver".into());
    thread.spawn(move || reply(system_lookup(&name))).map(drop)
}

fn system_lookup(name: &HostPort) -> Lookup {
    // Sorted, with IPv4 first: coordinators listen there by default.
    let found: BTreeSet<_> = name.to_string().to_socket_addrs()?.collect();
    if found.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    Ok(found.into_iter().take(MAX_ADDRESSES_PER_NAME).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(text: &str) -> HostPort {
        HostPort::parse(text, 7712).unwrap()
    }

    fn address(n: u8) -> SocketAddr {
        ([10, 0, 0, n], 7712).into()
    }

    #[test]
    fn lookups_are_frequent_only_while_disconnected_and_never_overlap() {
        let (mini, hour) = (given("mini"), Duration::from_hours(1));
        let mut names = Names::default();
        names.set(&[mini.clone(), given("10.0.0.9")]);
        assert_eq!(names.addresses(), [address(9)]);
        assert_eq!(names.due(true, Duration::ZERO), [given("mini")]);
        assert!(names.due(false, hour).is_empty());
        names.looked_up(&mini, Ok(vec![address(1)]), hour);
        let soon = hour + LOOKUP_INTERVAL_DISCONNECTED;
        assert!(names.due(false, hour).is_empty() && names.due(true, soon).is_empty());
        assert_eq!(names.due(false, soon), [given("mini")]);
        names.looked_up(&mini, Ok(vec![address(1)]), soon);
        assert_eq!(names.due(true, soon + LOOKUP_INTERVAL_CONNECTED), [mini]);
    }

    #[test]
    fn new_result_replaces_the_old_one_and_a_failure_does_not() {
        let mini = given("mini");
        let mut names = Names::default();
        names.set(&[given("mini")]);
        names.looked_up(&mini, Ok(vec![address(1)]), Duration::ZERO);
        names.looked_up(&mini, Ok(vec![address(2)]), Duration::ZERO);
        names.looked_up(&mini, Err(io::Error::other("offline")), Duration::ZERO);
        names.set(&[given("mini")]);
        assert_eq!(names.addresses(), [address(2)]);
        names.set(&[]);
        names.looked_up(&mini, Ok(vec![address(3)]), Duration::ZERO);
        assert!(names.addresses().is_empty());
    }
}
