//! Checks whether this process may send to the local network, and publishes the result.

mod probe;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pomona_admin::network_check::{NetworkCheck, Subnet};
use pomona_cluster_config::Config;
use pomona_common::durable;
use pomona_common::platform::is_macos;
use pomona_coordinator::Coordinator;
use pomona_node::Node;

use crate::host::machine::Machine;
use crate::host::network_check::THIS_MACHINE;
use probe::{probe, send};

/// Interval of looking for new subnets, which are probed at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const DENIED_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Longer, because these datagrams leave the machine.
const ALLOWED_PROBE_INTERVAL: Duration = Duration::from_mins(1);
/// Smaller subnets have no broadcast address, and belong to tunnels.
const MAX_PREFIX_BITS: u8 = 30;

/// The reason for which a process sends to the network.
pub(super) enum Need {
    /// A coordinator replies to machines that dial this address.
    Listens(SocketAddr),
    /// A node dials these coordinators.
    Dials(Vec<SocketAddr>),
}

impl Need {
    /// `None` on loopback, and for a node beside a coordinator, whose check covers the machine.
    pub(super) fn of(
        config: &Config,
        coordinator: Option<&Coordinator>,
        node: Option<&Node>,
    ) -> Option<Self> {
        let is_remote = |address: &SocketAddr| !address.ip().is_loopback();
        if let Some(coordinator) = coordinator {
            return coordinator.quic_address().filter(is_remote).map(Self::Listens);
        }
        let coordinators = node?.coordinator_addresses();
        let is_needed = coordinators.iter().any(is_remote) && Machine::of(config).is_member();
        is_needed.then_some(Self::Dials(coordinators))
    }

    fn coordinators(&self) -> &[SocketAddr] {
        match self {
            Self::Listens(_) => &[],
            Self::Dials(coordinators) => coordinators,
        }
    }

    /// Hosts beyond a router or a VPN need no permission.
    fn includes(&self, subnet: Subnet) -> bool {
        let contains = |address: &SocketAddr| subnet.contains(address.ip());
        subnet.prefix_bits <= MAX_PREFIX_BITS
            && match self {
                Self::Listens(address) => address.ip().is_unspecified() || contains(address),
                Self::Dials(coordinators) => coordinators.iter().any(contains),
            }
    }
}

/// Removes its result when it is dropped.
pub(super) struct Checker {
    path: PathBuf,
    /// With the time of its probes.
    published: Option<(NetworkCheck, Instant)>,
}

impl Checker {
    /// The first result is published when this returns.
    pub(super) fn start(state: &Path, need: Option<Need>) -> Self {
        let mut checker = Self { path: NetworkCheck::path(state), published: None };
        checker.update(need);
        checker
    }

    /// Keeps the result current; never returns.
    pub(super) async fn watch(&mut self, need: impl Fn() -> Option<Need>) {
        loop {
            pomona_clocks::tick(POLL_INTERVAL).await;
            self.update(need());
        }
    }

    fn update(&mut self, need: Option<Need>) {
        let Some(need) = need else {
            return self.withdraw();
        };
        let attached = pomona_link::attached_networks().into_iter();
        let attached = attached.map(|(address, prefix_bits)| Subnet { address, prefix_bits });
        let subnets: Vec<_> = attached.filter(|subnet| need.includes(*subnet)).collect();
        if self.published.as_ref().is_some_and(|(last, at)| is_current(last, at.elapsed(), &subnets)) {
            return;
        }
        let is_macos = is_macos();
        let subnets =
            subnets.into_iter().map(|subnet| probe(subnet, need.coordinators(), is_macos, send)).collect();
        let check = NetworkCheck { pid: std::process::id(), is_macos, subnets };
        let last = self.published.take().map(|(last, _)| last);
        if let Some(denial) = check.denial().filter(|_| last.as_ref() != Some(&check)) {
            tracing::warn!("{}: {}", denial.problem(THIS_MACHINE), denial.remedy());
        }
        if let Err(error) = self.write(&check) {
            tracing::debug!(%error, "the check of the local network is not published");
        }
        self.published = Some((check, Instant::now()));
    }

    fn write(&self, check: &NetworkCheck) -> io::Result<()> {
        // It counts only while this process runs.
        durable::write_unsynced(&self.path, serde_json::to_vec(check)?)
    }

    fn withdraw(&mut self) {
        if self.published.take().is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        self.withdraw();
    }
}

fn is_current(last: &NetworkCheck, age: Duration, subnets: &[Subnet]) -> bool {
    let interval = if last.denial().is_some() { DENIED_PROBE_INTERVAL } else { ALLOWED_PROBE_INTERVAL };
    age < interval && last.subnets.iter().map(|one| &one.subnet).eq(subnets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(address: [u8; 4], prefix_bits: u8) -> Subnet {
        Subnet { address: address.into(), prefix_bits }
    }

    #[test]
    fn only_subnets_that_the_process_uses_are_probed() {
        let (office, bridge, tunnel) =
            (subnet([192, 168, 1, 20], 24), subnet([169, 254, 3, 3], 16), subnet([100, 64, 0, 7], 32));
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        for (need, expected) in [
            (Need::Listens(at("0.0.0.0:7712")), [true, true, false]),
            (Need::Listens(at("[::]:7712")), [true, true, false]),
            (Need::Listens(at("169.254.3.3:7712")), [false, true, false]),
            (Need::Listens(at("100.64.0.7:7712")), [false; 3]),
            (Need::Dials(vec![at("100.64.0.1:7712"), at("192.168.1.9:7712")]), [true, false, false]),
            (Need::Dials(vec![at("192.168.2.9:7712"), at("203.0.113.7:7712")]), [false; 3]),
        ] {
            assert_eq!([office, bridge, tunnel].map(|subnet| need.includes(subnet)), expected);
        }
    }

    #[test]
    fn a_new_subnet_is_probed_at_once_and_a_denied_one_soon() {
        let (office, home) = (subnet([192, 168, 1, 20], 24), subnet([10, 0, 0, 4], 24));
        let check = |one| NetworkCheck { pid: 1, is_macos: true, subnets: vec![one] };
        let allowed = check(probe(office, &[], true, |_| Ok(())));
        let denied = check(probe(office, &[], true, |_| Err(io::ErrorKind::HostUnreachable.into())));
        assert!(is_current(&allowed, DENIED_PROBE_INTERVAL, &[office]));
        assert!(!is_current(&denied, DENIED_PROBE_INTERVAL, &[office]));
        assert!(!is_current(&allowed, ALLOWED_PROBE_INTERVAL, &[office]));
        assert!(!is_current(&allowed, Duration::ZERO, &[home]));
    }
}
