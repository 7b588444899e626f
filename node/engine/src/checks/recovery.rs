//! Decides what follows a failed step of one model: a retry on plain operations, and then blame or failure.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::machine::selftest::FastPath;
use pomona_sched::SequenceId;

use crate::runtime::backend::METAL_DECODE_TOKENS;

/// Retries of one sequence. Each prefills it again, and may gain only one token before the next failure.
const MAX_RETRIES: u32 = 6;
/// Suspects after the variants, those that cost least first.
const OTHER_SUSPECTS: [FastPath; 5] = [
    FastPath::QuantizedAttention,
    FastPath::CompiledActivations,
    FastPath::FusedRope,
    FastPath::SortedExperts,
    FastPath::FusedAttention,
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    NotFinite,
    /// With MLX's message.
    Error(String),
}

#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// Sequences that have not passed their failed step yet.
    pending: BTreeSet<SequenceId>,
    /// Failed steps of the sequences that have not ended.
    failures: BTreeMap<SequenceId, u32>,
    is_plain: bool,
    /// The fast path that is blamed if one of them passes it.
    suspect: Option<(FastPath, Cause)>,
    /// Fast paths that are off until the next load.
    blamed: BTreeSet<FastPath>,
    /// Whether an error was repaired before. The first is blamed on nothing: memory may have been short for a moment.
    has_repaired_error: bool,
}

/// Fast paths that may have failed a step whose longest row has so many tokens, the likeliest first. The variants
/// on probation are likelier still, and not among them.
pub(crate) fn suspects(tokens: u32) -> impl Iterator<Item = FastPath> {
    let is_prompt = tokens > METAL_DECODE_TOKENS;
    let of_drafts = (tokens > 1 && !is_prompt).then_some(FastPath::DraftAttention);
    let has_run = move |path: &FastPath| {
        let is_for_prompts = matches!(path, FastPath::F16Products | FastPath::ForcedAttention);
        (is_prompt || !is_for_prompts) && !FastPath::ON_PROBATION.contains(path)
    };
    let variants = FastPath::VARIANTS.into_iter().filter(has_run);
    of_drafts.into_iter().chain(variants).chain(OTHER_SUSPECTS)
}

impl Recovery {
    /// Fast paths that the model must not use now.
    pub(crate) fn unused(&self) -> BTreeSet<FastPath> {
        if self.is_plain { FastPath::ALL.into() } else { self.blamed.clone() }
    }

    /// Records a failed step of some sequences. Returns those that get no retry.
    pub(crate) fn note_failure(
        &mut self,
        ids: &BTreeSet<SequenceId>,
        cause: &Cause,
        suspect: Option<FastPath>,
    ) -> BTreeSet<SequenceId> {
        if std::mem::replace(&mut self.is_plain, true) {
            return ids.clone();
        }
        let mut lost = ids & &self.pending;
        for id in ids {
            let failures = self.failures.entry(*id).or_default();
            *failures += 1;
            lost.extend((*failures > MAX_RETRIES).then_some(*id));
        }
        self.pending.extend(ids);
        self.suspect = suspect.map(|path| (path, cause.clone()));
        lost
    }

    /// Records that a sequence has got a token. Returns a fast path that is blamed for its failed step, with the cause.
    pub(crate) fn note_token(&mut self, id: SequenceId) -> Option<(FastPath, Cause)> {
        let is_repaired = self.pending.remove(&id) && self.is_plain;
        let (suspect, cause) = self.suspect.take_if(|_| is_repaired)?;
        if cause != Cause::NotFinite && !std::mem::replace(&mut self.has_repaired_error, true) {
            return None;
        }
        self.blamed.insert(suspect);
        Some((suspect, cause))
    }

    /// Keeps plain operations to the time in which a retry is served, and returns whether the paths have changed. They do
    /// not begin while a pass `is_interrupted`: its masks and its chunk are made for the fast paths.
    pub(crate) fn update(
        &mut self,
        exists: impl Fn(&SequenceId) -> bool,
        is_served: impl Fn(&SequenceId) -> bool,
        is_interrupted: bool,
    ) -> bool {
        self.failures.retain(|id, _| exists(id));
        self.pending.retain(exists);
        let is_plain = self.pending.iter().any(is_served) && (self.is_plain || !is_interrupted);
        std::mem::replace(&mut self.is_plain, is_plain) != is_plain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KERNEL: FastPath = FastPath::DeltaKernel;

    /// A failed step of one sequence, whose retry succeeds.
    fn repair(recovery: &mut Recovery, cause: &Cause) -> Option<FastPath> {
        assert!(recovery.note_failure(&[1].into(), cause, Some(KERNEL)).is_empty());
        assert!(recovery.note_token(2).is_none() && !recovery.update(|_| true, |_| true, true));
        assert_eq!(recovery.unused().len(), FastPath::ALL.len());
        let blamed = recovery.note_token(1).map(|(path, _)| path);
        assert!(recovery.update(|_| true, |_| true, true));
        blamed
    }

    #[test]
    fn a_repaired_nan_costs_one_fast_path() {
        let mut recovery = Recovery::default();
        assert_eq!(repair(&mut recovery, &Cause::NotFinite), Some(KERNEL));
        assert_eq!(recovery.unused(), [KERNEL].into());
    }

    #[test]
    fn a_single_error_blames_nothing() {
        let (mut recovery, cause) = (Recovery::default(), Cause::Error("out of memory".into()));
        assert_eq!([(); 2].map(|()| repair(&mut recovery, &cause)), [None, Some(KERNEL)]);
    }

    #[test]
    fn only_paths_of_the_failed_step_are_suspects() {
        let expected = [KERNEL, FastPath::DraftAttention, FastPath::F16Products];
        assert_eq!([1, 5, 512].map(|tokens| suspects(tokens).next()), expected.map(Some));
    }

    #[test]
    fn a_second_failure_is_final_and_blames_nothing() {
        for is_served in [true, false] {
            let mut recovery = Recovery::default();
            for expected in [0, 1] {
                assert_eq!(
                    recovery.note_failure(&[1].into(), &Cause::NotFinite, Some(KERNEL)).len(),
                    expected
                );
                recovery.update(|_| expected == 0, |_| is_served, false);
            }
            assert!(recovery.unused().is_empty());
        }
    }

    #[test]
    fn a_sequence_that_fails_after_every_repair_ends() {
        let mut recovery = Recovery::default();
        for _ in 0..MAX_RETRIES {
            repair(&mut recovery, &Cause::NotFinite);
        }
        assert_eq!(recovery.note_failure(&[1, 2].into(), &Cause::NotFinite, None), [1].into());
    }

    #[test]
    fn a_paused_retry_leaves_the_fast_paths_to_others() {
        let mut recovery = Recovery::default();
        recovery.note_failure(&[1].into(), &Cause::NotFinite, Some(KERNEL));
        for (is_served, is_interrupted, is_plain) in
            [(false, true, false), (true, true, false), (true, false, true)]
        {
            recovery.update(|_| true, |_| is_served, is_interrupted);
            assert_eq!(recovery.unused().is_empty(), !is_plain);
        }
    }
}
