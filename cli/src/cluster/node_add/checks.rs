//! Decides from a probe of the other machine whether it can be added or updated. Pure.

use anyhow::{Context, bail, ensure};
use pomona_admin::status::Status;
use pomona_common::{MachineRole, NodeId, limits};

use super::ssh::printable;
use crate::arguments::{AddNode, parse_dial_address};
use crate::host::platform::Platform;
use crate::terminal::format;

/// As in `install.sh`.
pub(super) const OLDEST_MACOS: MacOs = MacOs(14, 0);
/// The archive and two unpacked trees, the staged and the installed one, each up to four times its size.
const DISK_PER_ARCHIVE_BYTE: u64 = 9;
/// Room for state and logs.
const DISK_RESERVE_BYTES: u64 = 1 << 30;
/// From more than the drain at a lease's end, to the ten years that coordinators accept.
const LEASE_HOURS: std::ops::RangeInclusive<f64> = 0.25..=87_600.0;

/// Major and minor version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MacOs(u32, u32);

impl MacOs {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('.');
        let major = numbers.next()?.parse().ok()?;
        Some(Self(major, numbers.next().unwrap_or("0").parse().ok()?))
    }
}

impl std::fmt::Display for MacOs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// How the account becomes root, which a service needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sudo {
    Free,
    Password,
    Missing,
}

#[derive(Debug)]
pub(super) struct Facts {
    /// The output of `uname -sm`.
    system: String,
    macos: Option<MacOs>,
    free_bytes: Option<u64>,
    has_service_manager: bool,
    has_node_service: bool,
    has_coordinator_service: bool,
    cluster: Option<String>,
    node: Option<NodeId>,
    pub(super) sudo: Sudo,
    pub(super) is_installed: bool,
    /// Whether it is installed in `~/.local`, where this command installs it.
    pub(super) has_programs: bool,
    pub(super) has_prefix: bool,
    pub(super) has_state: bool,
    pub(super) is_coordinator: bool,
    /// The version that an earlier run has installed, if that run ended with a denial of the local network.
    pub(super) unfinished: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Add,
    /// With its node, which a coordinator's machine may lack.
    Update(Option<NodeId>),
}

/// The last value that `remote.sh` has printed under this name, unless it is empty.
pub(super) fn fact<'a>(output: &'a str, name: &str) -> Option<&'a str> {
    let start = format!("pomona:{name}=");
    let value = output.lines().rev().find_map(|line| line.strip_prefix(&start))?;
    Some(value.trim()).filter(|value| !value.is_empty())
}

impl Facts {
    pub(super) fn parse(output: &str) -> Self {
        let get = |name: &str| fact(output, name);
        let free_kib = get("free_kib").and_then(|text| text.parse::<u64>().ok());
        Self {
            system: printable(get("system").unwrap_or("an unknown system")),
            macos: get("macos").and_then(MacOs::parse),
            free_bytes: free_kib.map(|kib| kib.saturating_mul(1024)),
            has_service_manager: get("manager").is_some(),
            has_node_service: get("node_service").is_some(),
            has_coordinator_service: get("coordinator_service").is_some(),
            cluster: get("cluster").map(str::to_owned),
            node: get("node").and_then(|text| text.parse().ok()),
            sudo: match get("sudo") {
                Some("free") => Sudo::Free,
                Some("password") => Sudo::Password,
                _ => Sudo::Missing,
            },
            is_installed: get("program").is_some(),
            has_programs: get("programs").is_some(),
            has_prefix: get("prefix").is_some(),
            has_state: get("state").is_some(),
            is_coordinator: get("coordinator").is_some(),
            unfinished: get("unfinished").map(printable),
        }
    }

    pub(super) fn platform(&self, name: &str) -> anyhow::Result<Platform> {
        match self.system.as_str() {
            "Darwin arm64" => Ok(Platform::Mac),
            "Linux x86_64" => Ok(Platform::LinuxX86),
            "Linux aarch64" => Ok(Platform::LinuxArm),
            "Darwin x86_64" => bail!(
                "{name} has an Intel processor, or its shell runs under Rosetta: use a Mac with Apple silicon"
            ),
            other => bail!("{name} runs {other}: use a Mac with Apple silicon, or Linux on x86-64 or Arm"),
        }
    }

    /// A machine whose node was revoked is added again.
    pub(super) fn action(&self, name: &str, status: &Status) -> anyhow::Result<Action> {
        if self.cluster.is_none() && !self.is_coordinator {
            return Ok(Action::Add);
        }
        let way_out = if self.is_coordinator {
            "join it there with `pomona join TOKEN --replace`"
        } else {
            "run `pomona leave` there first"
        };
        ensure!(
            self.cluster == status.cluster.map(|cluster| cluster.to_string()),
            "{name} belongs to another cluster: {way_out}"
        );
        let node = self.node.filter(|id| status.node(*id).is_some());
        Ok(if node.is_some() || self.is_coordinator { Action::Update(node) } else { Action::Add })
    }

    /// `pomona update` starts only services again, and replaces only the programs of an installation.
    pub(super) fn check_update(&self, name: &str, is_connected: bool) -> anyhow::Result<()> {
        ensure!(
            !self.is_coordinator || self.has_coordinator_service,
            "the coordinator on {name} is no service, so an update from here would leave it stopped: update it there"
        );
        ensure!(
            !is_connected || self.has_node_service,
            "the node on {name} is no service, so an update from here would leave it stopped: run `pomona down` \
             there and this command again, which then installs one"
        );
        ensure!(
            self.is_installed || !(self.has_node_service || self.has_coordinator_service),
            "{name} runs a Pomona that is neither in ~/.local nor on the PATH of an SSH command: update it there"
        );
        Ok(())
    }

    pub(super) fn check_service(&self, name: &str, has_terminal: bool) -> anyhow::Result<()> {
        ensure!(
            self.has_service_manager,
            "{name} has neither launchd nor systemd: join it with `pomona token create`, and start it yourself"
        );
        match self.sudo {
            Sudo::Missing => {
                bail!("{name} has no sudo, which the service needs: install it, or log in as root")
            }
            Sudo::Password if !has_terminal => bail!(
                "sudo on {name} asks for a password: run this command in a terminal, or allow sudo there without one"
            ),
            Sudo::Free | Sudo::Password => Ok(()),
        }
    }

    /// `needed` is above [`OLDEST_MACOS`] for an installation that has kept only a later build of MLX.
    pub(super) fn check_macos(&self, name: &str, needed: MacOs) -> anyhow::Result<()> {
        let Some(macos) = self.macos else {
            return Ok(());
        };
        ensure!(
            macos >= OLDEST_MACOS,
            "{name} has macOS {macos}, and Pomona needs {OLDEST_MACOS}: run Software Update there"
        );
        ensure!(
            macos >= needed,
            "{name} has macOS {macos}, and this Mac's installation needs {needed}: give --package the dist folder, which `cargo xtask dist` makes"
        );
        Ok(())
    }

    pub(super) fn check_disk(&self, name: &str, archive_bytes: u64) -> anyhow::Result<()> {
        let needed = archive_bytes.saturating_mul(DISK_PER_ARCHIVE_BYTE).saturating_add(DISK_RESERVE_BYTES);
        // If `df` does not tell, a full disk fails the copy.
        let free = self.free_bytes.unwrap_or(u64::MAX);
        ensure!(
            free >= needed,
            "{name} has {} of free disk, and the installation needs {}: free some space there",
            format::gib(free as f64),
            format::gib(needed as f64)
        );
        Ok(())
    }
}

/// Checks what needs no login.
pub(super) fn check_options(options: &AddNode) -> anyhow::Result<()> {
    ensure!(
        options.lease_hours.is_none_or(|hours| LEASE_HOURS.contains(&hours)),
        "--lease-hours takes {} to {} hours",
        LEASE_HOURS.start(),
        LEASE_HOURS.end()
    );
    let is_name = |name: &str| {
        (1..=limits::NODE_NAME_CHARS).contains(&name.chars().count()) && !name.contains(char::is_control)
    };
    ensure!(
        options.name.as_deref().is_none_or(is_name),
        "--name takes 1 to {} characters, and no control characters",
        limits::NODE_NAME_CHARS
    );
    if let Some(address) = &options.address {
        parse_dial_address(address).context("--address")?;
    }
    Ok(())
}

/// Checks the options against the machine's place in the cluster.
pub(super) fn check_role(options: &AddNode, action: Action, status: &Status) -> anyhow::Result<()> {
    let Action::Update(node) = action else {
        ensure!(
            options.lease_hours.is_none() || options.role == Some(MachineRole::Rented),
            "only a rented machine has a lease: add --role rented"
        );
        let name = options.name.as_deref();
        if let Some(node) = status.nodes.iter().find(|node| Some(node.name.as_str()) == name) {
            ensure!(
                node.connected,
                "{}, and repeat this command; otherwise choose another --name",
                reinstall_advice(&node.name)
            );
            bail!("another node is called `{}`: choose another --name", node.name);
        }
        return Ok(());
    };
    if options.lease_hours.is_some() {
        let node = node.and_then(|id| status.node(id));
        node.filter(|node| node.role == MachineRole::Rented).context(
            "this member is not rented, so it has no lease: leave out --lease-hours, or run `pomona node role` first",
        )?;
    }
    Ok(())
}

/// Warns if a new node got a number after its name, because an absent member has that name.
pub(super) fn warning_of_namesake(new_name: &str, before: &Status) -> Option<String> {
    let (plain, number) = new_name.rsplit_once('-')?;
    number.parse::<u32>().ok()?;

    let namesake = before.nodes.iter().find(|node| node.name == plain && !node.connected)?;
    Some(reinstall_advice(&namesake.name))
}

fn reinstall_advice(name: &str) -> String {
    format!(
        "the member `{name}` is not connected. If this is that Mac after a reinstall, run `pomona node remove {}`",
        pomona_admin::shell_word(name)
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use pomona_common::ClusterId;

    use super::*;
    use crate::inspect::status::fixtures;

    const MAC: &str =
        "system=Darwin arm64\nmacos=15.3.1\nmanager=/bin/launchctl\nfree_kib=4000000\nsudo=password";

    /// A Mac with these changes.
    fn facts(changes: &str) -> Facts {
        let lines = MAC.lines().chain(changes.lines());
        let lines: Vec<_> = lines.map(|line| format!("pomona:{line}")).collect();
        Facts::parse(&format!("sudo=free\nWelcome!\n{}", lines.join("\r\n")))
    }

    fn status() -> Status {
        Status {
            cluster: Some(ClusterId::from_bits(7)),
            nodes: vec![fixtures::node("mini", &[])],
            ..Status::default()
        }
    }

    fn options(line: &str) -> AddNode {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            options: AddNode,
        }
        Line::parse_from(["add", "ada@mini"].into_iter().chain(line.split_whitespace())).options
    }

    #[test]
    fn unfit_machines_are_refused_with_the_way_out() {
        let check = |changes: &str, has_terminal: bool, needed: MacOs| {
            let facts = facts(changes);
            facts.platform("mini")?;
            facts.check_service("mini", has_terminal)?;
            facts.check_macos("mini", needed)?;
            facts.check_disk("mini", 100_000_000)
        };
        check("", true, MacOs(15, 0)).unwrap();
        check("sudo=free\nfree_kib=", false, OLDEST_MACOS).unwrap();
        for (changes, has_terminal, needed, advice) in [
            ("system=Darwin x86_64", true, OLDEST_MACOS, "Intel"),
            ("system=FreeBSD amd64", true, OLDEST_MACOS, "runs FreeBSD"),
            ("manager=", true, OLDEST_MACOS, "token create"),
            ("sudo=missing", true, OLDEST_MACOS, "as root"),
            ("", false, OLDEST_MACOS, "in a terminal"),
            ("macos=13.7", true, OLDEST_MACOS, "Software Update"),
            ("macos=26.1", true, MacOs(26, 2), "--package the dist folder"),
            ("free_kib=1500000", true, OLDEST_MACOS, "1.43 GiB of free disk"),
        ] {
            let error = check(changes, has_terminal, needed).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn members_are_updated_and_other_clusters_are_left_alone() {
        let action = |cluster: u128, node: u128, more: &str| {
            let (cluster, node) = (ClusterId::from_bits(cluster), NodeId::from_bits(node));
            let found = facts(&format!("cluster={cluster}\nnode={node}\n{more}")).action("mini", &status());
            found.map_err(|error| error.to_string())
        };
        assert_eq!(facts("").action("mini", &status()).unwrap(), Action::Add);
        assert_eq!(action(7, 1, ""), Ok(Action::Update(Some(NodeId::from_bits(1)))));
        assert_eq!(action(7, 2, ""), Ok(Action::Add), "revoked");
        assert_eq!(action(7, 2, "coordinator=yes"), Ok(Action::Update(None)));
        assert!(action(8, 1, "").unwrap_err().contains("pomona leave"));
        assert!(action(8, 1, "coordinator=yes").unwrap_err().contains("--replace"));
    }

    #[test]
    fn an_update_that_would_leave_a_part_stopped_or_old_is_refused() {
        for (changes, is_connected, is_accepted) in [
            ("program=p\nnode_service=yes", true, true),
            ("program=p", false, true),
            ("", false, true),
            ("program=p", true, false),
            ("node_service=yes", true, false),
            ("program=p\ncoordinator=yes\ncoordinator_service=yes", false, true),
            ("program=p\ncoordinator=yes\nnode_service=yes", true, false),
        ] {
            let checked = facts(changes).check_update("mini", is_connected);
            assert_eq!(checked.is_ok(), is_accepted, "{changes} {is_connected}");
        }
    }

    #[test]
    fn an_address_that_cannot_be_dialled_fails_before_the_login() {
        for address in ["10.1", "mac:0", "mac:70000", "a..b"] {
            assert!(check_options(&options(&format!("--address {address}"))).is_err(), "{address}");
        }
        check_options(&options("--address 2001:db8::1")).unwrap();
    }

    #[test]
    fn options_that_a_coordinator_would_refuse_fail_before_the_copy() {
        let member = Action::Update(Some(NodeId::from_bits(1)));
        for (line, action, is_accepted) in [
            ("--role rented --lease-hours 720 --name new", Action::Add, true),
            ("--lease-hours 720", Action::Add, false),
            ("--role rented --lease-hours 0.1", Action::Add, false),
            ("--role rented --lease-hours NaN", Action::Add, false),
            ("--name=", Action::Add, false),
            ("--address a/b", Action::Add, false),
            ("--name mini", Action::Add, false),
            ("--name mini", member, true),
            ("--role rented --lease-hours 720", member, false),
        ] {
            let options = options(line);
            let checked = check_options(&options).and_then(|()| check_role(&options, action, &status()));
            assert_eq!(checked.is_ok(), is_accepted, "{line}");
        }
    }

    #[test]
    fn only_an_absent_namesake_is_taken_for_a_reinstall() {
        let mut before = status();
        assert_eq!(warning_of_namesake("mini-2", &before), None);

        before.nodes[0].connected = false;
        assert!(warning_of_namesake("mini-2", &before).unwrap().ends_with("`pomona node remove mini`"));
        assert_eq!(warning_of_namesake("mini-b", &before), None);
    }
}
