//! What is wrong with the engine of a node that is connected.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Illness {
    pub symptom: Symptom,
    /// Whether the node asks for one request, since only an answer can show that it has recovered.
    pub wants_trial: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Symptom {
    /// The engine crashes, or fails its steps.
    Failing,
    /// The engine leaves a message unanswered, and is killed unless it answers within that time.
    Silent { kill_in_s: u32 },
    /// The engine's steps run at this share of their usual speed.
    Slow { percent: u32 },
}

impl Illness {
    /// Whether the engine may not answer at all. A slow one does.
    pub fn is_unwell(self) -> bool {
        !matches!(self.symptom, Symptom::Slow { .. })
    }

    /// The time until a silent engine is killed.
    pub fn kill_in(self) -> Option<Duration> {
        match self.symptom {
            Symptom::Silent { kill_in_s } => Some(Duration::from_secs(kill_in_s.into())),
            Symptom::Failing | Symptom::Slow { .. } => None,
        }
    }
}

impl fmt::Display for Symptom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failing => f.write_str("its engine fails its steps"),
            Self::Silent { .. } => f.write_str("its engine does not respond"),
            Self::Slow { percent } => write!(f, "its engine runs at {percent} % of its usual speed"),
        }
    }
}
