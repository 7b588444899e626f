//! Chooses the sequences and tokens of the next step (one forward pass).
//!
//! A *row* is the contiguous KV buffer of one sequence, and a *slab* is one allocation that holds several rows. In
//! names, an *answer* is a decoding sequence. *Batch* is the least urgent priority class.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::{Class, GUARANTEED_BATCH_SLOTS, ModelName};

use crate::draft_depth::Drafting;
use crate::kv_pool::SlabId;
use crate::scheduler::admission::window_left;
use crate::scheduler::turns::{self, NewStep, Turn};
use crate::scheduler::{Decision, Scheduler};
use crate::sequence::{Sequence, SequenceId};
use crate::step::{RowWork, Step};
use crate::tier::Tier;

pub(crate) fn compose(scheduler: &mut Scheduler, now: Duration) -> Decision {
    // Throttling measures busy time from one `compose` call to the next, so stop the timers of the previous step here.
    scheduler.pace.end(now);
    scheduler.agent_pace.end(now);
    let Some(turn) = turns::next(scheduler, now) else {
        return wait(scheduler, now);
    };
    if turn.tier().class() == Class::Batch {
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

/// Decides how long to wait when nothing can run: until the first batching window closes, or a throttling pause ends.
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

/// Builds a step: each prompt gets its share of the prefill chunk, and each decoding sequence one token.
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
    // Sort by KV location, since adjacent rows of a slab share one attention call.
    rows.sort_by_key(|row| row.kv_slot);
    let NewStep { tier, model, .. } = step;
    Step { class: tier.class(), tier, model, rows, paused, drafting: Drafting::default() }
}

/// Selects the decoding sequences that take part in a step. At most `GUARANTEED_BATCH_SLOTS` batch-class sequences may
/// join a step of a more urgent class.
fn answers(
    scheduler: &Scheduler,
    step: &NewStep,
    running: &[(SequenceId, &Sequence)],
) -> BTreeSet<SequenceId> {
    let mut answers = BTreeSet::new();
    let mut piggybacked: BTreeMap<SlabId, Vec<(u32, SequenceId)>> = BTreeMap::new();
    for &(id, sequence) in running {
        if sequence.prefilled().is_some() || !step.takes(scheduler, id, sequence) {
            continue;
        }
        match scheduler.kv_slot(id).filter(|_| sequence.class == Class::Batch && step.tier != Tier::Batch) {
            Some(slot) => piggybacked.entry(slot.slab).or_default().push((slot.row, id)),
            None => answers.extend([id]),
        }
    }

    // Prefer adjacent KV rows, because they share one attention call. From a slab with recurrent states
    // (`SlabId::Group`), take all sequences or none, because updating only some rows would copy the whole slab.
    let mut slabs = Vec::from_iter(piggybacked);
    slabs.sort_by_key(|(_, rows)| Reverse(rows.len()));
    let mut room = GUARANTEED_BATCH_SLOTS as usize;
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

/// Selects the prompts to prefill in a step, highest priority first. `answers` is the step's number of decode tokens.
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
    if step.tier.has_long_prompts() {
        prefilling.sort_by_key(|(_, sequence, done)| (sequence.prompt_rank(*done), !sequence.is_editors()));
    }
    if step.tier == Tier::Stage {
        // In pipeline-parallel prefill, each stage runs its own range of layers, so a step can hold only one stage.
        prefilling.truncate(1);
    }
    let mut prompts = Vec::new();
    for (id, sequence, done) in prefilling {
        let chunk = match step.tier {
            Tier::Interactive | Tier::Unmarked => scheduler.chunk(sequence),
            Tier::EditorPrompts
            | Tier::LongPrompts
            | Tier::Stage
            | Tier::Background
            | Tier::Lists
            | Tier::Batch => scheduler.chunk_in_pieces(sequence),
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
    /// Tokens of the prompt that are ready for prefill.
    left: u32,
    /// Chunk size in tokens if this prompt were the only one in the step.
    chunk: u32,
}

impl Prompt {
    /// The fraction of the step's prefill budget that `tokens` tokens of this prompt use. The fraction grows with the
    /// context length, because `chunk` shrinks.
    fn share_of(&self, tokens: u32) -> f64 {
        f64::from(tokens) / f64::from(self.chunk)
    }
}

/// Divides a step's prefill budget among `prompts`, which are sorted by priority. Returns each prompt's token count.
///
/// Up to half of the budget goes to prompts that can finish in this step, shortest first, so that a short prompt need
/// not wait for a long one to finish. The rest is assigned in priority order.
fn share_chunk(prompts: &[Prompt]) -> BTreeMap<SequenceId, u32> {
    let mut shares = BTreeMap::new();
    let mut used = 0.0;
    // Skip the first prompt, which has priority in the second loop anyway.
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

/// Builds a sequence's entry in a step: `len` input tokens, starting at position `start`.
fn row(scheduler: &Scheduler, id: SequenceId, sequence: &Sequence, start: u32, len: u32) -> Option<RowWork> {
    let kv_slot = scheduler.kv_slot(id)?;
    // The step samples a new token if its input reaches the sequence's last token. A pipeline-parallel stage computes
    // only some layers, so it never samples.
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
