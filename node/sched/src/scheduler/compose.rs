//! The rows of the next step.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, ModelName};

use crate::draft_depth::Drafting;
use crate::scheduler::admission::window_left;
use crate::scheduler::turns::{self, Turn};
use crate::scheduler::{Decision, Scheduler};
use crate::sequence::{Sequence, SequenceId};
use crate::step::{RowWork, Step};
use crate::tier::Tier;

pub(crate) fn compose(scheduler: &mut Scheduler, now: Duration) -> Decision {
    scheduler.pace.end(now);
    let turn = turns::next(scheduler, now);
    if let Some(
        Turn::Resume(Tier::Batch) | Turn::Encode(Tier::Batch, _) | Turn::Begin { tier: Tier::Batch, .. },
    ) = turn
    {
        scheduler.pace.begin(now);
    }
    match turn {
        Some(Turn::Resume(tier)) => match scheduler.unpark(tier) {
            Some(step) => Decision::Resume(step),
            None => Decision::Idle,
        },
        Some(Turn::Encode(_, id)) => Decision::Encode(id),
        Some(Turn::Begin { tier, model, rides }) => Decision::Begin(begin(scheduler, tier, model, rides)),
        None => {
            let windows = Class::ALL.iter().filter_map(|class| window_left(scheduler, *class, now));
            let window = windows.min().map(|at| (at, "batch window"));
            let works = scheduler.sequence_counts(Some(Class::Batch), None).running > 0;
            let rest = scheduler.pace.rest(now).filter(|_| works);
            let wake = rest.map(|at| (at, "pace")).into_iter().chain(window).min();
            wake.map_or(Decision::Idle, |(at, why)| Decision::WaitUntil(at, why))
        }
    }
}

fn begin(scheduler: &Scheduler, tier: Tier, model: ModelName, rides: [bool; Tier::COUNT]) -> Step {
    let running = in_order_of_admission(scheduler, &model);
    let takes_part = |id: SequenceId, s: &Sequence| {
        turns::takes_part(s, scheduler.tier(s), tier, rides) && !scheduler.is_parked(id)
    };
    let mut prompts: Vec<(u32, Prompt)> = running
        .iter()
        .filter(|(id, s)| takes_part(*id, s))
        .filter_map(|(id, s)| {
            let done = s.prefilled()?;
            let prompt = Prompt {
                id: *id,
                left: s.readable(done).min(s.ready_tokens(done)),
                chunk: match tier {
                    Tier::Interactive | Tier::Unmarked => scheduler.chunk(s),
                    Tier::LongPrompts | Tier::Stage | Tier::Background | Tier::Batch => {
                        scheduler.chunk_in_pieces(s)
                    }
                },
            };
            Some(((s.known() - done).saturating_sub(s.passed), prompt))
        })
        .collect();
    if tier == Tier::LongPrompts {
        // The least remaining prompt first, but none is overtaken by more tokens than it has left.
        prompts.sort_by_key(|(order, _)| *order);
    }
    if tier == Tier::Stage {
        // Each stage has its own layers.
        prompts.truncate(1);
    }
    let prompts: Vec<Prompt> = prompts.into_iter().map(|(_, prompt)| prompt).collect();
    let chunks = share_chunk(&prompts);
    let mut rows = Vec::new();
    let mut paused = Vec::new();
    for (id, sequence) in running {
        let span = match sequence.prefilled() {
            Some(done) => chunks.get(&id).map(|len| (done, sequence.step_len(done, *len))),
            None => takes_part(id, sequence).then_some((sequence.known() - 1, 1)),
        };
        let emits = |end: u32| end == sequence.known() && sequence.stage.is_none();
        let work = span.and_then(|(start, len)| row(scheduler, id, start, len, emits(start + len)));
        match work {
            Some(work) => rows.push(work),
            None => paused.push(id),
        }
    }
    rows.sort_by_key(|row| row.kv_slot);
    Step { class: tier.class(), tier, model, rows, paused, drafting: Drafting::default() }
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

/// Shares a step among prompts, given in order. Half of it may go to prompts that it finishes, the shortest first, so
/// that a short one never waits for the whole of a long one; the rest goes in order.
fn share_chunk(prompts: &[Prompt]) -> BTreeMap<SequenceId, u32> {
    let mut shares = BTreeMap::new();
    // Share of the step that is taken: tokens after a long context take more of it.
    let mut used = 0.0;
    let part = |prompt: &Prompt, tokens: u32| f64::from(tokens) / f64::from(prompt.chunk);
    let mut by_length: Vec<&Prompt> = prompts.iter().skip(1).collect();
    by_length.sort_by_key(|prompt| prompt.left);
    for prompt in by_length {
        if used + part(prompt, prompt.left) <= 0.5 {
            shares.insert(prompt.id, prompt.left);
            used += part(prompt, prompt.left);
        }
    }
    for prompt in prompts {
        let fits = ((1.0 - used) * f64::from(prompt.chunk)).round() as u32;
        let len = fits.min(prompt.left);
        if len > 0 && !shares.contains_key(&prompt.id) {
            shares.insert(prompt.id, len);
            used += part(prompt, len);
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

fn row(scheduler: &Scheduler, id: SequenceId, start: u32, len: u32, emits: bool) -> Option<RowWork> {
    let kv_slot = scheduler.kv_slot(id)?;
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
