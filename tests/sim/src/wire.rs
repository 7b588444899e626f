//! Messages and their endpoints.

use std::fmt;

use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::{GenerationEvent, Request};

/// Identifies a simulated machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Id {
    Coordinator(u64),
    Node(usize),
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Id::Coordinator(number) => write!(f, "coordinator {number}"),
            Id::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// One message in a session.
#[derive(Debug, Clone)]
pub enum Wire {
    FromNode(Box<NodeMessage>),
    FromCoordinator(Box<CoordinatorMessage>),
    /// A coordinator asks a node's engine for an answer, or a node a coordinator for one from anywhere, under
    /// a number of the asker's.
    Open(u64, Box<Request>),
    Event(u64, GenerationEvent),
    Cancel(u64),
    /// A node asks for a standby copy of a turn that it has answered at its own endpoint.
    Standby(Box<Request>),
    KeepAlive,
    Close,
}

/// One end of a session between a node and a coordinator.
#[derive(Debug, Clone)]
pub struct End {
    pub session: u64,
    /// By the clock of this end that stands still while its machine sleeps.
    pub last_received: u64,
}

/// Silence after which an end gives its session up, and how often it says something, as
/// `Line::silence` of a LAN and `QUIC_KEEP_ALIVE`.
pub const IDLE_TIMEOUT_MS: u64 = pomona_common::Line::Lan.silence().as_millis() as u64;
pub const KEEP_ALIVE: u64 = pomona_common::limits::QUIC_KEEP_ALIVE.as_millis() as u64;
