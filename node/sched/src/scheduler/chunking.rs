//! Measures the speed of each model, and sizes prefill chunks from that speed, the settings and the load.

use std::ops::Range;
use std::time::Duration;

use pomona_common::machine::launch_limits::LaunchLimits;
use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{Class, ModelName};

use super::Scheduler;
use crate::prefill_cost::{MIN_CHUNK_TOKENS, PrefillCost};
use crate::sequence::Sequence;
use crate::step::{RowWork, Step};
use crate::tier::Tier;

/// Time for which prefill chunks stay small after an editor's request has competed with another, so that the next one
/// waits little.
const CONTENTION_MEMORY: Duration = Duration::from_secs(60);
/// Largest prefill chunk of a pipeline stage. Small chunks shorten the pipeline's bubbles at its start and end.
pub const MAX_STAGE_CHUNK: u32 = 512;
/// A limit on attention kernel launches shrinks chunks down to this size, since the weight products take long too.
/// Below it, only the attention is split further.
const MIN_LIMITED_CHUNK: u32 = 256;

impl Scheduler {
    /// Sets the bytes that the temporary arrays of steps may take.
    pub fn set_scratch(&mut self, bytes: u64) {
        self.scratch = bytes;
    }

    /// Bytes that the temporary arrays of steps may take.
    pub fn scratch(&self) -> u64 {
        self.scratch
    }

    /// Limits the queries in one attention kernel launch, for prefill and for draft verification, so that the GPU
    /// watchdog does not abort it.
    pub fn set_launch_limits(&mut self, limits: LaunchLimits) {
        self.launch_limits = limits;
    }

    /// Replaces the default cost of a model's prefill.
    pub fn set_prefill_cost(&mut self, model: &ModelName, cost: PrefillCost) {
        if let Some(chunks) = self.chunks.get_mut(model) {
            chunks.cost = cost;
        }
    }

    pub(super) fn prefill_cost(&self, model: &ModelName) -> PrefillCost {
        self.chunks.get(model).map(|chunks| chunks.cost).unwrap_or_default()
    }

    /// Records the time of one layer of a step, so that later chunks can be sized to fit a layer in its time slices.
    pub fn note_layer(&mut self, step: &Step, took: Duration) {
        if let Some(chunks) = self.chunks.get_mut(&step.model) {
            chunks.note(&step.rows, took);
        }
    }

    /// Records the time of a whole step, in which `accepted` draft tokens were accepted.
    pub fn note_speed(&mut self, step: &Step, took: Duration, accepted: usize, now: Duration) {
        if let Some(chunks) = self.chunks.get_mut(&step.model) {
            chunks.meter.note(step, chunks.cost, took, accepted, now);
        }
    }

    /// A model's prefill and decode speeds as measured since its load. The field `staging` is left empty.
    pub fn model_speed(&self, model: &ModelName, now: Duration) -> ModelSpeed {
        let chunks = self.chunks.get(model);
        chunks.map_or_else(ModelSpeed::default, |chunks| chunks.meter.speed(chunks.cost, now))
    }

    /// Expected time to prefill these positions through all `layers`.
    pub fn prefill_time(&self, model: &ModelName, positions: Range<u32>, layers: usize) -> Duration {
        let chunks = self.chunks.get(model);
        chunks.map_or(Duration::ZERO, |chunks| chunks.prefill_time(positions, layers))
    }

    /// Keeps prefill chunks small for a while if several sequences are present and one is an editor's. Overlapping
    /// agent requests do not count, since they are unlikely to recur at once.
    pub(super) fn note_arrival(&mut self) {
        if self.sequences.len() > 1 && self.sequences.values().any(Sequence::is_editors) {
            self.contended_until = self.now + CONTENTION_MEMORY;
        }
    }

    /// Whether the engine should queue a step's next time slice before waiting for the current one. This applies to a
    /// lone, unthrottled prompt. A new request then waits for two slices, so each has to be half as long.
    pub fn overlaps_slices(&self, step: &Step) -> bool {
        let can_overlap = self.chunks.get(&step.model).is_some_and(|chunks| chunks.cost.overlaps_slices);
        let is_prompt = step.is_interruptible() && step.tier != Tier::Stage && step.prefill() > 0;
        can_overlap && is_prompt && self.sequences.len() == 1 && !self.rests_after(step)
    }

    /// Whether throttling makes the engine pause after each time slice of this step.
    pub fn rests_after(&self, step: &Step) -> bool {
        (step.class == Class::Batch && self.is_throttled()) || self.paces_agents()
    }

    /// Most queries per attention call, if the step's attention has to be split to fit its time or memory.
    pub fn attention_part(&self, step: &Step) -> Option<u32> {
        // An uninterruptible step needs no split: each of its prompts is within its own chunk size, whatever their
        // total.
        if !step.is_interruptible() {
            return None;
        }

        let cost = self.chunks.get(&step.model)?.cost;
        let tokens = step.prefill();
        let queued_slices = if self.overlaps_slices(step) { 2 } else { 1 };
        let part = |row: &RowWork| {
            let sequence = self.sequences.get(&row.id)?;
            let in_memory = cost.part_within_memory(row.start, tokens, self.scratch);
            let in_time = (self.within_slices(sequence) / queued_slices).max(MIN_CHUNK_TOKENS);
            (tokens > self.chunk(sequence)).then(|| in_memory.min(in_time).min(self.max_queries(sequence)))
        };
        let prompts = step.rows.iter().filter(|row| row.len > 1);
        prompts.filter_map(part).min()
    }

    /// A sequence's prefill chunk size if each layer runs without interruption.
    pub(crate) fn chunk(&self, sequence: &Sequence) -> u32 {
        let most = self.max_chunk(sequence).min(self.within_slices(sequence)).min(self.max_queries(sequence));
        let context = sequence.prefilled().unwrap_or(0);
        let chunks = self.chunks.get(&sequence.model);
        chunks.map_or(most, |chunks| chunks.cost.within_memory(context, most, self.scratch))
    }

    /// A sequence's prefill chunk size if a layer may be interrupted between the parts of its attention and its MLP.
    pub(crate) fn chunk_in_pieces(&self, sequence: &Sequence) -> u32 {
        let most = self.max_chunk(sequence).min(self.max_queries(sequence).max(MIN_LIMITED_CHUNK));
        let Some(chunks) = self.chunks.get(&sequence.model) else {
            return most;
        };
        // A layer's experts cannot be interrupted, so only interactive requests may exceed a time slice for them.
        let for_experts = match chunk_class(sequence) {
            Class::Interactive => chunks.cost.expert_chunk,
            class => chunks.cost.expert_chunk.min(chunks.within_time(class, 0, self.slice())),
        };
        let most = most.min(self.within_slices(sequence).max(for_experts));
        let context = sequence.prefilled().unwrap_or(0);
        // Bidirectional attention over an image cannot be split, so a chunk with such an image keeps the smaller size.
        let mut blocks = sequence.caching.images.iter().filter(|image| image.unsplit_end == image.end);
        if blocks.any(|image| context < image.end && image.start < context.saturating_add(most)) {
            return self.chunk(sequence);
        }
        chunks.cost.within_memory_in_parts(context, most, self.scratch)
    }

    /// Upper bound of a prefill chunk from the settings, the pipeline stage and the ring buffers of sliding windows.
    fn max_chunk(&self, sequence: &Sequence) -> u32 {
        let of_knobs = self.knobs.class(chunk_class(sequence)).prefill_chunk;
        let of_stage = sequence.stage.as_ref().map_or(u32::MAX, |_| MAX_STAGE_CHUNK);
        of_knobs.min(of_stage).min(self.cache.cost(&sequence.model).step())
    }

    /// Most queries per attention kernel launch in a sequence's next chunk.
    fn max_queries(&self, sequence: &Sequence) -> u32 {
        let chunk_end = sequence.prefilled().unwrap_or(0).saturating_add(self.max_chunk(sequence));
        self.launch_limits.max_queries(chunk_end.min(sequence.known())).unwrap_or(u32::MAX)
    }

    /// Number of a sequence's next prompt tokens that one layer can prefill within its time slices.
    fn within_slices(&self, sequence: &Sequence) -> u32 {
        let Some(chunks) = self.chunks.get(&sequence.model) else {
            return u32::MAX;
        };
        let is_alone = self.sequences.len() == 1 && self.now >= self.contended_until;
        let slices = match sequence.class {
            Class::Interactive if is_alone => chunks.cost.idle_slices,
            _ => 1,
        };
        let context = sequence.prefilled().unwrap_or(0);
        chunks.within_time(chunk_class(sequence), context, slices * self.slice())
    }

    fn slice(&self) -> Duration {
        Duration::from_millis(self.knobs.slice_ms.into())
    }
}

/// The class whose chunk size a sequence uses. A pipeline stage uses the interactive size, because a user waits for it
/// and background chunks are small and slow.
fn chunk_class(sequence: &Sequence) -> Class {
    match sequence.stage {
        Some(_) => Class::Interactive,
        None => sequence.class,
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::EngineKnobs;

    use super::*;
    use crate::{Caching, Decision, NewSequence};

    const AGENT: (Class, bool) = (Class::Interactive, true);
    const EDITOR: (Class, bool) = (Class::Interactive, false);
    const BATCH: (Class, bool) = (Class::Batch, false);

    fn submit(scheduler: &mut Scheduler, id: u64, (class, is_unmarked): (Class, bool), now: Duration) {
        let (model, tokens, caching) = ("m".parse().unwrap(), vec![0; 10_000], Caching::default());
        let new = NewSequence {
            id,
            model,
            class,
            is_unmarked,
            tokens,
            max_new: 1,
            begun: false,
            claim: Default::default(),
            caching,
        };
        scheduler.submit(new, now).unwrap();
    }

    /// The chunk size of an agent's lone prompt that arrives `later` after these requests were present together. One
    /// layer of 512 tokens fits in a time slice.
    fn chunk_after(together: &[(Class, bool)], later: Duration) -> u32 {
        let mut knobs = EngineKnobs::default();
        knobs.interactive.prefill_chunk = 4096;
        let (mut scheduler, model) = (Scheduler::new(knobs), "m".parse::<ModelName>().unwrap());
        scheduler.add_model(model.clone(), 1, 100_000);
        let cost = PrefillCost { idle_slices: 4, context_unit: u32::MAX, ..PrefillCost::default() };
        scheduler.set_prefill_cost(&model, cost);
        for (id, kind) in (1..).zip(together) {
            submit(&mut scheduler, id, *kind, Duration::ZERO);
        }
        (1..=together.len() as u64).for_each(|id| scheduler.end(id));

        submit(&mut scheduler, 0, AGENT, later);
        scheduler.admit(later);
        let Decision::Begin(step) = scheduler.compose(later) else {
            panic!("the prompt stands still");
        };
        scheduler.note_layer(&step, Duration::from_micros(50) * step.prefill());
        scheduler.chunk(&scheduler.sequences[&0])
    }

    #[test]
    fn no_launch_exceeds_its_limit_and_shorter_contexts_keep_their_chunks() {
        for kind in [AGENT, EDITOR, BATCH] {
            let mut knobs = EngineKnobs::default();
            (knobs.interactive.prefill_chunk, knobs.batch.prefill_chunk) = (1024, 1024);
            let mut scheduler = Scheduler::new(knobs);
            scheduler.add_model("m".parse().unwrap(), 1, 100_000);
            let limits: LaunchLimits = "8:7000,512:3000".parse().unwrap();
            scheduler.set_launch_limits(limits.clone());
            submit(&mut scheduler, 0, kind, Duration::ZERO);

            let (mut now, mut queries) = (Duration::ZERO, Vec::new());
            while queries.last().is_none_or(|(keys, _)| *keys < 10_000) {
                now += Duration::from_secs(1);
                assert!(now < Duration::from_secs(100), "the prompt stands still");
                scheduler.admit(now);
                let Decision::Begin(step) = scheduler.compose(now) else {
                    continue;
                };
                let launch = step.largest_launch(scheduler.attention_part(&step)).unwrap();
                assert!(launch.queries <= limits.max_queries(launch.keys).unwrap_or(1024), "{launch:?}");
                queries.push((launch.keys, launch.queries));
                scheduler.complete(&step, |_| 0);
            }
            assert_eq!(queries[..3], [(1024, 1024), (2048, 1024), (2560, 512)], "{kind:?}");
        }
    }

    #[test]
    fn chunks_stay_small_after_a_meeting_only_if_an_editor_took_part() {
        let soon = Duration::from_secs(1);
        for together in [&[AGENT, AGENT][..], &[BATCH, AGENT], &[EDITOR]] {
            assert_eq!(chunk_after(together, soon), 2048, "{together:?}");
        }
        for together in [[AGENT, EDITOR], [EDITOR, AGENT], [BATCH, EDITOR]] {
            assert_eq!([soon, CONTENTION_MEMORY].map(|later| chunk_after(&together, later)), [512, 2048]);
        }
    }
}
