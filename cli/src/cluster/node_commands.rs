//! Commands for one node.

use std::path::Path;
use std::time::Duration;

use pomona_admin::membership::SHOW_NODE;
use pomona_admin::offload::{Comfort, SET_COMFORT};
use pomona_admin::placement::{AvailabilityChange, SET_AVAILABILITY};
use pomona_cluster_config::Config;
use pomona_decide::Availability;

use crate::arguments::NodeCommand;
use crate::client::admin;
use crate::cluster::last_copies::{self, IfBlocked};
use crate::cluster::{connect, dial, leases, membership, node_add};
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::service;
use crate::inspect::nodes;
use crate::terminal::tables;

pub(crate) fn run(
    config: &Config,
    file: Option<&Path>,
    command: &NodeCommand,
    json: bool,
) -> anyhow::Result<()> {
    let or_own = |node: &Option<String>| node.clone().map_or_else(|| Machine::of(config).node_id(), Ok);
    match command {
        NodeCommand::Add(options) => node_add::run(config, options, json),
        NodeCommand::Connect(options) => connect::run(config, options, json),
        NodeCommand::Dial { node, address, .. } => dial::for_node(config, node, address.clone()),
        NodeCommand::Cordon { node } => {
            admin::call(config, &SET_AVAILABILITY, [node], &AvailabilityChange::Cordoned)?;
            tables::say(&format!(
                "{node} gets no new models, and still answers requests; `pomona node drain` moves those."
            ));
            Ok(())
        }
        NodeCommand::Uncordon { node } => uncordon(config, &or_own(node)?, subject(node.as_deref())),
        NodeCommand::Drain { node, within, wait } => {
            let node = or_own(node)?;
            let shown = wait.then(|| admin::call(config, &SHOW_NODE, [&node], &()));
            let wait = shown.transpose()?.map(|shown| IfBlocked::for_role(shown.role));
            drain(config, &node, *within, wait)
        }
        NodeCommand::Approve { node, yes } => membership::approve(config, node, *yes),
        NodeCommand::List { all } => nodes::list_once(config, *all, json),
        NodeCommand::Revoke { node, yes } => membership::revoke(config, node, *yes),
        NodeCommand::Rename { node, name } => membership::rename(config, node, name),
        NodeCommand::Role { node, role } => membership::set_role(config, node, *role),
        NodeCommand::Lease { node, hours: Some(hours), drain_minutes, yes, .. } => {
            leases::set(config, node, *hours, *drain_minutes, *yes)
        }
        NodeCommand::Lease { node, .. } => leases::remove(config, node),
        NodeCommand::Comfort { node, watts, off, .. } => {
            let (comfort, budget) = comfort(*watts, *off);
            admin::call(config, &SET_COMFORT, [&or_own(node)?], &comfort)?;
            tables::say(&format!("{} has {budget}.", subject(node.as_deref())));
            Ok(())
        }
        NodeCommand::InstallService(options) => service::install((config, file), Part::Node, options),
        NodeCommand::UninstallService => service::uninstall(config, Part::Node),
        NodeCommand::Evict { node, yes } => leases::evict(config, node, *yes, json),
    }
}

/// A node that ends its own drain returns to an operator's cordon, if it had one.
fn uncordon(config: &Config, node: &str, subject: &str) -> anyhow::Result<()> {
    let availability = || {
        let nodes = admin::status(config).ok()?.nodes;
        let found = nodes.iter().find(|one| one.name == node || one.id.to_string() == node);
        found.map(|one| one.availability)
    };
    let was_draining = matches!(availability(), Some(Availability::Draining { .. }));
    admin::call(config, &SET_AVAILABILITY, [&node], &AvailabilityChange::Open)?;
    let is_cordoned = was_draining && availability() == Some(Availability::Cordoned);
    tables::say(&if is_cordoned {
        format!("{subject} takes requests again, but no new models: an operator's cordon remains.")
    } else {
        format!("{subject} takes new models and requests.")
    });
    Ok(())
}

/// The setting that the options of `node comfort` mean, and its description.
fn comfort(watts: Option<u16>, off: bool) -> (Comfort, String) {
    match watts {
        Some(watts) => (Comfort::Watts(watts), format!("a power budget of {watts} W")),
        None if off => (Comfort::Off, "no power budget".into()),
        None => (Comfort::Usual, "the default power budget: see `pomona nodes`".into()),
    }
}

fn subject(node: Option<&str>) -> &str {
    node.unwrap_or("This machine")
}

/// Drains a node. With `wait`, returns once it holds no model and other nodes store its last copies.
pub(crate) fn drain(
    config: &Config,
    node: &str,
    within_s: u64,
    wait: Option<IfBlocked>,
) -> anyhow::Result<()> {
    let holdings = last_copies::holdings(config, node)?;
    let name = &holdings.name;
    admin::call(config, &SET_AVAILABILITY, [&node], &AvailabilityChange::Draining { within_s })?;
    for copy in &holdings.last_copies {
        let label = if copy.blocked.is_some() { "At risk" } else { "Copied first" };
        tables::say(&format!("{label}: {copy}."));
    }
    if let Some(if_blocked) = wait {
        last_copies::wait_until_empty(config, node, Duration::from_secs(within_s), if_blocked)?;
        tables::say(&format!("{name} is empty."));
    } else {
        tables::say(&format!("{name} is drained within {within_s} s: `pomona plan show`."));
    }
    Ok(())
}
