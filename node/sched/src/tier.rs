//! How urgent work is: its class, and within the interactive class whether it is marked and nearly done.

use pomona_common::Class;

use crate::sequence::{Phase, Sequence};

/// Prompt tokens that run beside answers in one go, at most.
const MAX_SHARED_PREFILL_TOKENS: u32 = 256;

/// A level of urgency, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// Interactive answers that are being written, and prompts that one step finishes.
    Interactive,
    /// The same of unmarked requests while an editor is active. Their steps run in slices, so that a keystroke does not
    /// wait for an agent's step. A step with long drafts runs here at any time.
    Unmarked,
    /// Interactive prompts with more left than one step finishes. Their steps run in slices like those of other
    /// classes, so that a colleague's long prompt is not felt.
    LongPrompts,
    /// A range of layers of a prompt that several engines prefill together. Its steps have one row.
    Stage,
    Background,
    Batch,
}

impl Tier {
    pub(crate) const COUNT: usize = 6;
    pub(crate) const ALL: [Self; Self::COUNT] =
        [Self::Interactive, Self::Unmarked, Self::LongPrompts, Self::Stage, Self::Background, Self::Batch];

    /// `chunk` is how many tokens of the sequence's prompt one step may read: half of that may run beside answers in one
    /// go, so that two such prompts fit a step. On GPUs chunks are longer, but answers stand still for no longer prompts.
    pub(crate) fn of(sequence: &Sequence, chunk: u32, is_editor_active: bool) -> Self {
        match (sequence.class, sequence.phase) {
            _ if sequence.stage.is_some() => Self::Stage,
            (Class::Interactive, Phase::Prefill { done })
                if sequence.known() - done > chunk.min(MAX_SHARED_PREFILL_TOKENS) / 2 =>
            {
                Self::LongPrompts
            }
            (Class::Interactive, _) if sequence.is_unmarked && is_editor_active => Self::Unmarked,
            (Class::Interactive, _) => Self::Interactive,
            (Class::Background, _) => Self::Background,
            (Class::Batch, _) => Self::Batch,
        }
    }

    /// The tier in which the vision tower works for a class.
    pub(crate) const fn of_tower(class: Class) -> Self {
        match class {
            Class::Interactive => Self::LongPrompts,
            Class::Background => Self::Background,
            Class::Batch => Self::Batch,
        }
    }

    pub(crate) const fn class(self) -> Class {
        match self {
            Self::Interactive | Self::Unmarked | Self::LongPrompts => Class::Interactive,
            Self::Stage | Self::Background => Class::Background,
            Self::Batch => Class::Batch,
        }
    }

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}
