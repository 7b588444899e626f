//! The two endpoints that `up` and `status` print: this Mac's node, and the team's coordinator.

use std::time::Duration;

use pomona_admin::status::Status;
use pomona_cluster_config::Config;

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::host::start::start_command;
use crate::host::wait::wait_for;

/// Longest wait of a node that has just started for a coordinator, which knows the team's URL.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The lines `This Mac: …` and `The team: …`. Works in any process on this state folder.
pub(crate) fn endpoints(config: &Config) -> String {
    endpoint_lines(config, admin::status(config).ok().as_ref())
}

/// As [`endpoints`], right after the start of a joined node, which serves before it has connected.
pub(crate) fn endpoints_once_connected(config: &Config) -> String {
    endpoint_lines(config, wait_for(CONNECT_TIMEOUT, || admin::status(config).ok()).as_ref())
}

/// As [`endpoints`], with a status that is at hand; `None` if no coordinator responds.
pub(crate) fn endpoint_lines(config: &Config, status: Option<&Status>) -> String {
    let team = team_line(status, Machine::of(config).has_coordinator());
    format!("{}\n{team}", this_mac_line(config, status.is_some_and(|status| status.team.is_none())))
}

/// Base URL of this machine's node; `None` on a machine that runs only a coordinator.
pub(crate) fn node_url(config: &Config) -> Option<String> {
    let has_node = Machine::of(config).part_for_tools() == Part::Node;
    has_node.then(|| format!("{}/v1", node_origin(&running_config(config, Part::Node))))
}

/// Scheme and address of the node with this configuration, for clients on its machine.
pub(crate) fn node_origin(config: &Config) -> String {
    let address = config.own_node_http();
    format!("{}://{address}", config.scheme(address))
}

fn this_mac_line(config: &Config, is_rented: bool) -> String {
    match node_url(config) {
        Some(url) if is_rented => {
            format!("This Mac: {url} (only for public models, and closed once the cluster has an API key)")
        }
        Some(url) => format!("This Mac: {url} (for editors and agents: their requests run here first)"),
        None => format!("This Mac: runs no node; `{}` starts one", start_command(config)),
    }
}

fn team_line(status: Option<&Status>, has_coordinator: bool) -> String {
    let Some(status) = status else {
        return "The team: unreachable from this machine".to_owned();
    };
    let Some(team) = &status.team else {
        return "The team: not shown on a rented machine".to_owned();
    };
    let down: Vec<_> = team.down.iter().map(|(name, url)| format!("{name} ({url})")).collect();
    let down = (!down.is_empty()).then(|| format!("down on {}", down.join(", ")));
    let place = if has_coordinator { "" } else { " on the coordinator's machine" };
    match (&team.url, down) {
        (Some(url), down) => {
            let open = (team.urls.len() > 1).then(|| format!("; open at {} coordinators", team.urls.len()));
            let down = down.map_or_default(|down| format!("; {down}"));
            format!("The team: {url} (needs an API key{}){down}", open.unwrap_or_default())
        }
        (None, Some(down)) => format!("The team: {down}"),
        (None, None) if !team.unknown_on.is_empty() => {
            format!(
                "The team: unknown; no endpoint is open, except perhaps on {} (unreachable)",
                team.unknown_on.join(", ")
            )
        }
        (None, None) if team.has_keys => format!("The team: closed; `pomona listen --http`{place} opens it"),
        (None, None) => {
            format!("The team: closed; `pomona key create NAME`, then `pomona listen --http`{place} opens it")
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::status::TeamEndpoint;

    use super::*;

    #[test]
    fn the_team_gets_a_url_only_when_other_machines_reach_it() {
        let with = |url: Option<&str>| Status {
            team: Some(TeamEndpoint { url: url.map(str::to_owned), ..TeamEndpoint::default() }),
            ..Status::default()
        };
        assert_eq!(
            team_line(Some(&with(Some("https://10.0.0.2:7711/v1"))), true),
            "The team: https://10.0.0.2:7711/v1 (needs an API key)"
        );
        for has_coordinator in [true, false] {
            let closed = team_line(Some(&with(None)), has_coordinator);
            assert!(closed.contains("listen --http`") && !closed.contains("://"), "{closed}");
            assert_eq!(closed.contains("coordinator's machine"), !has_coordinator);
        }
        assert!(team_line(None, false).contains("unreachable"));
    }

    #[test]
    fn only_an_endpoint_that_is_known_to_be_closed_is_called_so() {
        let line = |team| team_line(Some(&Status { team: Some(team), ..Status::default() }), true);
        let keyed = TeamEndpoint { has_keys: true, ..TeamEndpoint::default() };
        assert_eq!(line(keyed.clone()), "The team: closed; `pomona listen --http` opens it");
        let silent = TeamEndpoint { unknown_on: vec!["mini-3".into()], ..keyed };
        assert_eq!(
            line(silent.clone()),
            "The team: unknown; no endpoint is open, except perhaps on mini-3 (unreachable)"
        );
        let dead = TeamEndpoint { down: [("mini-3".into(), "https://c/v1".into())].into(), ..silent };
        assert_eq!(line(dead.clone()), "The team: down on mini-3 (https://c/v1)");
        let one_of_two = TeamEndpoint { url: Some("https://a/v1".into()), ..dead };
        assert_eq!(
            line(one_of_two),
            "The team: https://a/v1 (needs an API key); down on mini-3 (https://c/v1)"
        );
    }
}
