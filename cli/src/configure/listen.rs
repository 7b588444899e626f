//! `pomona listen`: moves this machine's coordinator between loopback and the network, and turns its TLS on or off.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use pomona_admin::membership::{self as api, ListenRequest, Listener};
use pomona_cluster_config::{Config, HttpEndpoint, TlsSource};

use crate::arguments::Listen;
use crate::client::admin::call;
use crate::host::machine::Machine;
use crate::host::network_check;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::terminal::tables;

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
    if json {
        let of_http = address.filter(|_| options.http);
        let url = of_http.map(|address| format!("{}://{address}/v1", running.scheme(address)));
        tables::print_json(&serde_json::json!({ "address": address, "url": url }));
    } else {
        tables::say(&lines.join("\n"));
    }
    if address.is_some() && !options.http && !options.off {
        network_check::wait_for_first(config);
        network_check::warn(config);
    }
    Ok(())
}

/// Changes the running coordinator and returns the address to dial, or else stores the change for its next start.
fn change(config: &Config, request: ListenRequest) -> anyhow::Result<Option<SocketAddr>> {
    let machine = Machine::of(config);
    let running = machine.running(Part::Coordinator);
    if request.tls.is_some() && running.is_some_and(|settings| settings.text.is_none()) {
        bail!("the running coordinator is an older version, which cannot switch TLS: restart it first");
    }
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
}
