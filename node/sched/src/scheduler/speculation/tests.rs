use std::cell::Cell;

use pomona_common::EngineKnobs;

use super::*;
use crate::caching::Caching;
use crate::draft_cost::DraftCost;
use crate::row_cost::RowCost;
use crate::scheduler::Decision;
use crate::sequence::NewSequence;

fn model() -> ModelName {
    "m".parse().unwrap()
}

fn scheduler(depth: DraftDepth) -> Scheduler {
    let mut scheduler = Scheduler::new(EngineKnobs::default());
    scheduler.add_model(model(), RowCost::from(1), 16_384);
    scheduler.set_draft_depth(&model(), depth);
    scheduler.set_speculation(true);
    scheduler
}

fn sequence(id: SequenceId, tokens: Vec<u32>, max_new: u32) -> NewSequence {
    NewSequence {
        id,
        model: model(),
        class: Class::Interactive,
        is_unmarked: true,
        tokens,
        max_new,
        begun: false,
        claim: Default::default(),
        caching: Caching::default(),
    }
}

/// A scheduler whose sequences have prefilled prompts of one repeated token, and may generate `left` more tokens.
fn decoding(sequences: u64, left: u32, is_unmarked: bool) -> Scheduler {
    let mut scheduler = scheduler(DraftDepth::Fixed(15));
    for id in 0..sequences {
        let new = NewSequence { is_unmarked, ..sequence(id, vec![7; 8], left + 1) };
        scheduler.submit(new, Duration::ZERO).unwrap();
    }
    let prompts = next_step(&mut scheduler);
    assert_eq!((prompts.rows.len() as u64, prompts.drafted()), (sequences, 0));
    scheduler.complete(&prompts, |_| 7);
    scheduler
}

fn compose(scheduler: &mut Scheduler) -> Step {
    let now = Duration::from_secs(1);
    scheduler.admit(now);
    let Decision::Begin(step) = scheduler.compose(now) else {
        panic!("no step");
    };
    step
}

fn next_step(scheduler: &mut Scheduler) -> Step {
    let mut step = compose(scheduler);
    scheduler.add_drafts(&mut step);
    step
}

#[test]
fn accepted_drafts_advance_a_sequence_up_to_its_limit() {
    let mut scheduler = decoding(1, 20, true);
    let mut step = next_step(&mut scheduler);
    assert_eq!((step.rows[0].start, step.drafted(), step.prefill()), (8, 15, 0));
    scheduler.accept_drafts(&mut step, |_| 9);
    scheduler.complete(&step, |_| 7);
    let step = next_step(&mut scheduler);
    assert_eq!((step.rows[0].start, scheduler.left(0), step.drafted()), (18, 10, 9));
}

#[test]
fn drafts_stay_within_a_row_that_the_answer_outgrows() {
    let mut scheduler = decoding(1, 3000, true);
    while scheduler.left(0) > 0 {
        let mut step = next_step(&mut scheduler);
        let row = step.rows[0].clone();
        assert!(row.start + row.fed() <= row.kv_slot.capacity);
        scheduler.accept_drafts(&mut step, |_| row.drafts.len());
        scheduler.complete(&step, |_| 7);
    }
    assert_eq!(scheduler.sequences[&0].known(), 8 + 3001);
}

#[test]
fn drafts_yield_to_editors_other_sequences_and_queued_steps() {
    let drafted = |mut scheduler: Scheduler| next_step(&mut scheduler).drafted();
    assert_eq!(drafted(decoding(1, 100, false)), SHARED_DEPTH);
    assert_eq!(drafted(decoding(2, 100, true)), 2 * SHARED_DEPTH);
    assert_eq!(drafted(decoding(5, 100, true)), 0);
    let mut scheduler = decoding(1, 100, true);
    scheduler.note_ahead(0);
    let step = next_step(&mut scheduler);
    assert!(step.drafted() == 0 && scheduler.expects_drafts(&step));
    scheduler.set_speculation(false);
    assert!(!scheduler.expects_drafts(&step));
}

#[test]
fn long_drafts_run_in_slices_that_an_editors_first_request_passes() {
    assert!(!next_step(&mut decoding(1, 8, true)).is_interruptible());
    let mut scheduler = decoding(1, 100, true);
    let step = next_step(&mut scheduler);
    assert!(step.drafted() == 15 && step.is_interruptible());
    scheduler.interrupt(step.clone());
    let now = Duration::from_secs(1);
    assert_eq!(scheduler.compose(now), Decision::Resume(step.clone()));
    scheduler.interrupt(step.clone());
    let editor = NewSequence { is_unmarked: false, ..sequence(1, vec![1, 2, 3], 1) };
    scheduler.submit(editor, now).unwrap();
    let first = next_step(&mut scheduler);
    assert_eq!((first.rows.len(), first.rows[0].id), (1, 1));
    scheduler.complete(&first, |_| 4);
    scheduler.end(1);
    let Decision::Resume(resumed) = scheduler.compose(now) else {
        panic!("the step is lost");
    };
    assert_eq!(resumed.rows[0].drafts, step.rows[0].drafts);
}

#[test]
fn long_drafts_shorten_as_their_scores_outgrow_the_scratch_memory() {
    let cost = DraftCost { short_depth: 4, pair_bytes: 100, ..DraftCost::default() };
    let (mut scheduler, scratch) = (scheduler(DraftDepth::Measured(cost)), 5_000_000);
    scheduler.set_scratch(scratch);
    scheduler.submit(sequence(0, vec![7; 8], 8000), Duration::ZERO).unwrap();
    let mut depths = Vec::new();
    while scheduler.left(0) > 100 {
        let mut step = next_step(&mut scheduler);
        let (row, drafted) = (step.rows[0].clone(), step.drafted());
        let two_layers = 2 * cost.pair_bytes * u64::from(row.fed() * (row.start + row.fed()));
        assert!(two_layers <= scratch || drafted <= 4, "{row:?}");
        assert_eq!(step.is_interruptible(), drafted > 4);
        scheduler.note_step_time(&step, time(1.0), |_| row.drafts.len());
        scheduler.accept_drafts(&mut step, |_| row.drafts.len());
        scheduler.complete(&step, |_| 7);
        depths.push(drafted);
    }
    assert!(depths.contains(&31) && depths.contains(&15), "{depths:?}");
    assert_eq!(depths.iter().rev().take(10).max(), Some(&4));
}

#[test]
fn a_drafter_serves_few_sequences_without_a_long_match() {
    let within = |limit: usize, sequences: u64, left: u32, next_token: u32| {
        let mut scheduler = decoding(sequences, left + 1, true);
        scheduler.set_drafter(&model(), limit);
        let step = compose(&mut scheduler);
        scheduler.complete(&step, |_| next_token);
        let mut step = compose(&mut scheduler);
        (scheduler.add_drafts(&mut step), step.drafted())
    };
    let depths = |sequences, left, next_token| within(2, sequences, left, next_token);
    assert_eq!(depths(1, 100, 7), (vec![], 15));
    assert_eq!(depths(1, 100, 8), (vec![15], 0));
    assert_eq!(depths(1, 5, 8), (vec![4], 0));
    assert_eq!(depths(2, 100, 8), (vec![SHARED_DEPTH; 2], 0));
    assert_eq!(depths(3, 100, 8), (vec![], 0));
    assert_eq!(within(MAX_DRAFTING_SEQUENCES, 4, 100, 8), (vec![SHARED_DEPTH; 4], 0));
    assert_eq!(within(MAX_DRAFTING_SEQUENCES, 5, 100, 8), (vec![], 0));
}

#[test]
fn an_agent_drafts_beside_a_job_but_not_in_the_steps_that_the_job_joins() {
    let mut scheduler = decoding(1, 1000, true);
    for id in 1..=10 {
        let line = NewSequence { class: Class::Batch, ..sequence(id, vec![id as u32; 8], 1000) };
        scheduler.submit(line, Duration::ZERO).unwrap();
    }

    let mut drafts_by_rows = std::collections::BTreeSet::new();
    for _ in 0..40 {
        let mut step = next_step(&mut scheduler);
        drafts_by_rows.insert((step.rows.len(), step.drafted()));
        scheduler.accept_drafts(&mut step, |_| 0);
        scheduler.complete(&step, |_| 7);
    }

    assert_eq!(Vec::from_iter(drafts_by_rows), [(1, 15), (10, 0), (11, 0)]);
}

/// A simulated device. Costs are assumed, in units of a decode step without drafts.
#[derive(Debug, Clone, Copy)]
struct Device {
    /// Fixed extra cost of a step with drafts. The next field is the cost of each draft token.
    wide_cost: f64,
    draft_cost: f64,
    /// Extra cost of a step that was not queued ahead; `None` on a device that does not pipeline steps.
    host_cost: Option<f64>,
}

const CPU: Device = Device { wide_cost: 0.2, draft_cost: 0.1, host_cost: None };
/// A CPU whose BLAS repacks the weights for any matrix product with two or more tokens.
const GEMM_CPU: Device = Device { wide_cost: 1.2, draft_cost: 0.06, ..CPU };
const METAL: Device = Device { wide_cost: 0.0, draft_cost: 0.12, host_cost: Some(0.2) };
const DEVICES: [Device; 3] = [CPU, GEMM_CPU, METAL];

#[derive(Debug, Clone, Copy)]
struct Drafter {
    right_percent: u64,
    token_cost: f64,
}

/// The cost for a draft model to process the tokens that it missed, and the gap in tokens from which it has to.
const CATCH_UP: (f64, usize) = (4.0, 256);
const ANSWER_TOKENS: u32 = 6000;

/// Simulates the target model: returns the next token, given the known ones and whether the step has drafts.
type Text = fn(&[u32], bool) -> u32;

const NEW: Text = |known, _| known.len() as u32;
const COPY: Text = |known, _| known.len() as u32 % 50;
/// Text without repetition, except for one recurring phrase of five tokens.
const PROSE: Text = |known, _| match known.len() as u32 % 20 {
    nth @ 0..5 => nth,
    _ => known.len() as u32,
};
/// The worst case: the text repeats itself, except in steps that have drafts.
const CONTRARY: Text = |known, has_drafts| match known.len().checked_sub(50) {
    Some(earlier) if !has_drafts => known[earlier],
    _ => known.len() as u32,
};

impl Drafter {
    /// Drafts `depth` tokens of the [`NEW`] text, each correct with a probability of `right_percent`.
    fn draft(self, position: usize, depth: u32) -> Vec<u32> {
        let token = |position: u64| {
            let hash = position.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let hash = (hash ^ (hash >> 31)).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 32;
            if hash % 100 < self.right_percent { position as u32 } else { u32::MAX }
        };
        (position as u64..).take(depth as usize).map(token).collect()
    }
}

fn time(steps: f64) -> Duration {
    Duration::from_secs_f64(steps / 10.0)
}

/// Decodes one sequence as the engine does. Returns the speed-up over decoding without drafts, and the number of steps
/// with drafts.
fn simulate(device: Device, drafter: Option<Drafter>, text: impl Fn(&[u32], bool) -> u32) -> (f64, u32) {
    let mut scheduler = scheduler(DraftDepth::Measured(DraftCost::default()));
    scheduler.set_drafter(&model(), usize::from(drafter.is_some()));
    let mut known: Vec<u32> = (0..8).collect();
    scheduler.submit(sequence(0, known.clone(), ANSWER_TOKENS), Duration::ZERO).unwrap();
    let (mut total, mut drafting_steps, mut is_ahead, mut caught_up) = (Duration::ZERO, 0, false, None);
    while scheduler.left(0) > 0 {
        let mut step = compose(&mut scheduler);
        let mut of_drafter = Duration::ZERO;
        if let (Some(depth), Some(drafter)) = (scheduler.add_drafts(&mut step).first(), drafter) {
            step.rows[0].drafts = drafter.draft(known.len(), *depth);
            of_drafter = time(drafter.token_cost * f64::from(*depth));
            step.drafting.took = step.drafting.wants_time.then_some(of_drafter);
            if caught_up.replace(known.len()).is_none_or(|at| known.len() > at + CATCH_UP.1) {
                step.drafting.catch_up = time(CATCH_UP.0);
            }
        }
        let (row, before) = (step.rows[0].clone(), known.len());
        let has_drafts = !row.drafts.is_empty();
        known.push(text(&known, has_drafts));
        while row.drafts.get(known.len() - before - 1) == known.last() {
            known.push(text(&known, has_drafts));
        }
        let wide = device.wide_cost + device.draft_cost * f64::from(step.drafted());
        let host = device.host_cost.filter(|_| !is_ahead).unwrap_or(0.0);
        let took = time(1.0 + host + if has_drafts { wide } else { 0.0 });
        let took = took + step.drafting.catch_up + of_drafter;
        let can_queue = device.host_cost.is_some() && row.len == 1 && !row.fills_place();
        is_ahead = can_queue && !has_drafts && !scheduler.expects_drafts(&step);
        let accepted = known.len() - before - 1;
        scheduler.note_step_time(&step, took, |_| accepted);
        scheduler.accept_drafts(&mut step, |_| accepted);
        scheduler.complete(&step, |_| known[known.len() - 1]);
        if is_ahead {
            scheduler.note_ahead(0);
        }
        total += took;
        drafting_steps += u32::from(has_drafts);
    }
    (time(ANSWER_TOKENS.into()).div_duration_f64(total), drafting_steps)
}

#[test]
fn drafts_that_lose_cost_a_bounded_share_of_the_time() {
    for device in DEVICES {
        for (text, least) in [(NEW, 0.999), (PROSE, 0.985), (CONTRARY, 0.985)] {
            let (speed, _) = simulate(device, None, text);
            assert!(speed >= least, "{device:?}: {speed}, not {least}");
        }
        // Here the limit on wasted time stops speculation, and lets it resume later.
        let (speed, drafting_steps) = simulate(device, None, CONTRARY);
        assert!(speed < 0.998 && drafting_steps > 10, "{device:?}: {speed}, {drafting_steps}");
    }
}

#[test]
fn a_copy_gains_after_drafts_have_lost() {
    for device in DEVICES {
        let (speed, _) = simulate(device, None, COPY);
        assert!(speed > 3.0, "{device:?}: {speed}");
        let then_copy = |known: &[u32], has_drafts| CONTRARY(known, has_drafts && known.len() < 1000);
        let (speed, _) = simulate(device, None, then_copy);
        assert!(speed > 1.8, "{device:?}: {speed}");
    }
}

#[test]
fn a_few_failed_long_drafts_do_not_stop_a_copy() {
    // The drafts of four consecutive steps are rejected, which wastes more time than the initial allowance.
    let (failures, lost_steps) = (Cell::new(0), Cell::new(0));
    let text = |known: &[u32], has_drafts: bool| {
        if known.len() > 1000 && has_drafts && failures.get() < 4 {
            failures.set(failures.get() + 1);
            return known.len() as u32;
        }
        lost_steps.set(lost_steps.get() + u32::from(known.len() > 1000 && !has_drafts));
        COPY(known, has_drafts)
    };
    let slow = Device { wide_cost: 5.0, draft_cost: 0.0, ..METAL };
    simulate(slow, None, text);
    assert!(failures.get() == 4 && lost_steps.get() < 400, "{lost_steps:?}");
}

#[test]
fn a_drafter_runs_only_while_it_pays() {
    let drafter = |right_percent, token_cost| Some(Drafter { right_percent, token_cost });
    for device in [CPU, METAL] {
        let (speed, _) = simulate(device, drafter(80, 0.08), NEW);
        assert!(speed > 1.4, "{device:?}: {speed}");
    }
    for device in DEVICES {
        for bad in [drafter(0, 0.08), drafter(15, 0.08), drafter(80, 1.0)] {
            let (speed, drafting_steps) = simulate(device, bad, NEW);
            let is_probed = (10..ANSWER_TOKENS / 20).contains(&drafting_steps);
            assert!(speed >= 0.98 && is_probed, "{device:?}, {bad:?}: {speed}, {drafting_steps}");
        }
        let (speed, _) = simulate(device, drafter(0, 0.08), CONTRARY);
        assert!(speed >= 0.97, "{device:?}: {speed}");
    }
}
