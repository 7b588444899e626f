//! `pomona up --service`: installs and starts the services of this machine.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use pomona_cluster_config::{Config, EngineKind, HttpEndpoint};
use pomona_link::coordinator_credentials::RemovalState;

use crate::client::admin;
use crate::configure::variables;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::service::{self, START_TIMEOUT, Service};
use crate::host::settings::{self, running_config};
use crate::host::wait::wait_until;
use crate::host::{network_check, process, store_node};
use crate::inspect::urls;
use crate::lifecycle::former_coordinator;
use crate::models::first_model;
use crate::terminal::progress::Progress;
use crate::terminal::tables;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for the coordinator to list this machine's node and models. The services run either way.
const CATALOGUE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn run(
    (config, file): (&Config, Option<&Path>),
    json: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    service::refuse_sudo()?;
    if machine.removal() == RemovalState::Removed && service::is_installed(config, Part::Coordinator) {
        service::uninstall(config, Part::Coordinator)?;
    }
    former_coordinator::become_node(config)?;
    let is_member = machine.is_member();
    // The coordinator starts first: it creates the authority that the node uses.
    let parts: &[Part] = if is_member { &[Part::Node] } else { &Part::ALL };
    let mut installations = Vec::new();
    for &part in parts {
        let service = service::with_earlier_settings(config, file, part)?;
        check(config, &service)?;
        installations.push(service.installation());
    }
    service::warn_of_logins();
    // Before anything stops, because sudo may refuse.
    for installation in &installations {
        service::write(config, installation)?;
    }
    for &part in parts.iter().rev() {
        stop(config, part)?;
    }
    for (&part, installation) in parts.iter().zip(&installations) {
        service::activate(installation)?;
        wait_until_it_answers(config, part)?;
    }
    let mut running = running_config(config, Part::Node);
    if !is_member {
        if running.engine == EngineKind::Mlx {
            tables::aside(json, || first_model::ensure(&running, progress));
        }
        wait_for_catalogue(config);
        let coordinator = running_config(config, Part::Coordinator);
        running.coordinator_http = coordinator.coordinator_http;
        running.quic = coordinator.quic;
    }
    for notice in HttpEndpoint::ALL.into_iter().filter_map(|one| running.tls_notice(one)) {
        tables::inform(&format!("{notice}."));
    }
    let endpoints =
        if is_member { urls::endpoints_once_connected(&running) } else { urls::endpoints(&running) };
    if json {
        let endpoints: Vec<_> = endpoints.lines().collect();
        tables::print_json(&serde_json::json!({ "services": parts, "endpoints": endpoints }));
    } else {
        tables::say("Pomona runs as a service, also after a reboot. `pomona logs` shows its log.");
        tables::say(endpoints.trim_end());
    }
    network_check::warn(config);
    variables::warn(config);
    Ok(())
}

/// Refuses a service that would replace another state folder's, or fail at every start.
fn check(config: &Config, service: &Service) -> anyhow::Result<()> {
    let part = service.part;
    service::refuse_foreign(config, &service.installation(), part)?;
    let variables: BTreeMap<String, String> = service.environment.iter().cloned().collect();
    let own = settings::load(service.config.as_deref(), &variables).with_context(|| {
        format!("the {part} would not start with its earlier settings; `pomona down` and `pomona {part} uninstall-service` drop them")
    })?;
    if part == Part::Node && own.engine == EngineKind::Mlx && pomona_node::engine_path(&own).is_none() {
        return Err(pomona_node::NodeError::NoEngine.into());
    }
    Ok(())
}

fn stop(config: &Config, part: Part) -> anyhow::Result<()> {
    if process::stop(config, part)? {
        tables::inform(&format!("The running {part} has stopped; the service takes over."));
    }
    Ok(())
}

fn wait_until_it_answers(config: &Config, part: Part) -> anyhow::Result<()> {
    ensure!(
        wait_until(START_TIMEOUT, || is_up(Machine::of(config), part)),
        "the {part}'s service is installed, but does not answer after {START_TIMEOUT:?}: `pomona logs` says why; then run this command again"
    );
    Ok(())
}

fn is_up(machine: Machine<'_>, part: Part) -> bool {
    if machine.pid(part).is_none() {
        return false;
    }
    let address = machine.http(part);
    // Port 0 leaves the choice to the system, so there is no address to ask.
    address.port() == 0 || answers(address).unwrap_or(false)
}

fn answers(address: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut start = [0_u8; 5];
    stream.read_exact(&mut start)?;
    Ok(&start == b"HTTP/")
}

/// Waits so that a request right after this command finds its model.
fn wait_for_catalogue(config: &Config) {
    let has_models = store_node::has_models(config);
    wait_until(CATALOGUE_TIMEOUT, || {
        admin::status(config)
            .is_ok_and(|status| !status.nodes.is_empty() && (!has_models || !status.models.is_empty()))
    });
}
