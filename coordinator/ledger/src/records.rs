//! The lines of the books.

use pomona_common::machine::description::MachineDescription;
use pomona_common::policy::spending::IngressId;
use pomona_common::{Class, CloudName, KeyId, KnobSet, MachineRole, ModelName, NodeId};
use pomona_journal::{LossesByDay, MAX_LOSS_DAYS};
use serde::{Deserialize, Serialize};

use crate::month::Month;

/// The part of an endpoint's usage record that is summed up. Those of version 0.1.0 lack the first node and token.
#[derive(Debug, Deserialize)]
pub struct Record {
    pub(crate) at_ms: u64,
    pub(crate) key: Option<KeyId>,
    pub(crate) model: ModelName,
    pub(crate) class: Class,
    pub(crate) cloud: Option<CloudName>,
    pub(crate) outcome: String,
    pub(crate) first_token_ms: Option<f64>,
    pub(crate) first_node: Option<NodeId>,
    #[serde(default)]
    pub(crate) missed: Vec<String>,
    pub(crate) answers: Vec<AnswerRecord>,
    /// From the book of senders, never from the record's own text.
    #[serde(skip)]
    pub(crate) sender: Option<IngressId>,
}

/// Counts have 32 bits, so that no sum of them overflows.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AnswerRecord {
    pub(crate) prompt_tokens: u32,
    pub(crate) cached_tokens: u32,
    pub(crate) completion_tokens: u32,
    /// 0 if it is unknown.
    pub(crate) step_share_ms: f64,
    /// From the first token to the last; 0 if it is unknown.
    pub(crate) decode_ms: f64,
    pub(crate) node: Option<NodeId>,
    pub(crate) joules: Option<f64>,
    pub(crate) power_source: String,
}

/// Context that a report needs long after the replicated state has dropped it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fact", rename_all = "snake_case")]
pub enum Fact {
    Key {
        id: KeyId,
        name: String,
    },
    Joined {
        id: NodeId,
        name: String,
        role: MachineRole,
        at_s: u64,
    },
    Left {
        id: NodeId,
        name: String,
        at_s: u64,
    },
    /// A coordinator, with the node on its machine.
    Coordinator {
        number: u64,
        name: String,
        node: Option<NodeId>,
    },
    /// A machine was removed from the cluster while its records could not be read.
    RemovedUnread {
        name: String,
        at_s: u64,
    },
    /// An endpoint ran out of room, and deleted records from before this time that were not read yet.
    Gap {
        name: String,
        at_s: u64,
    },
    /// An endpoint could not write records of the day that starts at `day_s`. The count only grows.
    Unwritten {
        name: String,
        day_s: u64,
        records: u64,
    },
    /// A full ledger refused records of batch jobs from the day that starts at `day_s`.
    Full {
        day_s: u64,
    },
    /// Records of a month arrived after its compaction, and were dropped.
    Late {
        name: String,
        month: Month,
    },
    Ticket(Box<TicketSetup>),
}

/// The machine and the knobs of a gate's ticket, when a coordinator first saw both the ticket and its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketSetup {
    pub number: u64,
    /// Tells apart tickets that got the same number after a restore.
    pub opened_s: u64,
    pub noted_s: u64,
    pub machine: MachineDescription,
    pub knobs: Option<KnobSet>,
}

impl Fact {
    /// The facts for the losses of an endpoint.
    pub fn of_losses(name: &str, losses: &LossesByDay) -> Vec<Self> {
        let fact =
            |(&day_s, &records): (&u64, &u64)| Self::Unwritten { name: name.to_owned(), day_s, records };
        losses.iter().rev().take(MAX_LOSS_DAYS).map(fact).collect()
    }
}
