//! Asks on a terminal before a command cuts other machines off. Commands that remove a node ask by themselves.

use std::time::Duration;

use pomona_admin::status::{STATUS, Status};
use pomona_cluster_config::Config;
use pomona_link::coordinator_credentials::RemovalState;

use crate::arguments::keys::KeyCommand;
use crate::arguments::{Command, CoordinatorCommand, Listen, NodeCommand};
use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::terminal::format::some_of;
use crate::terminal::prompt;

/// `down` has to stop a frozen coordinator too.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// This machine's coordinator, and what depends on it.
#[derive(Debug, Clone, Default)]
struct Dependants {
    /// The nodes on other machines; `None` if the coordinator does not answer.
    nodes: Option<Vec<String>>,
    has_peers: bool,
    is_open_to_nodes: bool,
    /// The scheme of its `/v1`, if other machines reach that.
    team_scheme: Option<&'static str>,
}

/// Fails unless the user agrees, or the command cuts nothing off.
pub(crate) fn confirm(config: &Config, command: &Command, json: bool) -> anyhow::Result<()> {
    if !prompt::can_ask(json) {
        return Ok(());
    }
    match consequence(command, || Dependants::of(config)) {
        Some(consequence) => prompt::confirm(&consequence),
        None => Ok(()),
    }
}

fn consequence(command: &Command, dependants: impl FnOnce() -> Dependants) -> Option<String> {
    match command {
        Command::Listen(options) if !options.yes => dependants().of_listen(options),
        Command::Down { yes: false } => dependants().of_stop(),
        Command::Coordinator { command: Some(command) } => match command {
            CoordinatorCommand::UninstallService { yes: false } => dependants().of_stop(),
            CoordinatorCommand::Move { yes: false } => {
                let Dependants { has_peers, team_scheme, .. } = dependants();
                (has_peers && team_scheme.is_some())
                    .then(|| "The team's URL changes: clients at the present one are cut off.".to_owned())
            }
            CoordinatorCommand::Remove { number, yes: false } => {
                Some(format!("Coordinator {number} is removed for good, and its clients are cut off."))
            }
            _ => None,
        },
        Command::Node { command: Some(NodeCommand::Dial { node, off: true, yes: false, .. }) } => Some(
            format!("{node} is cut off once its connection ends, unless it reaches a coordinator by itself."),
        ),
        Command::Key { command: KeyCommand::Revoke { key, yes: false } } => Some(format!(
            "Clients with the key `{key}` are cut off for good, and its batch jobs are deleted."
        )),
        _ => None,
    }
}

impl Dependants {
    fn of(config: &Config) -> Self {
        let machine = Machine::of(config);
        if !machine.has_coordinator() || machine.removal() != RemovalState::Member {
            return Self::default();
        }
        let running = running_config(config, Part::Coordinator);
        let http = running.coordinator_http;
        let status: Option<Status> = admin::call_within(config, STATUS_TIMEOUT, &STATUS, []);
        let own = machine.node_id().ok();
        let others = |status: &Status| {
            let others = status.nodes.iter().filter(|node| Some(node.id.to_string()) != own);
            others.map(|node| node.name.clone()).collect()
        };
        Self {
            nodes: status.as_ref().map(others),
            has_peers: status.is_some_and(|status| status.coordinators.len() > 1),
            is_open_to_nodes: !running.quic.ip().is_loopback(),
            team_scheme: (!http.ip().is_loopback()).then(|| running.scheme(http)),
        }
    }

    fn of_listen(&self, options: &Listen) -> Option<String> {
        if options.http {
            let scheme = self.team_scheme?;
            let is_switched = if scheme == "https" { options.no_tls } else { options.tls };
            return (options.off || is_switched).then(|| {
                format!("Clients on other machines are cut off: their {scheme}:// URL stops working.")
            });
        }
        // Beside other coordinators the port stays open.
        if !options.off || !self.is_open_to_nodes || self.has_peers {
            return None;
        }
        match &self.nodes {
            Some(nodes) => (!nodes.is_empty()).then(|| format!("This cuts off {}.", some_of(nodes))),
            None => Some("This cuts off the cluster's other machines, if it has any.".to_owned()),
        }
    }

    /// A coordinator that does not answer serves no machine.
    fn of_stop(&self) -> Option<String> {
        let nodes = self.nodes.as_ref()?;
        let nodes = (!self.has_peers && !nodes.is_empty()).then(|| some_of(nodes));
        let clients = self.team_scheme.map(|_| "the clients of the team's URL".to_owned());
        let cut_off = nodes.into_iter().chain(clients).collect::<Vec<_>>().join(", and ");
        (!cut_off.is_empty()).then(|| format!("Stopping this coordinator cuts off {cut_off}."))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::arguments::Arguments;

    fn asks(line: &str, dependants: Dependants) -> bool {
        let command = Arguments::try_parse_from(format!("pomona {line}").split(' ')).unwrap().command;
        consequence(&command, || dependants).is_some()
    }

    fn alone() -> Dependants {
        Dependants { nodes: Some(Vec::new()), is_open_to_nodes: true, ..Dependants::default() }
    }

    fn with_node() -> Dependants {
        Dependants { nodes: Some(vec!["mini".into()]), ..alone() }
    }

    fn serving(scheme: &'static str) -> Dependants {
        Dependants { team_scheme: Some(scheme), ..alone() }
    }

    #[test]
    fn a_command_that_cuts_machines_off_asks_unless_it_has_yes() {
        let rows = [
            ("listen --off", with_node()),
            ("listen --off", Dependants { nodes: None, ..alone() }),
            ("listen --http --off", serving("https")),
            ("listen --http --tls", serving("http")),
            ("listen --http --no-tls", serving("https")),
            ("down", with_node()),
            ("down", serving("http")),
            ("coordinator uninstall-service", with_node()),
            ("coordinator move", Dependants { has_peers: true, ..serving("http") }),
            ("coordinator remove 2", alone()),
            ("node dial mini --off", alone()),
            ("key revoke ann", alone()),
        ];
        for (line, dependants) in rows {
            assert!(asks(line, dependants.clone()) && !asks(&format!("{line} --yes"), dependants), "{line}");
        }
    }

    #[test]
    fn a_command_that_cuts_nothing_off_does_not_ask() {
        for (line, dependants) in [
            ("listen", with_node()),
            ("listen --off", alone()),
            ("listen --off", Dependants { is_open_to_nodes: false, ..with_node() }),
            ("listen --http --off", with_node()),
            ("listen --http --tls", with_node()),
            ("listen --http --tls", serving("https")),
            ("down", alone()),
            ("down", Dependants { has_peers: true, ..with_node() }),
            ("down", Dependants { nodes: None, ..serving("http") }),
            ("coordinator move", Dependants { has_peers: true, ..with_node() }),
            ("node dial mini 192.0.2.7", alone()),
        ] {
            assert!(!asks(line, dependants), "{line}");
        }
    }
}
