//! `pomona node add`: installs Pomona on another machine over SSH and joins it, or updates a member.

mod checks;
mod denied;
mod first_copy;
mod joining;
mod package;
mod remote;
mod ssh;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_admin::dials::{DIAL_NODE, Dial};
use pomona_admin::membership::LIST_TOKENS;
use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::{HostPort, ModelName, NodeId};
use serde_json::json;

use self::checks::{Action, Facts, OLDEST_MACOS, Sudo};
use self::package::Package;
use self::remote::Remote;
use self::ssh::Ssh;
use crate::arguments::{AddNode, DRAIN_MINUTES, parse_dial_address};
use crate::client::admin;
use crate::cluster::leases;
use crate::host::interrupt;
use crate::host::wait::try_wait_for;
use crate::terminal::{format, tables};

/// Covers a node's start and several back-offs of a coordinator that dials it.
const CONNECT_TIMEOUT: Duration = Duration::from_mins(2);
/// Time to connect before each look at the service's own network check. A denied one may have another way.
const DENIAL_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// A machine that has passed the checks.
struct NewMachine<'a> {
    config: &'a Config,
    options: &'a AddNode,
    remote: Remote,
    /// The host that SSH connects to.
    host: String,
    facts: Facts,
    package: Package,
    action: Action,
    /// The cluster before this run.
    status: Status,
}

pub(crate) fn run(config: &Config, options: &AddNode, json: bool) -> anyhow::Result<()> {
    let machine = NewMachine::check(config, options)?;
    let outcome = machine.deploy();
    machine.remote.clean();
    let (version, node) = outcome?;
    let is_new = machine.action == Action::Add || machine.facts.unfinished.is_some();
    let named_by_cluster = node.as_ref().filter(|_| is_new && options.name.is_none());
    if let Some(warning) =
        named_by_cluster.and_then(|node| checks::warning_of_namesake(&node.name, &machine.status))
    {
        tables::inform(&format!("warning: {warning}"));
    }

    // Ends the login and removes a packed archive before the long wait for a model.
    drop(machine);

    let brought = match &node {
        Some(node) if is_new && !options.no_pull => first_copy::bring(config, node),
        _ => Ok(None),
    };
    let model = brought.unwrap_or_else(|error| {
        tables::inform(&format!("warning: {error:#}"));
        None
    });
    match (json, &node) {
        (true, _) => tables::print_json(&json!({
            "action": if is_new { "added" } else { "updated" },
            "version": version,
            "node": node.as_ref().map(|node| node.id),
            "name": node.as_ref().map(|node| &node.name),
            "role": node.as_ref().map(|node| node.role),
            "lease": node.as_ref().and_then(|node| node.lease),
            "model": model,
        })),
        (false, Some(node)) => tables::say(&summary(node, &version, is_new, model.as_ref())),
        (false, None) => tables::say(&format!("{} runs Pomona {version}.", options.destination)),
    }
    Ok(())
}

impl<'a> NewMachine<'a> {
    /// Changes nothing, neither there nor in the cluster.
    fn check(config: &'a Config, options: &'a AddNode) -> anyhow::Result<Self> {
        checks::check_options(options)?;
        if let Some(path) = options.package.as_ref().filter(|path| !path.exists()) {
            bail!("there is no {}: give --package an archive, or its folder", path.display());
        }
        let ssh = Ssh::new(options)?;
        let status = admin::status(config)?;
        // Fails unless this machine may operate the cluster.
        admin::get(config, &LIST_TOKENS)?;
        interrupt::watch(|| {})?;

        let (name, host) = (options.destination.as_str(), ssh.host()?);
        tables::inform(&format!("Checking {name}."));
        let remote = Remote::new(ssh)?;
        let facts = remote.probe()?;
        let platform = facts.platform(name)?;
        let action = facts.action(name, &status)?;
        checks::check_role(options, action, &status)?;
        if let Action::Update(node) = action {
            let node = node.and_then(|id| status.node(id));
            facts.check_update(name, node.is_some_and(|node| node.connected))?;
        }
        facts.check_macos(name, OLDEST_MACOS)?;
        facts.check_service(name, std::io::stdin().is_terminal())?;
        let program = std::env::current_exe().and_then(std::fs::canonicalize);
        let program = program.context("cannot find the path of this program")?;
        let package = Package::find(options.package.as_deref(), &program, platform)?;
        facts.check_macos(name, package.oldest_macos)?;
        facts.check_disk(name, package.bytes)?;
        Ok(Self { config, options, remote, host, facts, package, action, status })
    }

    /// The address at which coordinators would dial it.
    fn address(&self) -> anyhow::Result<HostPort> {
        Ok(parse_dial_address(self.options.address.as_deref().unwrap_or(&self.host))?)
    }

    /// Returns the installed version, and the machine's node.
    fn deploy(&self) -> anyhow::Result<(String, Option<NodeStatus>)> {
        let Package { platform, bytes, .. } = &self.package;
        tables::inform(&format!(
            "Copying the package for {} ({} MB).",
            platform.label(),
            bytes.div_ceil(1_000_000)
        ));
        let version = self.remote.stage(&self.package)?;
        let node = match self.action {
            Action::Add => Some(joining::add(self, &version)?),
            Action::Update(node) => self.update(node, &version)?,
        };
        if self.facts.unfinished.is_some() {
            self.remote.finish();
        }
        Ok((version, node))
    }

    /// `pomona update` goes back by itself, so there is nothing to undo.
    fn update(&self, node: Option<NodeId>, version: &str) -> anyhow::Result<Option<NodeStatus>> {
        let node = node.and_then(|id| self.status.node(id));
        // First, because an update can take longer than the old lease has left.
        if let (Some(node), Some(hours)) = (node, self.options.lease_hours) {
            let drain_minutes = node.lease.map_or(DRAIN_MINUTES, |lease| lease.drain_s / 60);
            let terms = leases::terms(hours, drain_minutes);
            admin::call(self.config, &pomona_admin::leases::SET, [&node.id], &terms)?;
            tables::inform(&format!("Its lease now ends in {hours} hours."));
        }
        if let (Some(node), Some(address)) = (node, &self.options.address) {
            let address = Some(parse_dial_address(address)?);
            admin::call(self.config, &DIAL_NODE, [&node.id], &Dial { address })?;
        }
        if self.facts.unfinished.as_deref() == Some(version) {
            tables::inform("Continuing the earlier installation.")
        } else {
            self.replace_programs(version)?
        }
        let Some(node) = node else {
            return Ok(None);
        };
        if !node.connected && !self.facts.is_coordinator {
            denied::check_coordinator(self.config, &self.address()?)?;
            self.start_service()?;
        }
        if self.options.role.is_some_and(|role| role != node.role) {
            tables::inform("It keeps its role, which `pomona node role` changes.");
        }
        if self.options.name.as_ref().is_some_and(|name| *name != node.name) {
            tables::inform("It keeps its name, which `pomona node rename` changes.");
        }
        if !node.connected && !node.refused && self.facts.is_coordinator {
            return Ok(None);
        }
        self.wait_until_connected(node.id).map(Some)
    }

    fn replace_programs(&self, version: &str) -> anyhow::Result<()> {
        tables::inform(&format!("Updating it to Pomona {version}."));
        let updated = if self.facts.is_installed {
            self.remote.update(&self.package, self.facts.sudo)
        } else {
            self.remote.install()
        };
        if updated.as_ref().is_err_and(|error| error.is::<interrupt::Interrupted>()) {
            // The update still reads the temporary folder.
            tables::inform("Waiting for the update to end.");
            let _ = self.remote.settle();
        }
        updated
    }

    fn start_service(&self) -> anyhow::Result<()> {
        tables::inform(match self.facts.sudo {
            Sudo::Password => "Starting its service; sudo asks for the password of that machine.",
            Sudo::Free | Sudo::Missing => "Starting its service.",
        });
        self.remote.start_service(self.facts.sudo)
    }

    fn wait_until_connected(&self, id: NodeId) -> anyhow::Result<NodeStatus> {
        let mut last_look = Instant::now();
        let connected = try_wait_for(CONNECT_TIMEOUT, || {
            // A coordinator that was updated itself is away for a moment.
            let nodes = admin::status(self.config).unwrap_or_default().nodes;
            let node =
                nodes.into_iter().find(|node| node.id == id && node.connected && node.report.is_some());
            if node.is_none() {
                interrupt::check()?;
                if last_look.elapsed() >= DENIAL_POLL_INTERVAL && !self.facts.is_coordinator {
                    denied::check_service(&self.remote)?;
                    last_look = Instant::now();
                }
            }
            anyhow::Ok(node)
        })?;
        connected.with_context(|| {
            format!(
                "the service on {} has not connected within {} s ({}): check its firewall; if coordinators \
                 dial it and its address has changed, give --address",
                self.remote.name(),
                CONNECT_TIMEOUT.as_secs(),
                self.remote.end_of_log().as_deref().unwrap_or("it has no log")
            )
        })
    }
}

fn summary(node: &NodeStatus, version: &str, is_new: bool, model: Option<&ModelName>) -> String {
    let (name, role) = (&node.name, node.role);
    let mut text = match (is_new, model) {
        (false, _) => format!("{name} runs Pomona {version}."),
        (true, Some(model)) => format!("{name} has joined as a {role} machine, and answers with {model}."),
        (true, None) => format!(
            "{name} has joined as a {role} machine. `pomona pull MODEL --node {}` brings it a model.",
            node.id.short()
        ),
    };
    if let Some(lease) = node.lease {
        text.push_str(&format!(" Its lease ends {}.", format::until(lease.ends_s)));
    }
    text
}
