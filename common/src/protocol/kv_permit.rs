//! Permits for transfers of KV between nodes. The target asks a coordinator, which announces the transfer to the source
//! and gives the target a ticket for one stream of the [weights transport](crate::protocol::weights).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{ModelName, NodeId, RequestId};
use crate::policy::role::Pools;
use crate::request::{Request, Task};

/// The KV that a node wants for a request that it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvRequest {
    pub request: RequestId,
    pub source: NodeId,
    pub model: ModelName,
    /// Digest of the model's weights.
    pub weights: String,
    /// The request's salt. A permit for a rented target has the [number](crate::CacheScope::number) of its scope.
    pub salt: u64,
    pub pools: Pools,
}

impl KvRequest {
    /// `None` without a source, and for generations that use no cached KV.
    pub fn of(request: &Request) -> Option<Self> {
        let source = match request.task {
            Task::Copy { source } => source,
            _ => request.hints.kv_source.filter(|_| request.task.reads_cache())?,
        };
        Some(Self {
            request: request.id,
            source,
            model: request.model.clone(),
            weights: request.digests.weights.clone(),
            salt: request.cache_salt,
            pools: request.pools.clone(),
        })
    }
}

/// Admits one stream between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvTicket {
    /// Drawn at random by the coordinator.
    pub nonce: u128,
    pub source: NodeId,
    pub target: NodeId,
}

/// A coordinator's order to a source to serve this KV for this ticket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvPermit {
    pub ticket: KvTicket,
    pub request: KvRequest,
}

/// A coordinator's answer to a target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvVerdict {
    Granted {
        ticket: KvTicket,
        /// The source's port, if the target may be able to reach it.
        address: Option<SocketAddr>,
    },
    Refused(String),
}
