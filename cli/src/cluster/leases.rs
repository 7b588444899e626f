//! Leases of rented machines.

use std::io::IsTerminal;

use pomona_admin::leases::{self as api, LeaseTerms};
use pomona_admin::shell_word;
use pomona_admin::status::NodeStatus;
use pomona_clocks::wall_s;
use pomona_cluster_config::Config;

use crate::client::admin;
use crate::client::nodes::find_node;
use crate::cluster::last_copies::{confirm_loss, holdings};
use crate::terminal::format::{clock_time, exact_span};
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
    let copies = holdings(config, node)?.last_copies;
    let bytes = copies.iter().map(|copy| copy.bytes).fold(0, u64::saturating_add);
    let has_time = terms.leave_time_to_copy(bytes);
    let at_risk: Vec<_> = copies.iter().filter(|copy| !has_time || copy.blocked.is_some()).collect();
    for copy in &at_risk {
        tables::inform(&format!("May be lost when the lease ends: {copy}."));
    }
    // A script has no terminal to answer in, and needs no `--yes`.
    let asks = !has_time && !at_risk.is_empty() && !yes && std::io::stdin().is_terminal();
    if asks {
        require_yes("The lease may end before they are copied. Set it anyway? [y/N] ")?;
    }

    let before = listed(config, node);
    admin::call(config, &api::SET, [&node], &terms)?;
    tables::say(&format!("{node} leaves in {hours} hours; it is drained {drain_minutes} minutes before."));
    if let Some(before) = before {
        let ends_s = terms.starting_at(wall_s()).ends_s;
        tables::say(&describe_change(before.lease.map(|lease| lease.ends_s), ends_s));
    }
    Ok(())
}

/// `None` if the cluster does not tell; the change itself then says why.
fn listed(config: &Config, node: &str) -> Option<NodeStatus> {
    find_node(&admin::status(config).ok()?.nodes, node).ok().cloned()
}

/// Names both ends, because the hours count from now and are not added to the lease.
fn describe_change(before_s: Option<u64>, ends_s: u64) -> String {
    let end = clock_time(ends_s);
    let Some(before_s) = before_s else {
        return format!("Its lease had no end, and now ends at {end}.");
    };

    let both_ends = format!("Its lease now ends at {end} instead of {}.", clock_time(before_s));
    match before_s.saturating_sub(ends_s) {
        0 => both_ends,
        cut_s => {
            format!("{both_ends} That shortens it by {}, because --hours counts from now.", exact_span(cut_s))
        }
    }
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

    let absent = listed(config, node).filter(|listed| !listed.connected);
    let eviction = admin::reply(config, &api::EVICT, [&node], &())?;
    if json {
        tables::print_json(&eviction.json);
        return Ok(());
    }

    tables::say(&match absent {
        None => format!("{node} deletes its cluster data and leaves; `pomona nodes` shows when it has."),
        Some(NodeStatus { name, .. }) => format!(
            "{name} is not connected, so nothing is deleted there until it runs again. If it was reinstalled or is \
             gone for good, `pomona node remove {}` frees its name at once.",
            shell_word(&name)
        ),
    });
    for copy in &eviction.value.lost {
        tables::say(&format!(
            "`{}` is lost: no connected node that stays stores it. `pomona model pull` brings it back.",
            copy.model
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_both_ends_and_only_a_cut_is_called_one() {
        let [early_s, late_s] = [8 * 60, 48 * 60 - 1].map(|minutes| 1_800_000_000 + minutes * 60);
        let [cut, extended] =
            [describe_change(Some(late_s), early_s), describe_change(Some(early_s), late_s)];

        for text in [&cut, &extended] {
            assert!(text.contains(&clock_time(early_s)) && text.contains(&clock_time(late_s)), "{text}");
        }
        assert!(
            cut.contains("shortens it by 39 h 59 min") && !extended.contains("shortens"),
            "{cut} {extended}"
        );
    }
}
