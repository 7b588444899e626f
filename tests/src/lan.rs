//! A LAN of the test's own: network namespaces as hosts on a bridge in one more namespace, so
//! that nothing of this machine's network is touched. Needs root.

mod denial;
mod internet;

use std::ffi::OsStr;
use std::process::{ChildStdin, Command, Stdio};

use pomona_rig::Process;

pub use denial::Denial;
pub use internet::Internet;

/// The bridge and its hosts; gone with the value.
pub struct Lan {
    name: String,
    hosts: Vec<String>,
}

impl Lan {
    /// A bridge without hosts.
    #[expect(clippy::new_without_default, reason = "it changes the system")]
    pub fn new() -> Self {
        let lan = Self { name: format!("pom{}", std::process::id()), hosts: Vec::new() };
        let switch = lan.switch();
        let made = ip(&["netns", "add", &switch])
            && ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"])
            && ip(&["-n", &switch, "link", "set", "br0", "up"]);
        assert!(made, "network namespaces need root");
        lan
    }

    /// Adds a host with an address of 10.77.0.0/16; gives its namespace.
    pub fn host(&mut self, address: &str) -> String {
        let (namespace, switch) = (format!("{}h{}", self.name, self.hosts.len()), self.switch());
        let port = format!("port{}", self.hosts.len());
        self.hosts.push(namespace.clone());
        let done = ip(&["netns", "add", &namespace])
            && ip(&[
                "-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns",
                &namespace,
            ])
            && ip(&["-n", &switch, "link", "set", &port, "master", "br0"])
            && ip(&["-n", &switch, "link", "set", &port, "up"])
            && ip(&["-n", &namespace, "link", "set", "lo", "up"])
            && ip(&["-n", &namespace, "link", "set", "eth0", "up"]);
        assert!(done, "no host could be made");
        self.address(&namespace, address);
        namespace
    }

    /// Gives a host another address, as a DHCP server would.
    pub fn address(&self, namespace: &str, address: &str) {
        let done = ip(&["-n", namespace, "addr", "flush", "dev", "eth0"])
            && ip(&["-n", namespace, "addr", "add", &format!("{address}/16"), "dev", "eth0"])
            && ip(&["-n", namespace, "route", "replace", "default", "dev", "eth0"]);
        assert!(done, "{namespace} got no address");
    }

    /// Lets a host speak only with hosts that are not isolated, as guest networks do.
    pub fn isolate(&self, host: usize) {
        self.set_port(host, &["type", "bridge_slave", "isolated", "on"]);
    }

    /// What a host sends to an address is lost, or goes there again; what comes from there arrives.
    pub fn cut(&self, namespace: &str, to: &str, cut: bool) {
        let what = if cut { "replace" } else { "del" };
        assert!(ip(&["-n", namespace, "route", what, "blackhole", to]));
    }

    /// Limits what a host sends to a rate such as `1gbit`. Packets queue for up to 10 ms.
    pub fn shape(&self, namespace: &str, rate: &str) {
        let mut tc = command_on(namespace, "tc");
        tc.args(["qdisc", "replace", "dev", "eth0", "root", "tbf", "rate", rate]);
        let shaped = tc.args(["burst", "256kb", "latency", "10ms"]).status();
        assert!(shaped.is_ok_and(|status| status.success()), "shaping needs tc and the kernel's sch_tbf");
    }

    /// Plugs a host's cable in or out.
    pub fn plug(&self, host: usize, plugged: bool) {
        let state = if plugged { "up" } else { "down" };
        self.set_port(host, &[state]);
    }

    fn set_port(&self, host: usize, how: &[&str]) {
        let (switch, port) = (self.switch(), format!("port{host}"));
        assert!(ip(&[&["-n", &switch, "link", "set", &port], how].concat()));
    }

    fn switch(&self) -> String {
        format!("{}sw", self.name)
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for namespace in self.hosts.iter().chain([&self.switch()]) {
            ip(&["netns", "del", namespace]);
        }
    }
}

/// A command that runs a program on a host.
pub fn command_on(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(program);
    command
}

/// This test program in another role on a host, which its first argument names; it ends with the
/// value.
pub struct HelperProcess(Process);

impl HelperProcess {
    /// Starts it; its standard input is a pipe.
    pub fn start(namespace: &str, arguments: &[&str]) -> Self {
        let own = std::env::current_exe().expect("this program");
        let mut command = command_on(namespace, own);
        let started = Process::spawn(command.args(arguments).stdin(Stdio::piped()));
        Self(started.expect("this program starts again").without_grace())
    }

    pub fn input(&mut self) -> &mut ChildStdin {
        self.0.child().stdin.as_mut().expect("a pipe")
    }
}

fn ip(arguments: &[&str]) -> bool {
    let status = Command::new("ip").args(arguments).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
