//! Subdivides the priority classes (interactive, background, batch) into scheduling tiers. Interactive work is split by
//! whether it comes from a code editor or an agent, and by how much prefill is left.

use pomona_common::Class;

use crate::sequence::{Phase, Sequence};

/// Maximum number of prefill tokens that share an uninterruptible step with interactive decodes.
pub(crate) const MAX_SHARED_PREFILL_TOKENS: u32 = 256;

/// A level of urgency, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// Interactive decodes, and interactive prompts that one step can finish.
    Interactive,
    /// Decodes and short prompts of agents (requests that name no class) while an editor is active. These steps are
    /// interruptible, so that a keystroke does not wait for an agent's step. A step with long drafts always runs here.
    Unmarked,
    /// An editor's long prompts while an agent's runs on another model. Within one tier they could not interrupt its step.
    EditorPrompts,
    /// Interactive prompts that need more than one further step. These steps are interruptible, so that one user's long
    /// prompt does not delay others.
    LongPrompts,
    /// A pipeline stage: a range of layers of a prompt that several engines prefill together. Each step has one
    /// sequence.
    Stage,
    Background,
    /// Lists to embed or rank whose batch class is only a guess. They get the share of background work.
    Lists,
    Batch,
}

impl Tier {
    pub(crate) const COUNT: usize = 8;
    pub(crate) const ALL: [Self; Self::COUNT] = [
        Self::Interactive,
        Self::Unmarked,
        Self::EditorPrompts,
        Self::LongPrompts,
        Self::Stage,
        Self::Background,
        Self::Lists,
        Self::Batch,
    ];

    /// The tier of a sequence, given the prefill chunk size `chunk`.
    pub(crate) fn of(sequence: &Sequence, chunk: u32, is_editor_active: bool) -> Self {
        match (sequence.class, sequence.phase) {
            _ if sequence.stage.is_some() => Self::Stage,
            (Class::Interactive, Phase::Prefill { done })
                if Self::is_long(sequence.known() - done, chunk) =>
            {
                Self::LongPrompts
            }
            (Class::Interactive, _) if sequence.is_unmarked && is_editor_active => Self::Unmarked,
            (Class::Interactive, _) => Self::Interactive,
            (Class::Background, _) => Self::Background,
            (Class::Batch, _) if sequence.is_unmarked => Self::Lists,
            (Class::Batch, _) => Self::Batch,
        }
    }

    /// Whether a prompt with `left` tokens to prefill is long. A short one has at most half a chunk left, so that two
    /// fit in one step. `MAX_SHARED_PREFILL_TOKENS` caps the chunk, so that a GPU's large chunks do not stall decodes.
    pub(crate) fn is_long(left: u32, chunk: u32) -> bool {
        left > chunk.min(MAX_SHARED_PREFILL_TOKENS) / 2
    }

    /// The tier in which the vision tower runs for a sequence of this class.
    pub(crate) const fn of_tower(class: Class) -> Self {
        match class {
            Class::Interactive => Self::LongPrompts,
            Class::Background => Self::Background,
            Class::Batch => Self::Batch,
        }
    }

    pub(crate) const fn class(self) -> Class {
        match self {
            Self::Interactive | Self::Unmarked | Self::EditorPrompts | Self::LongPrompts => {
                Class::Interactive
            }
            Self::Stage | Self::Background => Class::Background,
            Self::Lists | Self::Batch => Class::Batch,
        }
    }

    pub(crate) const fn has_long_prompts(self) -> bool {
        matches!(self, Self::EditorPrompts | Self::LongPrompts)
    }

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}
