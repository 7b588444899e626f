//! `pomona join`: joins a cluster, and starts this machine if asked to.

mod addresses;
mod offer;
mod replace;
mod share;

use std::io::{BufRead, IsTerminal, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use pomona_admin::membership::{ListenRequest, Listener};
use pomona_cluster_config::{Config, EngineKind};
use pomona_common::NodeId;
use pomona_link::coordinator_credentials::RemovalState;
use pomona_link::join::Joined;
use pomona_link::{Authority, JoinToken, LinkError};
use pomona_node::reach::{ClusterMembership, belonging};
use serde_json::json;

use crate::arguments::Join;
use crate::cluster::dial;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::{self, Process};
use crate::host::{network_check, process, service};
use crate::lifecycle::former_coordinator;
use crate::lifecycle::run::{self, Parts};
use crate::terminal::progress::Progress;
use crate::terminal::tables;

/// Ample for a busy coordinator, and below its time limit for a hello.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Several times the length of a token.
const MAX_TOKEN_LINE_BYTES: u64 = 1024;

pub(crate) fn run(
    (config, file): (&Config, Option<&Path>),
    options: &Join,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    let token = read_token(&options.token)?;
    if options.service {
        service::refuse_sudo()?;
    }
    if replaces_lost_coordinator(config, &token) {
        let (candidates, _) = addresses::addresses(config, options.coordinator.as_deref(), &token)?;
        former_coordinator::confirm_removal_of_lost(config, &candidates.addresses())?;
    }
    former_coordinator::become_node(config)?;
    let before = own_node(config);
    let replaces = replace::is_needed(config, &token);
    let staged = replaces.then(|| replace::prepare(config, &token, options.replace)).transpose()?;
    let joining = staged.as_ref().unwrap_or(config);
    let joined = join(joining, &token, options);
    // The token may have expired since the same line ran first.
    let may_repeat = joined.is_err() && (options.start || options.service || replaces);
    let was_dialled = joined.as_ref().is_err_and(dial::was_dialled);
    let earlier = may_repeat.then(|| joined_earlier(joining, &token, was_dialled)).flatten();
    let mut config = config.clone();
    if let Some(staged) = staged.filter(|_| joined.is_ok() || earlier.is_some()) {
        replace::finish(&config, &token, &staged.state)?;
        // The former cluster's listen choices are part of the loaded configuration.
        config = settings::load(file, &Process)?;
    }
    let parts = match (joined, earlier) {
        (Ok((joined, address)), _) => {
            // The coordinator that has admitted this machine may be one that it knew as removed, before a restore.
            pomona_node::forget_removals(&config.state_folder())?;
            announce(&config, (&joined, &token, address), options, json)
        }
        (Err(_), Some(parts)) => {
            tables::inform("The token was not used: this machine is in that cluster already.");
            parts
        }
        (Err(error), None) => return Err(error),
    };
    if options.listen && parts == Parts::Coordinator {
        let request = ListenRequest { listener: Listener::Quic, network: true, tls: None };
        pomona_coordinator::store_listen_choice(&config, request)
            .context("joined, but cannot store --listen")?;
        pomona_coordinator::apply_listen_choices(&mut config);
    }
    if parts == Parts::Node && !json {
        share::offer(&mut config, file).context("joined, but node.share is not set")?;
    }
    if !options.start && !options.service {
        return Ok(());
    }
    let is_stale = parts == Parts::Node && before != own_node(&config);
    start((&config, file), (parts, is_stale), options, json, progress)
}

/// Whether this machine returns to the cluster of its coordinator, which has lost its state.
fn replaces_lost_coordinator(config: &Config, token: &JoinToken) -> bool {
    let machine = Machine::of(config);
    machine.lost_state().is_some()
        && machine.removal() != RemovalState::Removed
        && replace::own_cluster(config) == Some(token.cluster())
}

/// `-` stands for the first line of standard input, which other users cannot see as they can a command line.
fn read_token(argument: &str) -> anyhow::Result<JoinToken> {
    if argument != "-" {
        return Ok(argument.parse()?);
    }
    if std::io::stdin().is_terminal() {
        tables::inform("Paste the token, and press Return.");
    }
    let mut line = String::new();
    let read = std::io::stdin().lock().take(MAX_TOKEN_LINE_BYTES).read_line(&mut line);
    read.context("cannot read the token from standard input")?;
    if line.trim().is_empty() {
        bail!("standard input has no token in its first line: `pomona token create` makes one");
    }
    Ok(line.parse()?)
}

/// Starts this machine's part, and brings models to its node.
fn start(
    (config, file): (&Config, Option<&Path>),
    (parts, is_stale): (Parts, bool),
    options: &Join,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    let part = if parts == Parts::Node { Part::Node } else { Part::Coordinator };
    // Without the engine, a service would fail at every start and report that only in its log.
    if parts == Parts::Node && config.engine == EngineKind::Mlx && pomona_node::engine_path(config).is_none()
    {
        return Err(anyhow::Error::from(pomona_node::NodeError::NoEngine).context("joined, but not started"));
    }
    if parts != Parts::Node && !options.pull.is_empty() {
        tables::inform("--pull is ignored: a coordinator's token starts no node.");
    }
    let bring = (parts == Parts::Node && !options.no_pull).then(|| {
        let (config, requested, progress) = (config.clone(), options.pull.clone(), progress.clone());
        move || offer::bring(&config, &requested, !json, &progress)
    });
    let is_running = Machine::of(config).runs(part);
    if is_running && !is_stale && (options.start || service::is_installed(config, part)) {
        tables::inform(&format!("`pomona {part}` runs already."));
        network_check::warn(config);
        return bring.map_or(Ok(()), |bring| bring());
    }
    // It holds the ports, and a stale one has a revoked identity or none.
    process::stop(config, part)?;
    if options.service {
        service::start((config, file), part)
            .context("joined, but not started: run this line again, or with --start")?;
        network_check::warn(config);
        return bring.map_or(Ok(()), |bring| bring());
    }
    if let Some(bring) = bring {
        // The node takes this thread until Ctrl-C, and the other one ends with the process.
        std::thread::spawn(move || {
            if let Err(error) = bring() {
                tables::complain(&error);
            }
        });
    }
    run::run(config, file, parts, progress)
}

fn own_node(config: &Config) -> Option<NodeId> {
    Some(belonging(config).ok()??.node)
}

/// Whether a coordinator accepts this machine's node; `None` if none says either.
pub(crate) fn is_accepted(config: &Config, own: &ClusterMembership) -> Option<bool> {
    // The office's router passes only the port of a dialled node, so that node has to be asked.
    if own.dial_back.is_some()
        && let Some(verdict) = dial::is_node_accepted(config)
    {
        return Some(verdict);
    }
    let runtime = crate::host::runtime::current_thread().ok()?;
    own.coordinators.iter().find_map(|address| {
        match runtime.block_on(own.reach_within(*address, REFUSAL_TIMEOUT)) {
            Ok(_) => Some(true),
            Err(LinkError::Revoked) => Some(false),
            Err(_) => None,
        }
    })
}

/// What this machine is in the token's cluster by an earlier join.
fn joined_earlier(config: &Config, token: &JoinToken, was_dialled: bool) -> Option<Parts> {
    if let Ok(authority) = Authority::open(&pomona_coordinator::authority_folder(config)) {
        let has_joined = config.state_folder().join_key().exists();
        return (has_joined && authority.cluster() == token.cluster()).then_some(Parts::Coordinator);
    }
    let own = belonging(config).ok()??;
    (own.cluster == token.cluster() && (was_dialled || is_accepted(config, &own)?)).then_some(Parts::Node)
}

fn join(config: &Config, token: &JoinToken, options: &Join) -> anyhow::Result<(Joined, SocketAddr)> {
    let name = options.name.clone().unwrap_or_else(|| pomona_node::default_name(config));
    if let Some(listen) = options.dial_back {
        return dial::join(config, token, listen, &name).context("not joined");
    }
    let runtime = crate::host::runtime::current_thread()?;
    let (candidates, denial) = addresses::addresses(config, options.coordinator.as_deref(), token)?;
    let mut failures = Vec::from_iter(denial.map(|denial| denial.to_string()));
    for address in candidates.addresses() {
        match runtime.block_on(pomona_node::join_cluster(config, token, address, &name)) {
            Ok(joined) => {
                candidates.keep(config, address);
                return Ok((joined, address));
            }
            Err(pomona_node::NodeError::Link(error @ LinkError::NoAnswer(_))) => {
                failures.push(format!("{error} ({})", addresses::advice(address)));
            }
            Err(error) => failures.push(format!("{:#}", anyhow::Error::from(error))),
        }
    }
    bail!("not joined: {}", failures.join("; "))
}

/// Prints what this machine has become, and returns the part that it runs.
fn announce(
    config: &Config,
    (joined, token, at): (&Joined, &JoinToken, SocketAddr),
    options: &Join,
    json: bool,
) -> Parts {
    let cluster = token.cluster();
    let next = |text| {
        if options.start || options.service { "" } else { text }
    };
    let (parts, fields, mut text);
    match joined {
        Joined::Node { membership, key, approved } => {
            let (node, words) = (membership.node(), key.words());
            parts = Parts::Node;
            fields = json!({ "node": node, "cluster": cluster, "coordinator": at, "approved": approved, "words": words });
            let is_running = Machine::of(config).runs(Part::Node);
            let next = if is_running { "" } else { next(" Start it with `pomona node`.") };
            text = format!("This machine is node {} of cluster {cluster}.{next}", node.short());
            if !approved {
                text = format!("{text}\nAn operator must approve it first: its key reads {words}.");
            }
        }
        Joined::Coordinator(credentials) => {
            let number = credentials.number();
            parts = Parts::Coordinator;
            fields = json!({ "number": number, "cluster": cluster, "coordinator": at });
            let next =
                next(" Start it with `pomona coordinator`,\nor `pomona up` to answer requests here as well.");
            text = format!("This machine is coordinator {number} of cluster {cluster}.{next}");
            if config.quic.ip().is_loopback() && !at.ip().is_loopback() && !options.listen {
                text.push_str(
                    "\nIt listens on loopback, where the others do not reach it: run `pomona listen`.",
                );
            }
        }
    }
    if json {
        tables::print_json(&fields)
    } else {
        tables::say(&text)
    }
    parts
}
