//! `pomona leave`: drains this machine's node, has it revoked, and stops it.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_admin::membership as api;
use pomona_admin::placement::{AvailabilityChange, NodeHoldings, SET_AVAILABILITY};
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::NodeRefusal;
use pomona_node::reach::{ClusterMembership, belonging};

use crate::arguments::Leave;
use crate::client::admin::{call, own_status};
use crate::cluster::departure::Departure;
use crate::cluster::job_losses;
use crate::cluster::last_copies::{IfBlocked, holdings, name_losses, wait_until_empty};
use crate::cluster::node_commands::drain;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::{process, service};
use crate::lifecycle::join::is_accepted;
use crate::terminal::prompt::{confirmed, require_yes};
use crate::terminal::tables;

/// A call that fails later than this met a frozen coordinator, and a probe would only add to the wait.
const PROMPT_FAILURE: Duration = Duration::from_secs(2);
const UNINSTALL_DRAIN: Duration = Duration::from_mins(1);

pub(crate) fn run(config: &Config, options: &Leave) -> anyhow::Result<()> {
    if Machine::of(config).has_coordinator() {
        bail!(
            "this machine has a coordinator, which the cluster depends on; nothing was changed. `pomona node drain NAME` \
             empties its node, `pomona coordinator move` hands the cluster to other coordinators, and `pomona down` stops it"
        );
    }
    let own = belonging(config)?.context("this machine is in no cluster")?;
    let node = own.node.to_string();
    let is_graceful = !options.force && can_drain(config, &own)?;
    let is_duplicate = options.force && is_duplicate(config);
    // The jobs of a shared identity stay with the other machine.
    if !is_duplicate {
        job_losses::announce_of_node(config, &node);
    }
    let question =
        "Leave the cluster? Joining again needs a new token, and a rented machine deletes its models. [y/N] ";
    if !options.yes {
        require_yes(question)?;
    }
    if is_graceful {
        empty(config, &node, options)?;
        let departure = Departure::of_node(config, &node);
        revoke(config, &own)?;
        departure.report();
    }
    process::stop(config, Part::Node)?;
    // First, so that a failure here leaves a command that can be repeated.
    if service::is_installed(config, Part::Node) {
        service::uninstall(config, Part::Node)?;
    }
    pomona_node::leave_cluster(config)?;
    tables::say("This machine has left the cluster.");
    if is_duplicate {
        tables::say("The other machine with its identity stays in the cluster.");
    } else if options.force {
        tables::say(&format!("The cluster still lists it: {}.", removal_advice(&node)));
    }
    Ok(())
}

/// Whether the coordinators refuse the running node because another process has its identity.
fn is_duplicate(config: &Config) -> bool {
    let causes = own_status(config).map_or_default(|own| own.value.not_ready);
    causes.iter().any(|cause| NodeRefusal::in_message(cause) == Some(NodeRefusal::Duplicate))
}

/// A copy that is stopped, or has connected first, cannot know of its original, which a removal would revoke.
pub(crate) fn removal_advice(node: &str) -> String {
    format!(
        "an operator runs `pomona node remove {node}`, unless this state folder is a copy of a machine's that stays"
    )
}

/// Drains and revokes the node. False if the cluster cannot be told, so that it still lists the node.
pub(crate) fn before_uninstall(config: &Config, yes: bool) -> anyhow::Result<bool> {
    let Ok(Some(own)) = belonging(config) else {
        return Ok(false);
    };
    let node = own.node.to_string();
    match can_drain(config, &own) {
        Ok(true) => {}
        Ok(false) => return Ok(true),
        Err(error) => {
            tables::inform(&format!("The cluster cannot be told: {}.", error.root_cause()));
            return Ok(false);
        }
    }
    tables::inform("Draining: answers and last copies of models move to other nodes.");
    let within_s = UNINSTALL_DRAIN.as_secs();
    // A rented machine deletes its models when it leaves; others keep them on their disks.
    let if_blocked = if crate::client::admin::status(config).is_ok_and(|status| status.restricted) {
        IfBlocked::Fail
    } else {
        IfBlocked::Warn
    };
    let drained = call(config, &SET_AVAILABILITY, [&node], &AvailabilityChange::Draining { within_s })
        .and_then(|_| wait_until_empty(config, &node, UNINSTALL_DRAIN, if_blocked));
    if let Err(error) = drained {
        tables::inform(&format!("warning: {error:#}."));
        if yes && let Ok(held) = holdings(config, &node) {
            require_no_owner_in_the_way(&held)?;
        }
        if !yes && !confirmed("Leave anyway? [y/N] ")? {
            bail!("nothing was removed, and this machine stays drained: `pomona node uncordon` ends that");
        }
    }
    let departure = Departure::of_node(config, &node);
    Ok(revoke(config, &own).map(|_| departure.report()).is_ok())
}

/// Names the node's last copies. False if the node is revoked already, so that only this machine's part is left.
fn can_drain(config: &Config, own: &ClusterMembership) -> anyhow::Result<bool> {
    let began = Instant::now();
    let held = match holdings(config, &own.node.to_string()) {
        Ok(held) => held,
        Err(error) => {
            if began.elapsed() < PROMPT_FAILURE && is_accepted(config, own) == Some(false) {
                return Ok(false);
            }
            return Err(error.context(
                "cannot drain this machine, so nothing was changed (--force leaves without the cluster)",
            ));
        }
    };
    for copy in &held.last_copies {
        tables::inform(&format!("Only here: {copy}."));
    }
    Ok(true)
}

/// Drains the node. Last copies that no other node can take are given up only with consent.
fn empty(config: &Config, node: &str, options: &Leave) -> anyhow::Result<()> {
    tables::inform("Draining: answers and last copies of models move to other nodes.");
    let Err(error) = drain(config, node, options.within, Some(IfBlocked::Fail)) else {
        return Ok(());
    };
    let held = holdings(config, node)?;
    if !is_stuck(&held) {
        return Err(error.context("this machine has not left"));
    }
    if options.yes {
        require_no_owner_in_the_way(&held)?;
    }

    name_losses(config, &held, "The cluster loses");
    if !options.yes && !confirmed("Leave anyway? [y/N] ")? {
        bail!(
            "this machine has not left, and stays drained: `pomona node uncordon {}` ends that",
            shell_word(&held.name)
        );
    }
    Ok(())
}

/// `--yes` gives up the models that no machine could keep, but none that an owner's setting would save.
fn require_no_owner_in_the_way(held: &NodeHoldings) -> anyhow::Result<()> {
    let Some(copy) = held.last_copies.iter().find(|copy| copy.awaits_owner) else {
        return Ok(());
    };

    bail!(
        "this machine has not left, because it has the last copy of {model} that the team can use, and only a machine \
         whose owner declines could keep it. Run `pomona config set node.share always` there, add a node, or give the \
         model up with `pomona rm {model}` here, and repeat the command. `pomona node uncordon {}` ends the drain",
        shell_word(&held.name),
        model = copy.model,
    )
}

/// Whether waiting longer would save no model.
fn is_stuck(held: &NodeHoldings) -> bool {
    held.connected
        && !held.last_copies.is_empty()
        && held.last_copies.iter().all(|copy| copy.blocked.is_some())
}

/// `own` was read before: a rented node deletes its credentials as soon as it is revoked.
fn revoke(config: &Config, own: &ClusterMembership) -> anyhow::Result<()> {
    match call(config, &api::LEAVE, [&own.node], &()) {
        // The revocation closes the session that carries the response.
        Err(error) if is_accepted(config, own) != Some(false) => {
            Err(error.context("this machine is drained, but has not left: run `pomona leave` again"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::placement::LastCopy;
    use pomona_common::NodeId;

    use super::*;

    #[test]
    fn models_are_abandoned_only_when_no_copy_can_succeed() {
        for (connected, blocked, stuck) in [
            (true, &[true, true][..], true),
            (true, &[true, false], false),
            (true, &[], false),
            (false, &[true], false),
        ] {
            let copy = |blocked: &bool| LastCopy {
                model: "coder".parse().unwrap(),
                bytes: 20_000_000_000,
                nodes: Vec::new(),
                awaits_owner: false,
                copied_bytes: None,
                copying_to: None,
                blocked: blocked.then(|| "no disk".to_owned()),
            };
            let held = NodeHoldings {
                node: NodeId::from_bits(1),
                name: "mini".into(),
                connected,
                models: Vec::new(),
                last_copies: blocked.iter().map(copy).collect(),
            };
            assert_eq!(is_stuck(&held), stuck, "{connected} {blocked:?}");
        }
    }
}
