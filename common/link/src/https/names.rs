//! The names and addresses that the cluster certifies.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// DNS subtrees that the root permits. No public site is in them.
pub(super) const DOMAINS: [&str; 2] = ["local", "localhost"];
/// Networks that the root permits: loopback, private, link-local, and the shared range that VPNs use.
pub(super) const NETWORKS: [(IpAddr, u8); 8] = [
    (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
    (IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];
/// Longest label of a DNS name (RFC 1035).
const LABEL_BYTES: usize = 63;
/// A host of containers has hundreds of addresses, and every handshake carries the certificate.
const MAX_ADDRESSES: usize = 64;

/// The subject of an endpoint's certificates. It always includes loopback, and nothing that the root does not permit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    pub(super) hosts: Vec<String>,
    pub(super) addresses: BTreeSet<IpAddr>,
}

impl Names {
    /// `machine` has the names of one machine.
    pub fn new<'a>(
        machine: impl IntoIterator<Item = &'a str>,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let addresses = addresses.into_iter().map(|address| address.to_canonical());
        let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        let hosts = machine.into_iter().filter_map(local_name).collect::<BTreeSet<_>>().into_iter();
        Self {
            hosts: hosts.chain(["localhost".to_owned()]).collect(),
            addresses: addresses
                .filter(|address| is_permitted(*address))
                .take(MAX_ADDRESSES)
                .chain(loopback)
                .collect(),
        }
    }
}

/// A machine's name as mDNS publishes it: `Anns-Mac.example.com` is `anns-mac.local`.
pub fn local_name(machine: &str) -> Option<String> {
    let label = machine.split('.').next()?.to_ascii_lowercase();
    let label = label.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let label = label.trim_matches('-');
    (1..=LABEL_BYTES).contains(&label.len()).then(|| format!("{label}.local"))
}

/// The addresses of this machine's interfaces that can be certified.
pub fn own_addresses() -> BTreeSet<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let addresses = interfaces.iter().map(if_addrs::Interface::ip);
    addresses.filter(|address| is_permitted(*address)).collect()
}

fn is_permitted(address: IpAddr) -> bool {
    NETWORKS.into_iter().any(|(network, prefix)| {
        let shared_bits = match (address, network) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => 0,
        };
        shared_bits >= u32::from(prefix)
    })
}
