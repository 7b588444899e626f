//! Speculative decoding: adds draft tokens to decode steps, and records which ones the engine accepted. Drafts come
//! from an n-gram lookup in the sequence's own tokens, or from a *drafter*: an MTP head or a draft model.

use std::time::Duration;

use pomona_common::{Class, ModelName};

use super::Scheduler;
use crate::draft_depth::{DepthChooser, DraftDepth, Drafts, Load, MAX_DRAFTING_SEQUENCES, Plan, Source};
use crate::lookup::Lookup;
use crate::sequence::{Phase, Sequence, SequenceId};
use crate::step::{RowWork, Step};
use crate::tier::Tier;

/// Maximum draft length while the step could delay other sequences, or an expected request from a code editor.
const SHARED_DEPTH: u32 = 3;

impl Scheduler {
    /// Switches speculative decoding on or off. It is off by default.
    pub fn set_speculation(&mut self, is_on: bool) {
        self.speculates = is_on;
    }

    pub fn speculates(&self) -> bool {
        self.speculates
    }

    /// Enables speculation for a model, and sets how its draft length is chosen.
    pub fn set_draft_depth(&mut self, model: &ModelName, depth: DraftDepth) {
        self.depths.insert(model.clone(), DepthChooser::new(depth));
    }

    /// Discards the step timings from which a model's draft length is chosen. Call this when the model switches
    /// kernels.
    pub fn relearn_drafts(&mut self, model: &ModelName) {
        if let Some(chooser) = self.depths.get_mut(model) {
            chooser.relearn();
        }
    }

    /// Sets for how many running sequences a model's MTP head or draft model can draft; 0 without one.
    pub fn set_drafter(&mut self, model: &ModelName, sequences: usize) {
        if let Some(chooser) = self.depths.get_mut(model) {
            chooser.drafter_sequences = sequences;
        }
    }

    /// Plans speculative decoding for a new step, using the kind of draft with the highest expected throughput.
    ///
    /// - N-gram lookup: adds the drafts to `step`, and returns an empty vector.
    /// - Drafter: returns a maximum draft length for each sequence. The engine then generates the drafts, and records
    ///   the time taken in [`Step::drafting`].
    /// - No speculation: returns an empty vector.
    ///
    /// Call [`Scheduler::accept_drafts`] before [`Scheduler::complete`].
    pub fn add_drafts(&mut self, step: &mut Step) -> Vec<u32> {
        if !self.may_draft(step) {
            return Vec::new();
        }
        let mut is_ahead = false;
        for row in &step.rows {
            if let Some(sequence) = self.sequences.get_mut(&row.id) {
                let (tokens, left) = (&sequence.tokens, sequence.left);
                let lookup = sequence.lookup.get_or_insert_with(|| Lookup::new(tokens, left));
                lookup.extend(tokens);
                is_ahead |= sequence.is_ahead;
            }
        }
        let plan = self.plan_drafts(step);
        if let Some(chooser) = self.depths.get_mut(&step.model) {
            step.drafting.source = std::mem::replace(&mut chooser.expected, plan.map(|plan| plan.source));
        }
        // If the engine launched this step early, before it was scheduled (`is_ahead`), drafts can no longer be added.
        let Some(Plan { source, depth, .. }) = plan.filter(|_| !is_ahead) else {
            return Vec::new();
        };
        step.drafting.source = Some(source);
        let depth_of = |row: &RowWork| depth.min(self.room_for_drafts(row));
        let is_long = |row: &RowWork| depth_of(row) > self.short_depth(&step.model);
        if step.rows.iter().any(is_long) {
            // Verifying a long draft can take as long as several decode steps, so make the step interruptible by
            // lowering its priority to at least `Tier::Unmarked`. No interrupted step can be waiting in that tier,
            // because long drafts are used only when all other sequences are of the batch class.
            step.tier = step.tier.max(Tier::Unmarked);
        }
        if source == Source::Drafter {
            let load = Load::new(step.rows.len(), step.context());
            let chooser = self.depths.get(&step.model);
            step.drafting.wants_time = chooser.is_some_and(|chooser| chooser.wants_drafter_time(load));
            return step.rows.iter().map(depth_of).collect();
        }
        for row in &mut step.rows {
            if let Some(lookup) = self.lookup(row) {
                row.drafts = lookup.draft(&self.sequences[&row.id].tokens, depth_of(row));
            }
        }
        Vec::new()
    }

    /// Whether this step's sequences are expected to benefit from speculation. If so, the engine should not launch
    /// their next step early, because such a step cannot include drafts.
    pub fn expects_drafts(&self, step: &Step) -> bool {
        self.may_draft(step) && self.plan_drafts(step).is_some()
    }

    /// Records the time of a whole step, drafting included. Must be called before [`Scheduler::accept_drafts`].
    pub fn note_step_time(&mut self, step: &Step, took: Duration, accepted: impl Fn(SequenceId) -> usize) {
        if self.may_draft(step)
            && let Some(chooser) = self.depths.get_mut(&step.model)
        {
            let mut drafts = Drafts::default();
            for row in step.rows.iter().filter(|row| !row.drafts.is_empty()) {
                drafts.drafted += row.drafts.len() as u32;
                drafts.accepted += accepted(row.id) as f64;
                if step.drafting.source == Some(Source::Drafter) {
                    chooser.note_acceptance(row.drafts.len(), accepted(row.id));
                }
            }
            chooser.note(Load::new(step.rows.len(), step.context()), step.drafting, drafts, took);
        }
    }

    /// Appends the first `accepted` draft tokens to each sequence, and drops the rest.
    pub fn accept_drafts(&mut self, step: &mut Step, accepted: impl Fn(SequenceId) -> usize) {
        for work in step.rows.iter_mut().filter(|work| !work.drafts.is_empty()) {
            let Some(sequence) = self.sequences.get_mut(&work.id) else {
                continue;
            };
            if let Some(row) = sequence.row {
                // Rejected drafts were written to the sliding-window ring buffers too, so tell the cache about every
                // token that the step processed.
                self.cache.abandon_step(row, work.fed());
            }
            let count = accepted(work.id);
            sequence.tokens.extend_from_slice(&work.drafts[..count]);
            sequence.left -= count as u32;
            work.len += count as u32;
            work.drafts.clear();
        }
    }

    fn may_draft(&self, step: &Step) -> bool {
        // Health checks and other requests outside a conversation get no drafts, so that a health check measures plain
        // decode speed.
        let decodes = |row: &RowWork| {
            let sequence = self.sequences.get(&row.id);
            sequence.is_some_and(|sequence| sequence.phase == Phase::Decode && !sequence.caching.is_one_off())
        };
        self.speculates && step.rows.iter().all(decodes) && self.count_running(step) <= MAX_DRAFTING_SEQUENCES
    }

    /// The queued and running sequences that limit a step's drafts. Batch sequences outside a more urgent step do not,
    /// since their share of the time does not depend on that step's length.
    fn competing(&self, step: &Step) -> impl Iterator<Item = &Sequence> {
        let competing = self.sequences.iter().filter(|(id, sequence)| {
            sequence.class != Class::Batch || step.class == Class::Batch || step.has_row_of(**id)
        });
        competing.map(|(_, sequence)| sequence)
    }

    fn count_running(&self, step: &Step) -> usize {
        self.competing(step).filter(|sequence| sequence.is_running()).count()
    }

    /// Maximum number of draft tokens for a sequence. Together with the regular decode token, they must fit in the
    /// sequence's remaining output tokens, its KV buffer and the limit on queries per attention kernel launch.
    fn room_for_drafts(&self, row: &RowWork) -> u32 {
        let in_row = row.kv_slot.capacity.saturating_sub(row.start + row.len);
        let max_queries = self.launch_limits.max_queries(row.start + row.len);
        let in_launch = max_queries.map_or(u32::MAX, |queries| queries.saturating_sub(row.len));
        self.left(row.id).saturating_sub(1).min(in_row).min(in_launch)
    }

    fn lookup(&self, row: &RowWork) -> Option<&Lookup> {
        self.sequences.get(&row.id)?.lookup.as_ref()
    }

    fn short_depth(&self, model: &ModelName) -> u32 {
        let chooser = self.depths.get(model);
        chooser.map_or(0, |chooser| chooser.depth.cost().short_depth)
    }

    /// Maximum draft length that fits the memory budget for temporary tensors, and does not delay other requests much.
    fn max_depth(&self, step: &Step, source: Source) -> u32 {
        let is_unsliced = source == Source::Drafter || !step.is_interruptible();
        if (is_unsliced && self.now < self.editor_active_until) || self.competing(step).count() > 1 {
            return SHARED_DEPTH.min(self.short_depth(&step.model));
        }
        let (Some(chooser), Some(chunks)) = (self.depths.get(&step.model), self.chunks.get(&step.model))
        else {
            return 0;
        };
        let (cost, state) = (chooser.depth.cost(), self.cache.cost(&step.model).state);
        cost.within_memory(chunks.cost, state, step.context(), self.scratch)
    }

    /// Chooses the kind of draft (n-gram lookup or drafter) and the draft length with the highest expected throughput.
    /// `None` if speculation does not pay off.
    fn plan_drafts(&self, step: &Step) -> Option<Plan> {
        let chooser = self.depths.get(&step.model)?;
        let has_drafter = self.count_running(step) <= chooser.drafter_sequences;
        if let DraftDepth::Fixed(depth) = chooser.depth {
            return self.fixed_plan(step, depth, has_drafter);
        }
        let forecast = |source: Source, depth: u32| {
            let mut drafts = Drafts::default();
            for row in &step.rows {
                let depth = depth.min(self.room_for_drafts(row));
                let expected = match source {
                    Source::Lookup => self.lookup(row).and_then(|lookup| lookup.expected(depth)),
                    Source::Drafter => Some(chooser.expected_of_drafter(depth)),
                };
                if let Some(accepted) = expected {
                    drafts.drafted += depth;
                    drafts.accepted += accepted;
                }
            }
            drafts
        };
        let load = Load::new(step.rows.len(), step.context());
        let plan = |source: Source| {
            let most = self.max_depth(step, source);
            chooser.choose(load, source, most, |depth| forecast(source, depth))
        };
        let sources = std::iter::once(Source::Lookup).chain(has_drafter.then_some(Source::Drafter));
        sources.filter_map(plan).max_by(|a, b| a.gain.total_cmp(&b.gain))
    }

    fn fixed_plan(&self, step: &Step, depth: u32, has_drafter: bool) -> Option<Plan> {
        let mut lookups = step.rows.iter().filter_map(|row| self.lookup(row));
        let source = if has_drafter && !lookups.any(Lookup::has_long_match) {
            Source::Drafter
        } else {
            Source::Lookup
        };
        (depth > 0).then(|| Plan { source, depth: depth.min(self.max_depth(step, source)), gain: 1.0 })
    }
}

#[cfg(test)]
mod tests;
