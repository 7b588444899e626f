//! Several networks of the test's own: a public one, and private ones behind NAT. Each is a /24 with its gateway at
//! `.1`, and none has a route to this machine's network. Needs root and nftables.

use std::net::Ipv4Addr;

use super::{command_on, ip};

/// As an office's or a home's router: connections go out under its address, and none comes in.
const ROUTER_RULES: &str = r#"table ip router {
    chain translate { type nat hook postrouting priority 100; oifname "eth0" masquerade; }
    chain inbound { type filter hook prerouting priority 0; iifname "eth0" ct state != { established, related } drop; }
}"#;

/// Networks and hosts, known by names of at most 15 letters; gone with the value.
pub struct Internet {
    names: Vec<&'static str>,
}

impl Internet {
    /// The name of the public network.
    pub const PUBLIC: &str = "internet";
    /// Its gateway, which forwards nothing. The range is reserved for documentation.
    pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

    /// The public network, without hosts.
    #[expect(clippy::new_without_default, reason = "it changes the system")]
    pub fn new() -> Self {
        let mut internet = Self { names: Vec::new() };
        internet.add_network(Self::PUBLIC, Self::GATEWAY, false);
        internet
    }

    /// The namespace of a host, or of a network's gateway.
    pub fn namespace(name: &str) -> String {
        format!("pom{}{name}", std::process::id())
    }

    /// Adds a private network, whose router has this public address.
    pub fn add_private(&mut self, name: &'static str, gateway: Ipv4Addr, public: Ipv4Addr) {
        self.add_network(name, gateway, true);
        self.connect(name, Self::PUBLIC, public);
        run(name, "nft", &[ROUTER_RULES]);
    }

    pub fn add_host(&mut self, name: &'static str, network: &str, address: Ipv4Addr) {
        self.add_namespace(name);
        self.connect(name, network, address);
    }

    /// Takes a host to another network. Its interface stays the same, as with Wi-Fi.
    pub fn move_host(&self, host: &str, from: &str, to: &str, address: Ipv4Addr) {
        configure(from, &format!("link set dev {host} netns {}", Self::namespace(to)));
        configure(to, &format!("link set dev {host} master br0 up"));
        self.set_address(host, address);
    }

    /// Gives a host another address, as a DHCP server would.
    pub fn set_address(&self, host: &str, address: Ipv4Addr) {
        let [a, b, c, _] = address.octets();
        configure(host, "addr flush dev eth0 scope global");
        configure(host, &format!("addr add {address}/24 dev eth0"));
        configure(host, &format!("route replace default via {a}.{b}.{c}.1"));
    }

    fn add_namespace(&mut self, name: &'static str) {
        let made = ip(&["netns", "add", &Self::namespace(name)]);
        assert!(made, "network namespaces need root");
        self.names.push(name);
        configure(name, "link set lo up");
    }

    fn add_network(&mut self, name: &'static str, gateway: Ipv4Addr, forwards: bool) {
        self.add_namespace(name);
        configure(name, "link add br0 type bridge");
        configure(name, &format!("addr add {gateway}/24 dev br0"));
        configure(name, "link set br0 up");
        let forwarding = format!("echo {} >/proc/sys/net/ipv4/ip_forward", u8::from(forwards));
        run(name, "sh", &["-c", &forwarding]);
    }

    fn connect(&self, host: &str, network: &str, address: Ipv4Addr) {
        let peer = format!("peer name eth0 netns {}", Self::namespace(host));
        configure(network, &format!("link add name {host} type veth {peer}"));
        configure(network, &format!("link set dev {host} master br0 up"));
        configure(host, "link set eth0 up");
        self.set_address(host, address);
    }
}

impl Drop for Internet {
    fn drop(&mut self) {
        for name in &self.names {
            ip(&["netns", "del", &Self::namespace(name)]);
        }
    }
}

fn configure(name: &str, line: &str) {
    run(name, "ip", &line.split(' ').collect::<Vec<_>>());
}

fn run(name: &str, program: &str, arguments: &[&str]) {
    let mut command = command_on(&Internet::namespace(name), program);
    let output = command.args(arguments).output().expect("iproute2");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}");
}
