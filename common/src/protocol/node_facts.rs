//! Facts about a node that a coordinator may skip. A new fact is a new field, and needs no new number of the protocol.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::ModelName;
use crate::machine::gpu_limits::GpuLimits;
use crate::policy::callers::CallerId;
use crate::policy::class::Class;
use crate::protocol::illness::Illness;
use crate::protocol::model_use::ModelUse;
use crate::protocol::prefill::RunningPrefill;
use crate::protocol::request_outcome::RequestOutcomes;
use crate::protocol::revived_keys::RevivedKeys;
use crate::protocol::selftest_problem::SelftestProblem;
use crate::protocol::stall_cause::StallCause;
use crate::protocol::weights::CopySource;

/// Callers that a node names at most.
pub const MAX_BUSIEST_CALLERS: usize = 4;

/// Never rename a field or a variant in it: the names are on the wire.
///
/// A field has its default if the node does not send it, or if the coordinator cannot read it, such as for an unknown
/// variant. So a default has to mean "unknown".
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    /// Set while the node gives batch work no time, whether or not it has any.
    pub stall_cause: Option<StallCause>,
    /// The prefills that have run for a second or more.
    pub prefills: Vec<RunningPrefill>,
    /// The use of its models, but for those whose load has met no request yet.
    pub uses: BTreeMap<ModelName, ModelUse>,
    /// Requests that wait for a model which is not loaded.
    pub parked: BTreeMap<ModelName, u32>,
    /// Models whose load has failed lately, also if its target no longer has them.
    pub failed_loads: BTreeSet<ModelName>,
    /// Requests at the node's own endpoint.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub request_outcomes: RequestOutcomes,
    #[serde(skip_serializing_if = "GpuLimits::is_empty")]
    pub gpu_limits: GpuLimits,
    /// The epoch of a copy of the cluster that it has followed. It ignores instructions from earlier epochs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_epoch: Option<u64>,
    /// The time that the prefills of its latest interactive answers would take at its best speed, by their
    /// [numbers](crate::machine::gate_counters::GateCounters::answers). Their TTFT budgets follow from it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub best_prefill_ms: BTreeMap<u64, u32>,
    /// While it refuses requests for lack of slots: the callers with the most requests of that class, and their numbers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub busiest_callers: Vec<(CallerId, u32)>,
    /// The running and waiting [surplus answers](crate::Request::is_surplus).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub surplus_answers: BTreeMap<Class, u32>,
    /// The latest position, with its epoch, of the API keys that the node has. It ignores keys from earlier positions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_position: Option<u64>,
    /// Whether its disk lacks a change of the keys, so that a restart would undo a withdrawal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unsaved_keys: bool,
    /// Why its latest try to save the keys has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_save_error: Option<String>,
    /// The source of the copy that is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_source: Option<CopySource>,
    /// Models whose copy waits for a connection to a source. Such a copy has not failed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub interrupted_copies: BTreeSet<ModelName>,
    /// Whether the node takes [models of the hub](super::store_listing::StoreListing::hub_models) from there, and the hub did not fail its latest try.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_hub: bool,
    /// Models that its report lists as loaded, but whose memory is freed until their next request.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub dormant: BTreeSet<ModelName>,
    /// The dormant models whose load would take memory from other programs.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without_room_to_wake: BTreeSet<ModelName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub illness: Option<Illness>,
    /// Decides the first role of a node that joins without a token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_battery: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selftest_problem: Option<SelftestProblem>,
    /// The port of the node's endpoint, while that serves plain HTTP to the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plain_http_port: Option<u16>,
    #[serde(skip_serializing_if = "RevivedKeys::is_empty")]
    pub revived_keys: RevivedKeys,
    /// Whether its port for weights and KV is bound to loopback, so that other machines need not dial it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_closed_port: bool,
}
