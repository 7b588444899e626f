//! A coordinator's view of the cluster's health. Reports alone cannot show an outage, since a lost node sends none.

use pomona_common::protocol::illness::Symptom;
use pomona_common::{MachineRole, ModelName, NodeId};

#[derive(Debug, Clone)]
pub struct ClusterHealth {
    pub members: Vec<Member>,
    /// Models that are expected to answer, but cannot.
    pub unavailable: Vec<ModelName>,
    pub has_leader: bool,
    /// Raft's term.
    pub term: u64,
}

/// A node of the cluster, connected or not.
#[derive(Debug, Clone)]
pub struct Member {
    pub node: NodeId,
    pub name: String,
    pub role: MachineRole,
    /// As in the status's JSON.
    pub state: String,
    /// Its reports reach this coordinator on time.
    pub is_up: bool,
    /// Its absence is an outage.
    pub is_expected: bool,
    pub illness: Option<Symptom>,
}
