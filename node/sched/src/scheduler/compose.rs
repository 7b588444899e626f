//! The rows of the next step.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::{BASE_BATCH_SLOTS, Class, ModelName};

use crate::draft_depth::Drafting;
use crate::kv_pool::SlabId;
use crate::scheduler::admission::window_left;
use crate::scheduler::turns::{self, NewStep, Turn};
use crate::scheduler::{Decision, Scheduler};
use crate::sequence::{Sequence, SequenceId};
use crate::step::{RowWork, Step};
use crate::tier::Tier;

pub(crate) fn compose(scheduler: &mut Scheduler, now: Duration) -> Decision {
    // A pace counts the time from the start of a turn to the next decision.
    scheduler.pace.end(now);
    scheduler.agent_pace.end(now);
    let Some(turn) = turns::next(scheduler, now) else {
        return wait(scheduler, now);
    };
    if turn.tier() == Tier::Batch {
        scheduler.pace.begin(now);
    } else if turn.tier().class() == Class::Interactive && scheduler.paces_agents() {
        scheduler.agent_pace.begin_owed(now);
    }
    match turn {
        Turn::Resume(tier) => scheduler.unpark(tier).map_or(Decision::Idle, Decision::Resume),
        Turn::Encode(_, id) => Decision::Encode(id),
        Turn::Begin(step) => Decision::Begin(begin(scheduler, step)),
    }
}

/// Nothing can run now: waits for the first batch window to close, or for the end of a rest.
fn wait(scheduler: &Scheduler, now: Duration) -> Decision {
    let mut wakes = Vec::new();
    for class in Class::ALL {
        if let Some(at) = window_left(scheduler, class, now) {
            wakes.push((at, "batch window"));
        }
    }
    if scheduler.sequence_counts(Some(Class::Batch), None).running > 0
        && let Some(at) = scheduler.pace.rest(now)
    {
        wakes.push((at, "pace"));
    }
    wakes.extend(scheduler.agent_rest(now).map(|at| (at, "pace of agents")));
    match wakes.into_iter().min() {
        Some((at, why)) => Decision::WaitUntil(at, why),
        None => Decision::Idle,
    }
}

/// Gives each prompt of a new step its share of the chunk, and each answer one token.
fn begin(scheduler: &Scheduler, step: NewStep) -> Step {
    let running = in_order_of_admission(scheduler, &step.model);
    let answers = answers(scheduler, &step, &running);
    let shares = share_chunk(&prompts(scheduler, &step, &running, answers.len() as u32));
    let mut rows = Vec::new();
    let mut paused = Vec::new();
    for (id, sequence) in running {
        let work = match (sequence.prefilled(), shares.get(&id)) {
            (Some(done), Some(share)) => row(scheduler, id, sequence, done, sequence.step_len(done, *share)),
            (None, _) if answers.contains(&id) => row(scheduler, id, sequence, sequence.known() - 1, 1),
            _ => None,
        };
        match work {
            Some(work) => rows.push(work),
            None => paused.push(id),
        }
    }
    // Neighbours in a slab attend together.
    rows.sort_by_key(|row| row.kv_slot);
    let NewStep { tier, model, .. } = step;
    Step { class: tier.class(), tier, model, rows, paused, drafting: Drafting::default() }
}

/// The decoding sequences that take part in a step. Of batch, no more than its base slots ride with more urgent rows.
fn answers(
    scheduler: &Scheduler,
    step: &NewStep,
    running: &[(SequenceId, &Sequence)],
) -> BTreeSet<SequenceId> {
    let mut answers = BTreeSet::new();
    let mut riders: BTreeMap<SlabId, Vec<(u32, SequenceId)>> = BTreeMap::new();
    for &(id, sequence) in running {
        if sequence.prefilled().is_some() || !step.takes(scheduler, id, sequence) {
            continue;
        }
        match scheduler.kv_slot(id).filter(|_| sequence.class == Class::Batch && step.tier != Tier::Batch) {
            Some(slot) => riders.entry(slot.slab).or_default().push((slot.row, id)),
            None => answers.extend([id]),
        }
    }

    // Neighbours attend together, and the states of a group are updated in place only as a whole.
    let mut slabs = Vec::from_iter(riders);
    slabs.sort_by_key(|(_, rows)| Reverse(rows.len()));
    let mut room = BASE_BATCH_SLOTS as usize;
    for (slab, mut rows) in slabs {
        if rows.len() <= room || !matches!(slab, SlabId::Group(_)) {
            rows.sort_unstable();
            rows.truncate(room);
            room -= rows.len();
            answers.extend(rows.into_iter().map(|(_, id)| id));
        }
    }
    answers
}

/// The prompts that take part in a step beside so many `answers`, in the order in which they share it.
fn prompts(
    scheduler: &Scheduler,
    step: &NewStep,
    running: &[(SequenceId, &Sequence)],
    answers: u32,
) -> Vec<Prompt> {
    let mut prefilling = Vec::new();
    for &(id, sequence) in running {
        if let Some(done) = sequence.prefilled()
            && step.takes(scheduler, id, sequence)
        {
            prefilling.push((id, sequence, done));
        }
    }
    if step.tier == Tier::LongPrompts {
        // The least remaining prompt first, but none is overtaken by more tokens than it has left.
        prefilling
            .sort_by_key(|(_, sequence, done)| (sequence.known() - done).saturating_sub(sequence.passed));
    }
    if step.tier == Tier::Stage {
        // Each stage has its own layers.
        prefilling.truncate(1);
    }
    let mut prompts = Vec::new();
    for (id, sequence, done) in prefilling {
        let chunk = match step.tier {
            Tier::Interactive | Tier::Unmarked => scheduler.chunk(sequence),
            Tier::LongPrompts | Tier::Stage | Tier::Background | Tier::Batch => {
                scheduler.chunk_in_pieces(sequence)
            }
        };
        let chunk = scheduler.prefill_cost(&step.model).beside_answers(chunk, answers);
        prompts.push(Prompt { id, left: sequence.readable(done).min(sequence.ready_tokens(done)), chunk });
    }
    prompts
}

/// A prompt that takes part in a step.
#[derive(Debug, Clone, Copy)]
struct Prompt {
    id: SequenceId,
    /// Tokens that it could read next.
    left: u32,
    /// What a step may read of it when it is alone.
    chunk: u32,
}

impl Prompt {
    /// The share of a step that so many of its tokens take: more after a long context.
    fn share_of(&self, tokens: u32) -> f64 {
        f64::from(tokens) / f64::from(self.chunk)
    }
}

/// Shares a step among prompts, given in order. Half of it may go to prompts that it finishes, the shortest first, so
/// that a short one never waits for the whole of a long one; the rest goes in order.
fn share_chunk(prompts: &[Prompt]) -> BTreeMap<SequenceId, u32> {
    let mut shares = BTreeMap::new();
    let mut used = 0.0;
    // The first prompt is served first below in any case.
    let mut by_length: Vec<&Prompt> = prompts.iter().skip(1).collect();
    by_length.sort_by_key(|prompt| prompt.left);
    for prompt in by_length {
        if used + prompt.share_of(prompt.left) <= 0.5 {
            shares.insert(prompt.id, prompt.left);
            used += prompt.share_of(prompt.left);
        }
    }
    for prompt in prompts {
        let fits = ((1.0 - used) * f64::from(prompt.chunk)).round() as u32;
        let len = fits.min(prompt.left);
        if len > 0 && !shares.contains_key(&prompt.id) {
            shares.insert(prompt.id, len);
            used += prompt.share_of(len);
        }
    }
    shares
}

fn in_order_of_admission<'a>(scheduler: &'a Scheduler, model: &ModelName) -> Vec<(SequenceId, &'a Sequence)> {
    let mut running: Vec<(SequenceId, &Sequence)> =
        scheduler.running().filter(|(_, s)| s.model == *model).map(|(id, s)| (*id, s)).collect();
    running.sort_by_key(|(_, s)| s.admitted);
    running
}

/// The work of feeding `len` tokens of a sequence from position `start`.
fn row(scheduler: &Scheduler, id: SequenceId, sequence: &Sequence, start: u32, len: u32) -> Option<RowWork> {
    let kv_slot = scheduler.kv_slot(id)?;
    // The last known token yields the next one, except in a stage.
    let emits = start + len == sequence.known() && sequence.stage.is_none();
    Some(RowWork { id, kv_slot, start, len, emits, drafts: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_prompts_share_a_chunk_with_a_long_one() {
        let of_chunk = |chunk: u32, prompts: &[(SequenceId, u32)]| {
            let prompt = |(id, left): &(SequenceId, u32)| Prompt { id: *id, left: *left, chunk };
            Vec::from_iter(share_chunk(&prompts.iter().map(prompt).collect::<Vec<_>>()))
        };
        let share = |prompts: &[(SequenceId, u32)]| of_chunk(100, prompts);
        assert_eq!(share(&[(1, 900)]), [(1, 100)]);
        assert_eq!(share(&[(1, 900), (2, 20), (3, 800)]), [(1, 80), (2, 20)]);
        assert_eq!(share(&[(1, 900), (2, 40), (3, 30)]), [(1, 70), (3, 30)], "half of it at most");
        assert_eq!(share(&[(1, 30), (2, 900), (3, 900)]), [(1, 30), (2, 70)]);
        assert_eq!(of_chunk(1, &[(1, 5), (2, 1)]), [(1, 1)]);
    }

    #[test]
    fn tokens_cost_more_at_long_context() {
        let prompt = |id, left, chunk| Prompt { id, left, chunk };
        let shares = share_chunk(&[prompt(1, 128, 256), prompt(2, 5000, 16)]);
        assert_eq!(Vec::from_iter(shares), [(1, 128), (2, 8)]);
    }
}
