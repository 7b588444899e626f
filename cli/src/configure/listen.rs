//! `pomona listen`: moves this machine's coordinator between loopback and the network, and turns its TLS on or off.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use pomona_admin::membership::{self as api, ListenRequest, Listener};
use pomona_admin::status::{STATUS, TeamEndpoint};
use pomona_cluster_config::{Config, HttpEndpoint, TlsSource};

use crate::arguments::Listen;
use crate::client::admin::{self, call};
use crate::host::machine::Machine;
use crate::host::network_check;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::terminal::tables;

/// The change is done, so a frozen coordinator must not hold up the command.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const NO_COORDINATOR: &str = "this machine has no coordinator, and nodes need no open port: run `pomona listen` on the coordinator's machine";
const NODE_TLS: &str = "this machine has no coordinator: to open the team's endpoint, run this on the coordinators' machines, which `pomona coordinator list` names. For TLS at this node's own endpoint, run `pomona config set tls.issuer cluster`, and restart";
const NO_ADDRESS: &str = "This machine has no IPv4 address for others to use: connect it to a network";
const NODE_RESTART: &str = "The node's endpoint serves plain HTTP from its next start.";

pub(crate) fn run(config: &Config, options: &Listen, json: bool) -> anyhow::Result<()> {
    let listener = if options.http { Listener::Http } else { Listener::Quic };
    let request = ListenRequest {
        listener,
        network: !options.off,
        tls: (options.tls || options.no_tls).then_some(options.tls),
    };
    if options.no_tls {
        refuse_configured_tls(config)?;
    }
    let mut lines = Vec::new();
    let mut address = None;
    if Machine::of(config).has_coordinator() {
        address = change(config, request)?;
        lines.push(outcome(&running_config(config, Part::Coordinator), request, address));
    } else if options.no_tls {
        store_tls(config, false)?;
    } else {
        bail!(if options.tls { NODE_TLS } else { NO_COORDINATOR });
    }
    if options.no_tls && (lines.is_empty() || config.tls.record(HttpEndpoint::Node).is_some()) {
        lines.push(NODE_RESTART.to_owned());
    }
    let running = running_config(config, Part::Coordinator);
    let own_files = config.tls.configured().filter(|source| *source != TlsSource::Cluster);
    if options.tls && own_files.is_some() && own_files != running.tls.source_of(HttpEndpoint::Coordinator) {
        lines.push("Your own certificate is served after a restart.".to_owned());
    }
    let still_open = if options.http && options.off { open_endpoints(config) } else { Vec::new() };
    if json {
        still_open.iter().for_each(|line| tables::inform(line));
        let of_http = address.filter(|_| options.http);
        let url = of_http.map(|address| format!("{}://{address}/v1", running.scheme(address)));
        tables::print_json(&serde_json::json!({ "address": address, "url": url }));
    } else {
        tables::say(&[lines, still_open].concat().join("\n"));
    }
    if address.is_some() && !options.http && !options.off {
        network_check::wait_for_first(config);
        network_check::warn(config);
    }
    Ok(())
}

/// Lines about the endpoints that other machines still reach after this coordinator's has closed.
fn open_endpoints(config: &Config) -> Vec<String> {
    let status = admin::call_within(config, STATUS_TIMEOUT, &STATUS, []);
    let mut lines = of_other_coordinators(status.and_then(|status| status.team).as_ref());

    let node = Machine::of(config).runs(Part::Node).then(|| running_config(config, Part::Node).node_http);
    if let Some(address) = node.filter(|address| !address.ip().is_loopback()) {
        lines.push(format!("This machine's node stays open on {address}, as its configuration says."));
    }
    lines
}

/// `team` is `None` if this machine's coordinator does not answer.
fn of_other_coordinators(team: Option<&TeamEndpoint>) -> Vec<String> {
    let remedy = "`pomona listen --http --off` on a coordinator's machine closes its endpoint.";
    let Some(team) = team else {
        return vec![format!("If there are other coordinators, their endpoints stay as they are: {remedy}")];
    };

    let mut lines = Vec::new();
    if !team.urls.is_empty() {
        lines.push(format!("The team still reaches {}: {remedy}", team.urls.join(", ")));
    }
    if !team.unknown_on.is_empty() {
        lines.push(format!("An endpoint may also be open on {}: {remedy}", team.unknown_on.join(", ")));
    }
    lines
}

/// Changes the running coordinator and returns the address to dial, or else stores the change for its next start.
fn change(config: &Config, request: ListenRequest) -> anyhow::Result<Option<SocketAddr>> {
    let machine = Machine::of(config);
    // Only a running coordinator knows whether /v1 has a key.
    let needs_keys = matches!(request.listener, Listener::Http) && request.network;
    let only_drops_tls = request.tls == Some(false) && !config.coordinator_http.ip().is_loopback();
    if machine.serves_admin() || (needs_keys && !only_drops_tls) {
        return Ok(Some(call(config, &api::LISTEN, [], &request)?.address));
    }
    if !needs_keys {
        pomona_coordinator::store_listen_choice(config, request)
            .with_context(|| format!("cannot write to {}", config.state.display()))?;
    }
    if let Some(is_on) = request.tls {
        store_tls(config, is_on)?;
    }
    Ok(None)
}

fn store_tls(config: &Config, is_on: bool) -> anyhow::Result<()> {
    let stored = config.clone().choose_tls(is_on);
    stored.with_context(|| format!("cannot write to {}", config.state.display()))
}

/// The next start would turn TLS on again.
fn refuse_configured_tls(config: &Config) -> anyhow::Result<()> {
    if config.tls.configured().is_some() {
        bail!(
            "TLS is configured: remove it first, with `pomona config unset tls` or by unsetting the POMONA_TLS_ variables"
        );
    }
    for part in Part::ALL {
        let next = Machine::of(config).running(part).and_then(|settings| settings.next_config(&config.state));
        if next.is_some_and(|next| next.tls.configured().is_some()) {
            bail!(
                "the running {part} has TLS from its own variables or --config file: restart it without them first"
            );
        }
    }
    Ok(())
}

/// Opens the QUIC port to the network, and returns the address to join at.
pub(crate) fn open_quic(config: &Config) -> anyhow::Result<SocketAddr> {
    if !Machine::of(config).has_coordinator() {
        bail!(NO_COORDINATOR);
    }
    let request = ListenRequest { listener: Listener::Quic, network: true, tls: None };
    let address = call(config, &api::LISTEN, [], &request)?.address;
    tables::inform(&outcome(config, request, Some(address)));
    network_check::wait_for_first(config);
    Ok(address)
}

fn outcome(config: &Config, request: ListenRequest, address: Option<SocketAddr>) -> String {
    let Some(address) = address else {
        return "The coordinator is not running. The change takes effect at its next start.".to_owned();
    };
    let scheme = config.scheme(address);
    let encryption = match config.tls.source_of(HttpEndpoint::Coordinator) {
        Some(TlsSource::Cluster) => {
            "Plain HTTP works only on this machine. Clients must trust the certificate that `pomona tls root` prints."
        }
        Some(TlsSource::Files { .. }) => "Plain HTTP works only on this machine.",
        None => "Traffic is not encrypted: `pomona listen --http --tls` turns TLS on.",
    };
    describe(request, address, scheme, encryption)
}

/// An open port has a loopback `address` if the coordinator found no other.
fn describe(request: ListenRequest, address: SocketAddr, scheme: &str, encryption: &str) -> String {
    let (port, is_offline) = (address.port(), address.ip().is_loopback());
    match (request.listener, request.network) {
        (Listener::Quic, true) if is_offline => format!(
            "UDP port {port} is open, also after a restart. `pomona listen --off` undoes it.\n\
             {NO_ADDRESS}, then run `pomona listen` again to see the address."
        ),
        (Listener::Http, true) if is_offline => format!(
            "TCP port {port} is open, also after a restart. `pomona listen --http --off` undoes it.\n\
             {NO_ADDRESS}, then run `pomona listen --http` again to see the address.\n\
             Every request needs an API key now. {encryption}"
        ),
        (Listener::Quic, true) => format!(
            "Machines join at {address} (UDP), also after a restart. `pomona listen --off` undoes it."
        ),
        (Listener::Http, true) => format!(
            "Clients reach {scheme}://{address}/v1, also after a restart. `pomona listen --http --off` undoes it.\n\
             Every request needs an API key now. {encryption}"
        ),
        (Listener::Quic, false) => {
            format!("The coordinator listens on {address}. Other machines cannot connect.")
        }
        (Listener::Http, false) => format!("Only this machine reaches http://{address}/v1."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_machines_are_never_sent_to_loopback() {
        for listener in [Listener::Quic, Listener::Http] {
            let request = ListenRequest { listener, network: true, tls: None };
            for (address, is_reachable) in
                [("192.168.1.20:4242", true), ("127.0.0.1:4242", false), ("[::1]:4242", false)]
            {
                let text = describe(request, address.parse().unwrap(), "http", "");
                assert_eq!(text.contains(address), is_reachable, "{text}");
                assert_eq!(text.contains(NO_ADDRESS), !is_reachable, "{text}");
            }
        }
    }

    #[test]
    fn closing_names_the_endpoints_that_are_open_or_unknown() {
        let url = "https://192.0.2.7:7711/v1";
        let team = TeamEndpoint {
            urls: vec![url.into()],
            unknown_on: vec!["mini-3".into()],
            ..TeamEndpoint::default()
        };

        let lines = of_other_coordinators(Some(&team));
        assert!(lines[0].contains(url) && lines[1].contains("may also be open on mini-3"), "{lines:?}");
        assert_eq!(of_other_coordinators(None).len(), 1);
        assert_eq!(of_other_coordinators(Some(&TeamEndpoint::default())), [""; 0]);
    }
}
