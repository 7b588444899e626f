//! Joins, installs and starts a new machine, or undoes all of that. Only a denial of the local network undoes nothing.
//!
//! The staged program joins before anything is installed, so a closed port replaces no earlier installation.

use anyhow::{Context, bail};
use pomona_admin::membership::{self as api, CreatedToken, TokenRequest};
use pomona_admin::status::NodeStatus;
use pomona_common::{HostPort, MachineRole, NodeId, TokenId};
use pomona_link::LinkError;

use super::NewMachine;
use super::checks::Sudo;
use super::denied::{self, Denied};
use crate::arguments::DRAIN_MINUTES;
use crate::client::admin::call;
use crate::cluster::{dial, leases};
use crate::configure::listen;
use crate::host::interrupt;
use crate::host::machine::Machine;
use crate::terminal::tables;

/// The token is created after the copy, and only has to last for the attempts to join.
const TOKEN_LIFE_S: u64 = 300;
/// Each coordinator that does not answer costs a timeout.
const MAX_DIRECT_ATTEMPTS: usize = 3;

/// The changes that this run has begun.
#[derive(Default)]
struct Changes {
    token: Option<TokenId>,
    node: Option<NodeId>,
    has_programs: bool,
    has_service: bool,
}

pub(super) fn add(machine: &NewMachine<'_>, version: &str) -> anyhow::Result<NodeStatus> {
    let mut changes = Changes::default();
    apply(machine, version, &mut changes).map_err(|error| {
        if error.is::<Denied>() {
            machine.remote.postpone();
            return error;
        }
        match undo(machine, &changes) {
            Ok(()) => error,
            Err(left) => anyhow::anyhow!("{error:#}; {left:#}"),
        }
    })
}

fn apply(machine: &NewMachine<'_>, version: &str, changes: &mut Changes) -> anyhow::Result<NodeStatus> {
    let (config, options, address) = (machine.config, machine.options, machine.address()?);
    let request = TokenRequest {
        ttl_s: Some(TOKEN_LIFE_S),
        role: Some(options.role.unwrap_or(MachineRole::Rack).to_string()),
        name: options.name.clone().unwrap_or_default(),
        lease: options.lease_hours.map(|hours| leases::terms(hours, DRAIN_MINUTES)),
        ..TokenRequest::default()
    };
    let mut token = call(config, &api::CREATE_TOKEN, [], &request)?;
    changes.token = Some(token.details.id);
    if token.coordinator.ip().is_loopback() && !is_loopback(&address) && Machine::of(config).has_coordinator()
    {
        token.coordinator = listen::open_quic(config)?;
    }
    denied::check_coordinator(config, &address)?;
    let node = join(machine, &token, &address)?;
    changes.node = Some(node);
    // The SSH login has shown which machine this is, as comparing its key's words would.
    if !call(config, &api::SHOW_NODE, [&node], &())?.approved {
        call(config, &api::APPROVE_NODE, [&node], &())?;
    }

    tables::inform(&format!("Installing Pomona {version} in ~/.local."));
    changes.has_programs = true;
    machine.remote.install()?;
    changes.has_service = true;
    machine.start_service()?;
    machine.wait_until_connected(node)
}

/// `address` is where coordinators dial the machine if it reaches none of them.
fn join(machine: &NewMachine<'_>, token: &CreatedToken, address: &HostPort) -> anyhow::Result<NodeId> {
    let (remote, name) = (&machine.remote, machine.remote.name());
    let others = machine.status.coordinators.iter().filter(|one| one.connected && !one.this);
    let others = others.filter_map(|one| one.address);
    let mut failure = String::new();
    for coordinator in std::iter::once(token.coordinator).chain(others).take(MAX_DIRECT_ATTEMPTS) {
        tables::inform(&format!("Joining at {coordinator}."));
        match remote.join(&token.token, &["--coordinator", &coordinator.to_string()])? {
            Ok(node) => return Ok(node),
            Err(reason) if LinkError::means_refused(&reason) => bail!("{name} cannot join: {reason}"),
            Err(reason) => failure = reason,
        }
    }
    tracing::debug!(failure, "no direct join");

    // The default, `rack`, would give a provider's Mac the API keys, caches and batch files.
    if machine.options.role.is_none() {
        bail!(
            "{name} reaches no coordinator, so it may not be your own: add `--role rented --lease-hours HOURS`, or \
             `--role rack` for a Mac of your own"
        );
    }
    tables::inform(&format!("It reaches no coordinator, so they dial it at {address}."));
    dial::for_token(machine.config, &token.details.id, address).with_context(|| {
        format!("{name} reaches no coordinator, and they cannot dial {address} (--address gives another)")
    })?;
    interrupt::check()?;
    let option = format!("--dial-back={}", dial::listen_address(address));
    match remote.join(&token.token, &[&option])? {
        Ok(node) => Ok(node),
        // The same error on both paths has nothing to do with the network.
        Err(reason) if LinkError::means_refused(&reason) || reason == failure => {
            bail!("{name} cannot join: {reason}")
        }
        Err(reason) => {
            tracing::debug!(reason, "no join by dial-back");
            let port = address.port();
            bail!(
                "{name} reaches no coordinator, and none reaches it at {address}: open UDP port {port} on that \
                 machine and in its provider's firewall, or give its public address with --address"
            )
        }
    }
}

/// The error says what is left, and how to remove it.
fn undo(machine: &NewMachine<'_>, changes: &Changes) -> anyhow::Result<()> {
    let Some(token) = changes.token else {
        return Ok(());
    };
    let (config, remote, facts) = (machine.config, &machine.remote, &machine.facts);
    tables::inform("Undoing the changes.");
    // Refused once the token is used; one that cannot be revoked expires within minutes.
    let is_unused = call(config, &api::REVOKE_TOKEN, [&token], &()).is_ok();
    let settled = remote.settle();
    let node = changes.node.or(settled.ok().flatten());
    // An id that was listed before belongs to another machine.
    let node = node.filter(|node| !is_unused && machine.status.node(*node).is_none());

    let parts = [
        ("membership", !is_unused),
        ("programs", changes.has_programs && !facts.has_programs),
        ("prefix", !facts.has_prefix),
        ("state", !facts.has_state),
    ];
    let parts: Vec<_> = parts.into_iter().filter_map(|(part, is_new)| is_new.then_some(part)).collect();
    let sudo = if changes.has_service { facts.sudo } else { Sudo::Free };
    let removed = remote.undo(&parts, sudo);
    // Last: a revoked rented node deletes its membership, and `pomona leave` would no longer remove its service.
    if let Some(node) = node {
        call(config, &api::REVOKE_NODE, [&node], &())
            .with_context(|| format!("the node may still be listed, so run `pomona node revoke {node}`"))?;
    }
    match removed {
        Err(_) if !is_unused => bail!(
            "{} keeps files of this attempt, so run this command again, or `pomona uninstall` there",
            remote.name()
        ),
        _ => Ok(()),
    }
}

fn is_loopback(address: &HostPort) -> bool {
    address.host() == "localhost" || address.socket_addr().is_some_and(|at| at.ip().is_loopback())
}
