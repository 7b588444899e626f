//! Diagnoses what keeps this machine from working in a cluster. Facts are gathered here; `findings`,
//! which is pure, interprets them.

mod facts;
mod findings;
mod model_settings;
mod model_versions;
mod port_probe;
mod summary;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use anyhow::bail;
use pomona_admin::status::{NodeStatus, Status};
use pomona_clocks::PowerSource;
use pomona_cluster_config::{Config, EngineKind, TlsSource};
use pomona_common::{ClusterId, limits};
use pomona_discovery::{Discovery, MDNS_GROUP};
use pomona_link::https::{Certificates, local_name};
use pomona_link::{Authority, LinkError, probe_send};
use pomona_node::device_record::DeviceRecord;
use pomona_node::engine_check::{self, Outcome, Record};
use pomona_node::reach::ClusterMembership;
use pomona_store::links::DanglingLink;

use crate::client::admin;
use crate::host::awake;
use crate::host::installation::Installation;
use crate::host::machine::Machine;
use crate::host::network_check;
use crate::host::part::Part;
use crate::host::service;
use crate::host::settings::{Settings, running_config};
use crate::host::start::Setup;
use crate::terminal::format::counted;
use crate::terminal::tables;
use facts::{COORDINATOR_PORT, Certificate, Facts, NODE_PORT, Port, SleepPrevention, Unreached};
use findings::{Level, findings};
pub(crate) use summary::FIRST_START;

/// Coordinators of a LAN answer within a second; some are slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the findings, and fails if one is broken.
pub(crate) fn run(config: &Config, json: bool) -> anyhow::Result<()> {
    let is_on_terminal = !json && std::io::stdout().is_terminal();
    let found = findings(&Facts { is_on_terminal, ..facts(&running(config)) });
    if json {
        tables::print_json(&found);
    } else {
        let rows = found
            .iter()
            .map(|one| {
                let text = match &one.advice {
                    Some(advice) => format!("{}\n→ {advice}", one.found),
                    None => one.found.clone(),
                };
                vec![one.level.to_string(), one.what.to_owned(), text]
            })
            .collect();
        tables::table(&["", "WHAT", "FOUND"], rows);
        // The table wraps them, so they could not be pasted from there.
        if let Some([wired, wireless]) = network_check::denial(config).and_then(|denial| denial.commands()) {
            tables::say(&format!("\nThe commands for the local network:\n\n  {wired}\n  {wireless}\n"));
        }
    }
    let broken = found.iter().filter(|one| one.level == Level::Bad).count();
    if broken > 0 {
        bail!("{} failed: see the advice above", counted(broken, "check"));
    }
    Ok(())
}

/// The result without names and addresses.
pub(crate) fn summary(config: &Config) -> serde_json::Value {
    summary::of(&facts(&running(config)))
}

/// The configuration of what runs on this machine.
fn running(config: &Config) -> Config {
    let coordinator = running_config(config, Part::Coordinator);
    Config {
        quic: coordinator.quic,
        coordinator_http: coordinator.coordinator_http,
        ..running_config(&coordinator, Part::Node)
    }
}

fn facts(config: &Config) -> Facts {
    let facts = independent_facts(config);
    Facts { sleep_prevention: sleep_prevention(config, &facts), ..facts }
}

fn independent_facts(config: &Config) -> Facts {
    let machine = Machine::of(config);
    let metadata = std::fs::metadata(&config.state).ok();
    let is_coordinator = machine.has_coordinator();
    let (belonging, damaged) = match pomona_node::reach::belonging(config) {
        Ok(belonging) => (belonging, None),
        Err(error) => (None, Some(format!("{:#}", anyhow::Error::from(error)))),
    };
    let joined = belonging.as_ref();
    let dial_back = joined.and_then(|joined| joined.dial_back);
    let probes = joined.filter(|_| dial_back.is_none());
    let cluster = cluster_of(config, joined).filter(|_| config.mdns && dial_back.is_none());
    // Against a frozen coordinator each probe waits for its timeout, so they run at the same time.
    let ((status, own), ports, (coordinators, reaches_all), sightings) = thread::scope(|scope| {
        let status = scope.spawn(|| statuses(config));
        let ports = [Part::Node, Part::Coordinator].map(|part| scope.spawn(move || http_port(config, part)));
        let sightings = scope.spawn(move || cluster.and_then(sightings));
        let coordinators = probes.map_or_default(reach);
        (result(status), ports.map(result), coordinators, result(sightings))
    });
    let sees_none = sightings.as_ref().is_some_and(Vec::is_empty);
    let multicast_error = sees_none.then(|| probe_send(MDNS_GROUP).err()).flatten();
    let serves_lan = is_coordinator && !config.coordinator_http.ip().is_loopback();
    let known_status = status.as_ref().and_then(|status| status.as_ref().ok());
    Facts {
        macos: pomona_common::platform::is_macos(),
        state: config.state.clone(),
        state_mode: metadata.map(|metadata| metadata.permissions().mode() & 0o777),
        disk_free: pomona_node::disk_free(&config.state),
        engine: engine(config),
        selftest: selftest(config),
        device_failure: DeviceRecord::read(&machine.node_folder(), pomona_clocks::wall_s()),
        tuning: pomona_node::tuning::records(&config.state),
        model_problems: model_settings::problems(config),
        unknown_variables: crate::configure::variables::unknown(config).into_iter().collect(),
        dangling_links: DanglingLink::in_store(&machine.models_folder()),
        version_problems: model_versions::all(config, known_status),
        servers: crate::configure::engines::not_adopted(config),
        ports: ports.into(),
        tls: config.tls.source().map(|source| certificate(config, source)),
        is_coordinator,
        removal: machine.removal(),
        has_unfinished_update: Installation::usual()
            .is_some_and(|installed| installed.has_unfinished_update()),
        has_unfinished_restore: machine.has_unfinished_restore(),
        original_coordinator: machine.original_coordinator(),
        lost_state: machine.lost_state(),
        setup: Setup::of(config),
        is_laptop: pomona_probe::has_battery(config.probe_script.as_deref()),
        sleep_minutes: pomona_node::sleep_minutes(),
        sleep_prevention: SleepPrevention::default(),
        listens_on_loopback: config.quic.ip().is_loopback(),
        node: joined.map(|joined| joined.node),
        expired: joined.is_some_and(ClusterMembership::has_expired)
            && !coordinators.iter().any(has_wrong_clock),
        damaged,
        coordinators,
        reaches_all,
        dial_back,
        sightings,
        multicast_error: multicast_error.map(|error| error.to_string()),
        listen_backlog: pomona_probe::listen_backlog().filter(|_| serves_lan),
        mdns: config.mdns,
        network: network_check::of_running(config),
        services: service::installed(),
        is_unresponsive: matches!(&status, Some(Err(error)) if error.is::<admin::Unresponsive>()),
        status: status.map(|status| status.map_err(|error| format!("{error:#}"))),
        own,
        is_on_terminal: false,
    }
}

fn sleep_prevention(config: &Config, facts: &Facts) -> SleepPrevention {
    if !config.keep_awake {
        SleepPrevention::Off
    } else if !findings::should_be_held_awake(facts) {
        SleepPrevention::Works
    } else if awake::power_source() == Some(PowerSource::Battery) {
        SleepPrevention::OnBattery
    } else if awake::is_held_awake(config) {
        SleepPrevention::Works
    } else {
        SleepPrevention::Fails
    }
}

fn certificate(config: &Config, source: TlsSource<'_>) -> Result<Certificate, String> {
    let read = match source {
        TlsSource::Files { certificate, key } => Certificates::read(certificate, key),
        TlsSource::Cluster if Machine::of(config).has_coordinator() => {
            let names = pomona_probe::certified_names(&pomona_node::default_name(config));
            let hosts: BTreeSet<_> = names.iter().filter_map(|name| local_name(name)).collect();
            return Ok(Certificate { hosts: Vec::from_iter(hosts), left: None });
        }
        TlsSource::Cluster => match pomona_node::issued_certificate(config) {
            path if path.exists() => Certificates::read_issued(&path),
            _ => return Err("no coordinator has issued a certificate to this node yet".into()),
        },
    };
    let read = read.map_err(|error| error.to_string())?;
    let left = |end: u64| Duration::from_secs(end.saturating_sub(pomona_clocks::wall_s()));
    Ok(Certificate { hosts: read.hosts(), left: read.expires_s().map(left) })
}

fn result<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The cluster's status, and this machine's node in it. Away from the cluster, the node is asked about itself.
fn statuses(config: &Config) -> (Option<anyhow::Result<Status>>, Option<NodeStatus>) {
    let machine = Machine::of(config);
    let (status, alone) = thread::scope(|scope| {
        let alone = scope.spawn(|| machine.is_member().then(|| admin::own_status(config)));
        (cluster_status(config), result(alone).flatten())
    });
    let id = config.state_folder().node_id();
    let known = status.iter().flatten().chain(alone.iter().map(|reply| &reply.value));
    let own = known.take(1).find_map(|status| status.node(id?)).cloned();
    (status, own)
}

/// `None` if nothing runs here.
fn cluster_status(config: &Config) -> Option<anyhow::Result<Status>> {
    Machine::of(config).serves_admin().then(|| admin::status(config))
}

/// An address, with its round trip or why it is not reached.
type Probe = (SocketAddr, Result<Duration, Unreached>);

/// By such a clock, this machine cannot judge its own certificate.
fn has_wrong_clock((_, reached): &Probe) -> bool {
    reached.as_ref().is_err_and(|unreached| unreached.clocks_differ)
}

fn unreached(error: anyhow::Error) -> Unreached {
    let clocks_differ = matches!(error.downcast_ref(), Some(LinkError::ClocksDiffer(_)));
    Unreached { why: error.to_string(), clocks_differ }
}

/// Probes all addresses, and tells whether every coordinator answers at one of them.
fn reach(membership: &ClusterMembership) -> (Vec<Probe>, bool) {
    let dial = |address: SocketAddr| -> anyhow::Result<(Option<u64>, Duration)> {
        let runtime = crate::host::runtime::current_thread()?;
        Ok(runtime.block_on(membership.identify(address))?)
    };
    let answers: Vec<_> = thread::scope(|scope| {
        let probes: Vec<_> = membership
            .coordinators
            .iter()
            .map(|&address| scope.spawn(move || (address, dial(address).map_err(unreached))))
            .collect();
        probes.into_iter().map(result).collect()
    });
    let reached: BTreeSet<_> = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()?.0).collect();
    let probes =
        answers.into_iter().map(|(address, answer)| (address, answer.map(|(_, round_trip)| round_trip)));
    (probes.collect(), reached.len() >= membership.coordinator_count.max(1))
}

/// Back end and precision of the engine; `None` if none is configured.
fn engine(config: &Config) -> Option<Result<String, String>> {
    if config.engine != EngineKind::Mlx {
        return None;
    }
    let Some(program) = pomona_node::engine_path(config) else {
        return Some(Err("pomona-engine is not beside this program".into()));
    };
    let info = || -> anyhow::Result<String> {
        let runtime = crate::host::runtime::current_thread()?;
        let info = runtime.block_on(engine_check::info(&program))?;
        Ok(format!("{}, {}", info.backend, info.precision))
    };
    Some(info().map_err(|error| error.to_string()))
}

/// The result of the node's short self-test, if it is of the installed build.
fn selftest(config: &Config) -> Option<Outcome> {
    let program = pomona_node::engine_path(config).filter(|_| config.engine == EngineKind::Mlx)?;
    let record = Record::read(&Machine::of(config).node_folder())?;
    record.is_current(&program).then_some(record.outcome)
}

fn http_port(config: &Config, part: Part) -> (&'static str, SocketAddr, Port) {
    let (what, address) = match part {
        Part::Node => (NODE_PORT, config.node_http),
        Part::Coordinator => (COORDINATOR_PORT, config.coordinator_http),
    };
    let is_running = Settings::of_running(&config.state, part).is_some();

    (what, address, port_probe::identify(address, is_running, PROBE_TIMEOUT))
}

/// The cluster that this machine joined, or founded.
pub(crate) fn cluster_of(config: &Config, joined: Option<&ClusterMembership>) -> Option<ClusterId> {
    let founded = || Authority::open(&pomona_coordinator::authority_folder(config)).ok();
    joined.map(|joined| joined.cluster).or_else(|| Some(founded()?.cluster()))
}

/// Coordinators seen on the LAN within [`PROBE_TIMEOUT`]; `None` if discovery cannot start.
pub(crate) fn sightings(cluster: ClusterId) -> Option<Vec<u64>> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(limits::CONTACTS);
    let _discovery = Discovery::start(cluster, None, move |sighting| {
        if let Some(number) = sighting.coordinator() {
            // A full channel has enough of them.
            let _ = sender.try_send(number);
        }
    })
    .ok()?;
    std::thread::sleep(PROBE_TIMEOUT);
    let mut seen: Vec<u64> = receiver.try_iter().collect();
    seen.sort_unstable();
    seen.dedup();
    Some(seen)
}
