//! How much batch work a node sheds: the levels of the offload ladder. Interactive work is never shed. New background
//! work is offered to other nodes first; running background work stays.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::policy::class::Class;

/// Each level includes the lower ones, except the slot limit: paused sequences keep their slots, and their memory
/// unless it is short.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShedLevel {
    /// Nothing is held back.
    #[default]
    Normal,
    /// No new batch work.
    Hold,
    /// Batch gets fewer slots (the surplus returns to the queue), smaller prefill chunks and a small share of the
    /// steps.
    Tighten,
    /// Running batch pauses in place.
    Pause,
    /// Queued batch moves to other nodes.
    MoveQueued,
    /// Running work moves to other nodes, a few at once.
    MoveRunning,
    /// Unloads models that no person uses there and other nodes have.
    Unload,
}

impl ShedLevel {
    /// All of them, the lowest first.
    pub const ALL: [ShedLevel; 7] = [
        ShedLevel::Normal,
        ShedLevel::Hold,
        ShedLevel::Tighten,
        ShedLevel::Pause,
        ShedLevel::MoveQueued,
        ShedLevel::MoveRunning,
        ShedLevel::Unload,
    ];

    /// Whether a node on this level gets new work of a class only when no other node takes it. Interactive work is
    /// always accepted.
    pub fn sheds(self, class: Class) -> bool {
        self > ShedLevel::Normal && class != Class::Interactive
    }

    /// Name in tables, metrics and JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            ShedLevel::Normal => "normal",
            ShedLevel::Hold => "hold",
            ShedLevel::Tighten => "tighten",
            ShedLevel::Pause => "pause",
            ShedLevel::MoveQueued => "move_queued",
            ShedLevel::MoveRunning => "move_running",
            ShedLevel::Unload => "unload",
        }
    }
}

impl fmt::Display for ShedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shedding {
    #[serde(rename = "rung")]
    pub shed_level: ShedLevel,
    /// Whether paused sequences free their KV cache, and are prefilled again when they resume.
    pub frees_memory: bool,
}
