//! A running Pomona's check of its own sends to the local network. macOS grants that permission by process, and never
//! denies Terminal or SSH, so commands must read this result instead of probing.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use pomona_common::StateFolder;
use serde::{Deserialize, Serialize};

/// The terms of Apple's exemption (TN3179), and the way without it.
const TERMS: &str = "That needs macOS 15.5, and exempts every program there from Local Network privacy for these addresses. Otherwise start Pomona from Terminal instead of as a service";
const FILTER_REMEDY: &str = "let that machine's firewall, and any IPAddressDeny of the service, pass UDP";

/// Published by a machine's coordinator, or else by its node, while it needs the network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkCheck {
    /// Tells a result from one that a killed process has left.
    pub pid: u32,
    pub is_macos: bool,
    pub subnets: Vec<SubnetCheck>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetCheck {
    pub subnet: Subnet,
    pub refusal: Option<Refusal>,
    /// Whether a datagram left. With neither this nor a refusal, the probe proves nothing.
    pub has_sent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub errno: Option<i32>,
    /// The system's text, since numbers differ between systems.
    pub error: String,
}

/// A network that the machine is attached to. Displayed in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The machine's own address.
    pub address: Ipv4Addr,
    pub prefix_bits: u8,
}

/// The subnets that refuse a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    subnets: Vec<Subnet>,
    is_macos: bool,
    pub error: String,
    /// Whether no other subnet is left to it.
    pub is_total: bool,
}

impl NetworkCheck {
    pub fn path(state: &Path) -> PathBuf {
        StateFolder::new(state).network_check()
    }

    /// `None` if the file is missing or damaged.
    pub fn read(state: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(Self::path(state)).ok()?).ok()
    }

    /// The result of this process; a killed one may have left its own.
    pub fn read_own(state: &Path) -> Option<Self> {
        Self::read(state).filter(|check| check.pid == std::process::id())
    }

    pub fn denial(&self) -> Option<Denial> {
        let refusal = self.subnets.iter().find_map(|one| one.refusal.as_ref())?;
        let denied = self.subnets.iter().filter(|one| one.refusal.is_some());
        let subnets: Vec<_> = denied.map(|one| one.subnet).collect();
        let is_total = subnets.len() == self.subnets.len();
        Some(Denial { subnets, is_macos: self.is_macos, error: refusal.error.clone(), is_total })
    }
}

impl Subnet {
    fn host_mask(self) -> u32 {
        u32::MAX.checked_shr(self.prefix_bits.into()).unwrap_or(0)
    }

    pub fn network(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.address.to_bits() & !self.host_mask())
    }

    pub fn broadcast(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.address.to_bits() | self.host_mask())
    }

    pub fn contains(self, ip: IpAddr) -> bool {
        matches!(ip.to_canonical(), IpAddr::V4(ip) if (self.network()..=self.broadcast()).contains(&ip))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network(), self.prefix_bits)
    }
}

impl Denial {
    pub fn covers(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(ip))
    }

    fn listed(&self, separator: &str) -> String {
        let mut subnets: Vec<_> = self.subnets.iter().map(Subnet::to_string).collect();
        subnets.sort();
        subnets.dedup();
        subnets.join(separator)
    }

    pub fn problem(&self, machine: &str) -> String {
        let system = if self.is_macos { "macOS" } else { "the system" };
        let (subnets, error) = (self.listed(", "), &self.error);
        format!("{system} denies Pomona the local network {subnets} on {machine}: {error}")
    }

    /// Apple's exemption for a cable and for Wi-Fi. `-array` would drop the Mac's earlier exemptions.
    pub fn commands(&self) -> Option<[String; 2]> {
        let command = |kind: &str| {
            let key = format!("Allowed{kind}LocalNetworkAddresses");
            format!(
                "sudo defaults write com.apple.network.local-network {key} -array-add {}",
                self.listed(" ")
            )
        };
        self.is_macos.then(|| ["Ethernet", "WiFi"].map(command))
    }

    /// On one line, with its commands in backticks.
    pub fn remedy(&self) -> String {
        match self.commands() {
            Some([wired, wireless]) => {
                format!("run `{wired}` and `{wireless}` on that Mac, then restart the Mac. {TERMS}")
            }
            None => FILTER_REMEDY.to_owned(),
        }
    }

    /// Problem and remedy for a terminal, with each command on a line of its own.
    pub fn explain(&self, machine: &str) -> String {
        let problem = self.problem(machine);
        match self.commands() {
            Some([wired, wireless]) => format!(
                "{problem}\nRun these commands on that Mac, then restart the Mac:\n\n  {wired}\n  {wireless}\n\n{TERMS}."
            ),
            None => format!("{problem}: {FILTER_REMEDY}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(is_macos: bool, subnets: &[([u8; 4], u8, bool)]) -> NetworkCheck {
        let refusal = Refusal { errno: Some(65), error: "No route to host (os error 65)".into() };
        let one = |&(address, prefix_bits, is_denied): &([u8; 4], u8, bool)| SubnetCheck {
            subnet: Subnet { address: address.into(), prefix_bits },
            refusal: is_denied.then(|| refusal.clone()),
            has_sent: !is_denied,
        };
        NetworkCheck { pid: 1, is_macos, subnets: subnets.iter().map(one).collect() }
    }

    #[test]
    fn the_exemption_adds_each_denied_subnet_once_and_states_its_scope() {
        let subnets = [
            ([192, 168, 5, 20], 22, true),
            ([169, 254, 7, 7], 16, true),
            ([192, 168, 6, 31], 22, true),
            ([10, 0, 0, 4], 24, false),
        ];
        let denial = check(true, &subnets).denial().unwrap();
        let [wired, wireless] = denial.commands().unwrap();
        assert_eq!(
            wired,
            "sudo defaults write com.apple.network.local-network AllowedEthernetLocalNetworkAddresses -array-add 169.254.0.0/16 192.168.4.0/22"
        );
        assert_eq!(wireless, wired.replace("Ethernet", "WiFi"));
        for text in [denial.remedy(), denial.explain("mini")] {
            for part in [wired.as_str(), wireless.as_str(), "restart", "exempts every program"] {
                assert!(text.contains(part), "{text}");
            }
        }
        assert!(!denial.is_total);
        for (ip, is_covered) in [
            ("192.168.7.255", true),
            ("::ffff:192.168.4.1", true),
            ("192.168.8.0", false),
            ("10.0.0.5", false),
        ] {
            assert_eq!(denial.covers(ip.parse().unwrap()), is_covered, "{ip}");
        }
    }

    #[test]
    fn only_a_denied_mac_gets_apples_commands() {
        assert_eq!(check(true, &[]).denial(), None);
        assert_eq!(check(true, &[([10, 0, 0, 4], 24, false)]).denial(), None);
        let denial = check(false, &[([10, 0, 0, 4], 24, true)]).denial().unwrap();
        let text = denial.explain("mini");
        assert!(denial.is_total && text.contains("No route to host") && !text.contains("defaults"), "{text}");
    }

    #[test]
    fn another_machines_prefix_may_be_any_number() {
        for (prefix_bits, shown) in [(0, "0.0.0.0/0"), (32, "10.0.0.4/32"), (255, "10.0.0.4/255")] {
            assert_eq!(Subnet { address: [10, 0, 0, 4].into(), prefix_bits }.to_string(), shown);
        }
    }
}
