//! The long-running commands.

mod clock;
mod network;
mod share;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use pomona_cluster_config::Config;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::{ClusterId, limits};
use pomona_coordinator::Coordinator;
use pomona_link::Authority;
use pomona_node::Node;
use tokio::signal::unix::{SignalKind, signal};

use crate::configure::variables;
use crate::host::job_files;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::process::stop;
use crate::host::settings::{Published, Settings};
use crate::host::{service, store_node};
use crate::inspect::urls;
use crate::lifecycle::{former_coordinator, restore, welcome};
use crate::terminal::progress::Progress;
use crate::terminal::tables;

/// Maximum number of threads that serve requests: the agent's work is small, and the cores belong to
/// the engine.
const WORKERS_MAX: usize = 4;

/// Runs as an engine that forwards to an adopted server.
pub(crate) fn adopted_engine(timeouts: ProgressTimeouts) -> anyhow::Result<()> {
    let runtime = crate::host::runtime::current_thread()?;
    Ok(runtime.block_on(pomona_node::adopted::engine::run(timeouts))?)
}

/// What to run in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parts {
    Both,
    Coordinator,
    Node,
}

impl Parts {
    fn list(self) -> &'static [Part] {
        match self {
            Self::Both => &Part::ALL,
            Self::Coordinator => &[Part::Coordinator],
            Self::Node => &[Part::Node],
        }
    }
}

/// Runs until SIGINT or SIGTERM.
pub(crate) fn run(
    config: &Config,
    file: Option<&Path>,
    parts: Parts,
    progress: &Progress,
) -> anyhow::Result<()> {
    pomona_probe::allow_open_files(limits::OPEN_FILES);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads(config, parts))
        .max_blocking_threads(8 + pomona_api::TOKENIZER_THREADS)
        .enable_all()
        .build()?;
    runtime.block_on(run_parts(config, file, parts, progress))
}

/// A laptop's node gets one thread. It serves few clients, and several threads wake each other at every tick and datagram.
fn worker_threads(config: &Config, parts: Parts) -> usize {
    let is_only_node = parts == Parts::Node || is_plain_node(config);
    if is_only_node && pomona_probe::has_battery(config.probe_script.as_deref()) {
        return 1;
    }

    WORKERS_MAX.min(std::thread::available_parallelism().map_or(1, Into::into))
}

async fn run_parts(
    config: &Config,
    file: Option<&Path>,
    parts: Parts,
    progress: &Progress,
) -> anyhow::Result<()> {
    refuse_second_start(config, parts)?;
    keep_private(&config.state)?;
    clock::resume(&config.state);
    // An installed coordinator may be starting at this moment.
    if parts != Parts::Coordinator
        && !former_coordinator::is_in_use(config)
        && !service::is_installed(config, Part::Coordinator)
    {
        former_coordinator::become_node(config)?;
    }
    job_files::exclude_from_backups(&config.state_folder());
    let is_up = parts == Parts::Both;
    let parts = if is_up && is_plain_node(config) { Parts::Node } else { parts };
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let folders = [config.state_folder().authority(), config.state_folder().coordinator()];
    let is_new = !folders.iter().any(|folder| folder.exists());
    let authority = open_authority(config, parts)?;
    let started = start(config, parts, authority.clone()).await;
    if started.is_err() && is_new && parts != Parts::Node {
        // No other machine has joined this cluster yet.
        for folder in folders {
            let _ = fs::remove_dir_all(folder);
        }
    }
    let (coordinator, mut node) = started?;
    let need = |node: Option<&Node>| network::Need::of(config, coordinator.as_ref(), node);
    // Before the settings: a command that has waited for those reads these results at once.
    let mut checker = network::Checker::start(&config.state, need(node.as_ref()));
    if node.is_some() {
        show_node_to_page(config);
    }
    let _published = publish_settings(config, file, parts);
    variables::warn_once_connected(config);
    if let Some(node) = &node {
        match parts {
            Parts::Both => welcome::start(config, node.id(), progress),
            Parts::Node if is_up => welcome::start_joined(config),
            Parts::Node | Parts::Coordinator => {}
        }
    }

    let outcome = loop {
        tokio::select! {
            _ = interrupt.recv() => break Ok(()),
            _ = terminate.recv() => break Ok(()),
            () = offer_store(config, authority.clone().filter(|_| parts == Parts::Coordinator)) => {}
            () = clock::watch(&config.state) => {}
            () = checker.watch(|| need(node.as_ref())) => {}
            () = share::follow(file, node.as_ref()) => {}
            () = show_loads(node.as_ref(), progress) => {}
            () = departed(node.as_ref()) => {
                tables::say("The lease of this machine has ended. Nothing of the cluster is left on it.");
                break Ok(());
            }
            () = joined_anew(config, node.as_ref()) => {}
        }

        tracing::info!("this machine has joined anew: restarting its node");
        shut_down(None, node.take()).await;
        job_files::exclude_from_backups(&config.state_folder());
        match store_node::replace(config, authority.clone()).await {
            Ok(started) => node = Some(started),
            Err(error) => break Err(error.into()),
        }
    };
    drop(checker);
    shut_down(coordinator, node).await;
    outcome
}

/// A part that runs already holds the ports.
fn refuse_second_start(config: &Config, parts: Parts) -> anyhow::Result<()> {
    let Some(&part) = parts.list().iter().find(|part| Machine::of(config).runs(**part)) else {
        return Ok(());
    };
    if service::is_installed(config, part) {
        bail!(
            "this machine's {part} already runs as a service: see `pomona status`, or restart it with `pomona up --service`"
        )
    } else {
        bail!("this machine's {part} already runs: see `pomona status`, or stop it with `pomona down`")
    }
}

async fn shut_down(mut coordinator: Option<Coordinator>, mut node: Option<Node>) {
    tracing::info!("stopping");
    // Answers go through coordinator and node: both accept no more before either ends.
    tokio::join!(
        async {
            if let Some(coordinator) = &mut coordinator {
                coordinator.drain().await;
            }
        },
        async {
            if let Some(node) = &mut node {
                node.drain().await;
            }
        },
    );
    if let Some(node) = node {
        node.stop().await;
    }
    if let Some(coordinator) = coordinator {
        coordinator.stop().await;
    }
}

/// Lets the dashboard of this machine's coordinator point tools at the node.
fn show_node_to_page(config: &Config) {
    let (origin, needs_key) = (urls::node_origin(config), config.needs_keys(config.node_http));
    if Machine::of(config).has_coordinator()
        && let Err(error) = pomona_api::publish_own_node(&config.state, &origin, needs_key)
    {
        tracing::debug!(%error, "the coordinator's dashboard will not show this node's endpoint");
    }
}

/// Stops whatever runs on this state folder.
pub(crate) fn down(config: &Config) -> anyhow::Result<()> {
    let stopped = [stop(config, Part::Node)?, stop(config, Part::Coordinator)?];
    tables::say(if stopped.contains(&true) {
        "Pomona has stopped on this machine."
    } else {
        "Pomona is not running on this machine."
    });
    Ok(())
}

fn open_authority(config: &Config, parts: Parts) -> anyhow::Result<Option<Arc<Authority>>> {
    let folder = pomona_coordinator::authority_folder(config);
    Ok(match parts {
        Parts::Both | Parts::Coordinator => {
            refuse_member(config)?;
            Some(pomona_coordinator::open_authority(config, new_cluster()?)?)
        }
        // On the machine of the coordinator the node uses the same authority.
        Parts::Node if config.state_folder().has_coordinator() => Some(Authority::open(&folder)?.into()),
        Parts::Node => None,
    })
}

/// Whether this machine has joined a cluster as a node, and not as a coordinator.
fn is_plain_node(config: &Config) -> bool {
    let number = config.state_folder().coordinator_number();
    Machine::of(config).is_member() && !number.exists()
}

fn refuse_member(config: &Config) -> anyhow::Result<()> {
    if is_plain_node(config) {
        bail!(
            "this machine is a node of a cluster: `pomona up` starts it. To make it a coordinator there, run `pomona coordinator add` on one; to start another cluster, run `pomona leave` first"
        );
    }
    Ok(())
}

/// Starts all parts, or none.
async fn start(
    config: &Config,
    parts: Parts,
    authority: Option<Arc<Authority>>,
) -> anyhow::Result<(Option<Coordinator>, Option<Node>)> {
    let mut coordinator = None;
    if let Some(authority) = authority.clone().filter(|_| parts != Parts::Node) {
        let is_laptop = pomona_probe::has_battery(config.probe_script.as_deref());
        let machine = (pomona_node::default_name(config), is_laptop);
        let started = Coordinator::start(config, authority, machine).await?;
        if let Err(error) = restore::resume_node(config, started.former_node(), parts == Parts::Both) {
            tracing::warn!(%error, "cannot restore this machine's node: it joins as a new one");
        }
        if let Err(error) = restore::certify_unlisted_node(config, |node| started.lists(node)) {
            tracing::warn!(%error, "cannot renew the certificate of this machine's node");
        }
        coordinator = Some(started);
    }
    if parts == Parts::Coordinator {
        return Ok((coordinator, None));
    }
    let node = store_node::replace(config, authority).await;
    if let Some(coordinator) = coordinator.take_if(|_| node.is_err()) {
        coordinator.stop().await;
    }
    Ok((coordinator, Some(node?)))
}

fn publish_settings(config: &Config, file: Option<&Path>, parts: Parts) -> Vec<Published> {
    let settings = Settings::of_this_process(file);
    let warn = |error: &anyhow::Error| tracing::warn!(%error, "cannot publish the settings: `pomona doctor`, `logs` and `down` will not find this process");
    let publish = |part: &Part| settings.publish(&config.state, *part).inspect_err(warn).ok();
    parts.list().iter().filter_map(publish).collect()
}

/// Runs a store node beside a coordinator while it is needed; never returns.
async fn offer_store(config: &Config, authority: Option<Arc<Authority>>) {
    while let Some(authority) = &authority {
        if let Err(error) = store_node::run(config, authority.clone()).await {
            tracing::warn!("the models of this machine are not offered: {error:#}");
            break;
        }
    }
    std::future::pending().await
}

/// Shows the progress of model loads; never returns.
async fn show_loads(node: Option<&Node>, progress: &Progress) {
    if let Some(node) = node {
        let mut bars = progress.loads();
        node.follow_loads(|loads| bars.show(loads)).await;
    }
    std::future::pending().await
}

/// Returns when a rented node has left the cluster.
async fn departed(node: Option<&Node>) {
    match node {
        Some(node) => node.departed().await,
        None => std::future::pending().await,
    }
}

async fn joined_anew(config: &Config, node: Option<&Node>) {
    match node {
        Some(node) => node.joined_anew(&config.state_folder()).await,
        None => std::future::pending().await,
    }
}

/// Makes the state folder inaccessible to other users: it has keys, tokens and the replicated
/// state.
fn keep_private(state: &Path) -> anyhow::Result<()> {
    pomona_store::links::create_folder(state)
        .and_then(|()| fs::set_permissions(state, fs::Permissions::from_mode(0o700)))
        .with_context(|| format!("cannot use {}", state.display()))
}

/// Makes the cluster's authority, unless there is one.
pub(crate) fn init(config: &Config, json: bool) -> anyhow::Result<()> {
    keep_private(&config.state)?;
    if let Ok(authority) = Authority::open(&pomona_coordinator::authority_folder(config)) {
        bail!("this machine has cluster {} already", authority.cluster());
    }
    refuse_member(config)?;
    let authority = pomona_coordinator::open_authority(config, new_cluster()?)?;
    if json {
        tables::print_json(&serde_json::json!({ "cluster": authority.cluster() }));
    } else {
        tables::say(&format!(
            "Cluster {} is created. Start it with `pomona up`, or `pomona coordinator` for a machine without engine.",
            authority.cluster()
        ));
    }
    Ok(())
}

fn new_cluster() -> anyhow::Result<ClusterId> {
    let mut bits = [0; 16];
    getrandom::fill(&mut bits).context("the system's random number generator failed")?;
    Ok(ClusterId::from_bits(u128::from_le_bytes(bits)))
}
