//! Decides which turns get a standby copy: their KV on the disk of a second machine, for the day that the first is lost.
//!
//! [`refuses_copy`] and [`has_private_key`] need no knowledge of the cluster, so a node applies them before a prompt
//! leaves it. [`CopyQueue`] orders the copies at a coordinator.

mod queue;
#[cfg(test)]
mod tests;

use std::fmt;

use pomona_common::policy::key::KeyRecord;
use pomona_common::{Class, ClassReason, KeyId, MachineRole, Request, Task, limits};

pub use queue::{CopyOutcome, CopyQueue, DueCopy, IDLE_TIME, Turn};

/// Why a turn is not copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoCopy {
    Short,
    Batch,
    Editor,
    OutsidePools,
    Laptop,
    PrivateKey,
    NotVouched,
    OnBattery,
    HolderAbsent,
    NoTarget,
}

impl fmt::Display for NoCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Short => "it is no long conversation",
            Self::Batch => "it is batch work",
            Self::Editor => "it is an editor's, or marked as interactive",
            Self::OutsidePools => "its pools exclude the rack",
            Self::Laptop => "a laptop copies only its own unmarked turns, and only with node.standby_copies",
            Self::PrivateKey => "its API key is private or unknown",
            Self::NotVouched => "it came from the endpoint of a rented or unknown node",
            Self::OnBattery => "its machine runs on battery",
            Self::HolderAbsent => "its machine is not connected",
            Self::NoTarget => "no other rack machine can take it",
        })
    }
}

/// Why a finished turn on a machine of this role is not copied, if so. `is_asked` says whether that machine wants it.
pub fn refuses_copy(turn: &Request, holder: MachineRole, is_asked: bool) -> Option<NoCopy> {
    let is_chat = !turn.hints.boundaries.is_empty();
    // An editor may not mark its completions.
    let least = if is_chat { limits::KV_TRANSFER_TOKENS } else { limits::ONE_OFF_SAVED_TOKENS as usize };
    let is_one_off = turn.hints.is_first_turn && turn.prompt.len() < limits::ONE_OFF_SAVED_TOKENS as usize;
    let is_editor = match turn.class {
        // A header or a key hides which program has asked.
        Class::Interactive => !turn.has_default_class(),
        // Editors fill the cache for their inline completions in the background.
        Class::Background | Class::Batch => turn.class_reason == ClassReason::Client && !is_chat,
    };
    if turn.task != Task::Generate || is_one_off || turn.prompt.len() + turn.resume.len() < least {
        Some(NoCopy::Short)
    } else if turn.class == Class::Batch {
        Some(NoCopy::Batch)
    } else if is_editor {
        Some(NoCopy::Editor)
    } else if !turn.pools.allow(MachineRole::Rack) {
        Some(NoCopy::OutsidePools)
    } else if holder == MachineRole::Laptop && !(is_asked && turn.has_default_class()) {
        Some(NoCopy::Laptop)
    } else {
        None
    }
}

/// Whether a request has a key that is private, or not among `keys`.
pub fn has_private_key<'a>(turn: &Request, mut keys: impl Iterator<Item = (KeyId, &'a KeyRecord)>) -> bool {
    turn.cache_salt != 0 && !keys.any(|(id, key)| id.cache_salt() == turn.cache_salt && !key.terms.private)
}
