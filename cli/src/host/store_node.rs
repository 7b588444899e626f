//! Offers the models of a coordinator's machine on which no node has ever run. Only nodes bring models into the
//! catalogue and serve their weights, so this starts one without an engine, until a real one takes over.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use pomona_cluster_config::{Config, EngineKind, TlsConfig};
use pomona_common::durable;
use pomona_link::Authority;
use pomona_node::{Node, NodeError};

use crate::host::machine::Machine;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until a store node is needed, and runs it for as long as it is.
pub(crate) async fn run(config: &Config, authority: Arc<Authority>) -> anyhow::Result<()> {
    while !(is_needed(config) && has_models(config)) {
        pomona_clocks::tick(POLL_INTERVAL).await;
    }
    durable::write(&config.state_folder().store_only_marker(), "")?;
    // The configured ports stay free for a real node.
    let without_engine = Config {
        engine: EngineKind::None,
        node_http: (Ipv4Addr::LOCALHOST, 0).into(),
        node_quic: (config.node_quic.ip(), 0).into(),
        tls: TlsConfig::default(),
        ..config.clone()
    };
    let node = Node::start(&without_engine, Some(authority)).await?;
    while is_needed(config) {
        pomona_clocks::tick(POLL_INTERVAL).await;
    }
    node.stop().await;
    Ok(())
}

/// Starts a real node, which ends a store node and takes over its identity.
pub(crate) async fn replace(config: &Config, authority: Option<Arc<Authority>>) -> Result<Node, NodeError> {
    let (marker, was_needed) = (config.state_folder().store_only_marker(), is_needed(config));
    if fs::remove_file(&marker).is_ok() {
        tokio::time::sleep(2 * POLL_INTERVAL).await;
    }
    let node = Node::start(config, authority).await;
    if node.is_err() && was_needed {
        let _ = durable::write(&marker, "");
    }
    node
}

pub(crate) fn is_needed(config: &Config) -> bool {
    let state = config.state_folder();
    state.store_only_marker().exists() || !(state.own_id().exists() || state.has_joined())
}

pub(crate) fn has_models(config: &Config) -> bool {
    fs::read_dir(Machine::of(config).models_folder()).is_ok_and(|mut models| models.next().is_some())
}
