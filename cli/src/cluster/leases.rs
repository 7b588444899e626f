//! Leases of rented machines.

use std::io::IsTerminal;

use pomona_admin::leases::{self as api, LeaseTerms};
use pomona_cluster_config::Config;

use crate::client::admin;
use crate::cluster::last_copies::{confirm_loss, holdings};
use crate::terminal::prompt::require_yes;
use crate::terminal::tables;

pub(crate) fn terms(hours: f64, drain_minutes: u64) -> LeaseTerms {
    LeaseTerms {
        // Negative numbers become 0, which the coordinator refuses.
        ends_in_s: (hours * 3600.0) as u64,
        drain_s: drain_minutes.saturating_mul(60),
    }
}

/// Sets a node's lease. On a terminal, asks first if the lease is too short to copy its last copies.
pub(crate) fn set(
    config: &Config,
    node: &str,
    hours: f64,
    drain_minutes: u64,
    yes: bool,
) -> anyhow::Result<()> {
    let terms = terms(hours, drain_minutes);
    let copies = holdings(config, node)?.0.last_copies;
    let bytes = copies.iter().map(|copy| copy.bytes).fold(0, u64::saturating_add);
    let has_time = terms.leave_time_to_copy(bytes);
    let at_risk: Vec<_> = copies.iter().filter(|copy| !has_time || copy.blocked.is_some()).collect();
    for copy in &at_risk {
        tables::inform(&format!("May be lost when the lease ends: {copy}."));
    }
    // Scripts written for versions before 0.3.0 have no `--yes`.
    let asks = !has_time && !at_risk.is_empty() && !yes && std::io::stdin().is_terminal();
    if asks {
        require_yes("The lease may end before they are copied. Set it anyway? [y/N] ")?;
    }
    admin::call(config, &api::SET, [&node], &terms)?;
    tables::say(&format!("{node} leaves in {hours} hours; it is drained {drain_minutes} minutes before."));
    Ok(())
}

/// Removes the end of a node's lease.
pub(crate) fn remove(config: &Config, node: &str) -> anyhow::Result<()> {
    admin::call(config, &api::REMOVE, [&node], &())?;
    tables::say(&format!("{node} stays until it is evicted or revoked."));
    Ok(())
}

/// Ends the lease of a node now.
pub(crate) fn evict(config: &Config, node: &str, yes: bool, json: bool) -> anyhow::Result<()> {
    let question = format!("Delete all cluster data on {node}, and revoke it? [y/N] ");
    if !yes {
        confirm_loss(config, node, &question, true)?;
    }
    let eviction = admin::reply(config, &api::EVICT, [&node], &())?;
    if json {
        tables::print_json(&eviction.json);
        return Ok(());
    }
    tables::say(&format!("{node} deletes its cluster data and leaves; `pomona nodes` shows when it has."));
    for copy in &eviction.value.lost {
        tables::say(&format!(
            "`{}` is lost: no connected node that stays stores it. `pomona model pull` brings it back.",
            copy.model
        ));
    }
    Ok(())
}
