//! The unit of work that the scheduler hands to the engine.

use std::time::Duration;

use pomona_common::machine::launch_limits::Launch;
use pomona_common::protocol::engine::PromptStep;
use pomona_common::{Class, ModelName};

use crate::draft_depth::Drafting;
use crate::kv_pool::KvSlot;
use crate::sequence::SequenceId;
use crate::tier::Tier;

/// A forward pass of one model over a batch of sequences.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    /// The most urgent class among the step's sequences.
    pub class: Class,
    /// The step's level of urgency. Each tier can have at most one interrupted step waiting to resume.
    pub tier: Tier,
    pub model: ModelName,
    /// The work for each sequence, ordered by KV location.
    pub rows: Vec<RowWork>,
    /// Running sequences of this model that are not in the step.
    pub paused: Vec<SequenceId>,
    pub drafting: Drafting,
}

impl Step {
    /// Whether the engine should check for more urgent work during the step; see
    /// [`Scheduler::interrupt`](crate::Scheduler::interrupt).
    pub fn is_interruptible(&self) -> bool {
        self.tier != Tier::Interactive
    }

    pub(crate) fn has_row_of(&self, id: SequenceId) -> bool {
        self.rows.iter().any(|row| row.id == id)
    }

    /// Number of prefill tokens in the step.
    pub fn prefill(&self) -> u32 {
        self.rows.iter().map(|row| row.len).filter(|len| *len > 1).sum()
    }

    /// Number of draft tokens in the step.
    pub fn drafted(&self) -> u32 {
        self.rows.iter().map(|row| row.drafts.len() as u32).sum()
    }

    /// Total context length of the step's sequences.
    pub fn context(&self) -> u64 {
        self.rows.iter().map(|row| u64::from(row.start + row.len)).sum()
    }

    /// The step's largest attention kernel launch, if each launch has at most `attention_part` queries.
    pub fn largest_launch(&self, attention_part: Option<u32>) -> Option<Launch> {
        let launches = self.rows.iter().map(|row| Launch {
            sequence: row.id,
            queries: row.fed().min(attention_part.unwrap_or(u32::MAX)),
            keys: row.start + row.fed(),
        });
        launches.max_by_key(|launch| u64::from(launch.queries) * u64::from(launch.keys))
    }

    /// Builds the prefill measurement to report for this step, given that it `took` this long on the device. Returns
    /// `None` unless the step is interactive and has prefill tokens.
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

/// A single sequence's work in a step.
#[derive(Debug, Clone, PartialEq)]
pub struct RowWork {
    pub id: SequenceId,
    pub kv_slot: KvSlot,
    /// Position in the sequence of the step's first input token.
    pub start: u32,
    /// Number of input tokens from the prompt or earlier output, excluding draft tokens.
    pub len: u32,
    /// Whether the step samples a new token, which it does when its input includes the sequence's last token.
    pub emits: bool,
    /// Speculative draft tokens, which follow the other input tokens. Drafts from an MTP head or draft model are
    /// placeholders until the step ends.
    pub drafts: Vec<u32>,
}

impl RowWork {
    /// Number of input tokens, including draft tokens.
    pub fn fed(&self) -> u32 {
        self.len + self.drafts.len() as u32
    }

    /// Whether the sequence's KV row is full after this step.
    pub fn fills_place(&self) -> bool {
        self.start + self.len >= self.kv_slot.capacity
    }
}
