//! The unit of work that the scheduler hands to the engine.

use std::time::Duration;

use pomona_common::machine::launch_limits::Launch;
use pomona_common::protocol::engine::PromptStep;
use pomona_common::{Class, ModelName};

use crate::draft_depth::Drafting;
use crate::kv_pool::KvSlot;
use crate::sequence::SequenceId;
use crate::tier::Tier;

/// One pass of one model over some rows.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    /// The most urgent class among its rows.
    pub class: Class,
    /// At most one step of each tier is interrupted.
    pub tier: Tier,
    pub model: ModelName,
    /// Ordered by slab and row.
    pub rows: Vec<RowWork>,
    /// Running sequences of this model that take no part.
    pub paused: Vec<SequenceId>,
    pub drafting: Drafting,
}

impl Step {
    /// Whether the engine should check for more urgent work during the step, see [`Scheduler::interrupt`](crate::Scheduler::interrupt).
    pub fn is_interruptible(&self) -> bool {
        self.tier != Tier::Interactive
    }

    pub(crate) fn has_row_of(&self, id: SequenceId) -> bool {
        self.rows.iter().any(|row| row.id == id)
    }

    /// Prompt tokens in it.
    pub fn prefill(&self) -> u32 {
        self.rows.iter().map(|row| row.len).filter(|len| *len > 1).sum()
    }

    /// Drafted tokens in it.
    pub fn drafted(&self) -> u32 {
        self.rows.iter().map(|row| row.drafts.len() as u32).sum()
    }

    /// Tokens that are attended to.
    pub fn context(&self) -> u64 {
        self.rows.iter().map(|row| u64::from(row.start + row.len)).sum()
    }

    /// Its largest launch of attention, if at most `attention_part` queries attend at once.
    pub fn largest_launch(&self, attention_part: Option<u32>) -> Option<Launch> {
        let launches = self.rows.iter().map(|row| Launch {
            sequence: row.id,
            queries: row.fed().min(attention_part.unwrap_or(u32::MAX)),
            keys: row.start + row.fed(),
        });
        launches.max_by_key(|launch| u64::from(launch.queries) * u64::from(launch.keys))
    }

    /// Measurement to report for a step with interactive prompt tokens that took this long on the device.
    pub fn prompt(&self, took: Duration) -> Option<PromptStep> {
        let tokens = self.prefill();
        (self.class == Class::Interactive && tokens > 0).then(|| PromptStep {
            model: self.model.clone(),
            tokens,
            context: self.context(),
            took_us: took.as_micros().try_into().unwrap_or(u64::MAX),
        })
    }
}

/// One row of a step.
#[derive(Debug, Clone, PartialEq)]
pub struct RowWork {
    pub id: SequenceId,
    pub kv_slot: KvSlot,
    /// Position of the first token that is fed.
    pub start: u32,
    /// Known tokens that are fed.
    pub len: u32,
    /// Whether the step yields a new token: the last known token is fed.
    pub emits: bool,
    /// Guesses of the next tokens, which are fed after the known ones. Those of a drafter have their values only at the
    /// end of the step.
    pub drafts: Vec<u32>,
}

impl RowWork {
    /// Tokens that are fed, with drafts.
    pub fn fed(&self) -> u32 {
        self.len + self.drafts.len() as u32
    }

    /// Whether its KV row has no room for another token after it.
    pub fn fills_place(&self) -> bool {
        self.start + self.len >= self.kv_slot.capacity
    }
}
