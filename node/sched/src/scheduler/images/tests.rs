use std::time::Duration;

use pomona_common::request::PromptImage;
use pomona_common::vision::IMAGE_ID_BIT;
use pomona_common::{EngineKnobs, ModelName};
use proptest::prelude::*;

use super::*;
use crate::{Caching, Decision, ImageSpan, NewSequence, RowCost, Step, WindowCost};

const NOW: Duration = Duration::from_secs(1);
const ATTENTION: RowCost = RowCost { token: 100, state: 0, window: None };
const RECURRENT: RowCost = RowCost { state: 1000, ..ATTENTION };
const WINDOWED: RowCost =
    RowCost { window: Some(WindowCost { token: 10, room: 1280, tokens: 256 }), ..ATTENTION };

fn model() -> ModelName {
    "m".parse().unwrap()
}

fn scheduler(cost: RowCost, kv_budget_bytes: u64) -> Scheduler {
    let mut scheduler = Scheduler::new(EngineKnobs { kv_budget_bytes, ..EngineKnobs::default() });
    scheduler.add_model(model(), cost, 1 << 20);
    scheduler
}

fn causal(start: u32, len: u32) -> ImageSpan {
    ImageSpan { start, end: start + len, unsplit_end: start + 8 }
}

fn whole(start: u32, len: u32) -> ImageSpan {
    ImageSpan { unsplit_end: start + len, ..causal(start, len) }
}

/// A prompt whose tokens count up from 1.
fn prompt(id: SequenceId, class: Class, len: u32, images: &[ImageSpan]) -> NewSequence {
    NewSequence {
        id,
        model: model(),
        class,
        is_unmarked: false,
        tokens: (1..=len).collect(),
        max_new: 1,
        begun: false,
        claim: Default::default(),
        caching: Caching { images: images.to_vec(), ..Caching::default() },
    }
}

/// Submits and admits a sequence. Returns its number of cached tokens.
fn admit(scheduler: &mut Scheduler, new: NewSequence) -> u32 {
    scheduler.submit(new, NOW).unwrap();
    scheduler.admit(NOW)[0].cached
}

fn next_step(scheduler: &mut Scheduler) -> Option<Step> {
    let Decision::Begin(step) = scheduler.compose(NOW) else {
        return None;
    };
    scheduler.complete(&step, |_| 0);
    Some(step)
}

/// Prefills a sequence with all its images encoded, and ends it. Returns the end position of each step.
fn finish(scheduler: &mut Scheduler, id: SequenceId) -> Vec<u32> {
    scheduler.set_ready_images(id, usize::MAX);
    let mut ends = Vec::new();
    while scheduler.left(id) > 0 {
        let row = next_step(scheduler).unwrap().rows.remove(0);
        ends.push(row.start + row.len);
    }
    scheduler.end(id);
    ends
}

#[test]
fn the_first_ids_of_an_image_are_counted_without_the_text_between_its_rows() {
    let row = [IMAGE_ID_BIT, IMAGE_ID_BIT, IMAGE_ID_BIT, 7];
    let tokens = [&[1, 2][..], &row.repeat(4)[..]].concat();
    let image = PromptImage { start: 2, end: 17, width: 0, height: 0, file: Vec::new().into() };
    assert_eq!(ImageSpan::of(&image, &tokens).unsplit_end, 12);
}

#[test]
fn a_prompt_is_read_up_to_the_image_that_it_waits_for() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    admit(&mut scheduler, prompt(1, Class::Interactive, 200, &[causal(30, 50), causal(90, 50)]));
    for (ready, end, pending) in [(0, 30, 0..2), (1, 90, 1..2)] {
        scheduler.set_ready_images(1, ready);
        let row = next_step(&mut scheduler).unwrap().rows.remove(0);
        assert_eq!(row.start + row.len, end);
        assert_eq!(scheduler.compose(NOW), Decision::Idle);
        assert_eq!(scheduler.pending_images()[0].images, pending);
    }
    assert_eq!(finish(&mut scheduler, 1), [200]);
}

#[test]
fn images_that_are_cached_or_being_restored_are_not_pending() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    let images = [causal(30, 50), causal(300, 50)];
    admit(&mut scheduler, prompt(1, Class::Interactive, 200, &images[..1]));
    finish(&mut scheduler, 1);
    assert_eq!(admit(&mut scheduler, prompt(2, Class::Interactive, 400, &images)), 200);
    assert_eq!(scheduler.pending_images()[0].images, 1..2);
    scheduler.begin_restore(2);
    assert!(scheduler.pending_images().is_empty());
    assert_eq!([300, 307, 308].map(|at| scheduler.resumable(2, at)), [300, 300, 308]);
}

#[test]
fn no_prefix_is_reused_into_the_first_ids_or_into_a_whole_image() {
    for (image, common, cached) in [
        (causal(100, 50), 107, 100),
        (causal(100, 50), 108, 108),
        (whole(100, 50), 149, 100),
        (whole(100, 50), 150, 150),
    ] {
        let mut scheduler = scheduler(ATTENTION, 1 << 30);
        admit(&mut scheduler, prompt(1, Class::Interactive, 200, &[image]));
        finish(&mut scheduler, 1);
        let mut other = prompt(2, Class::Interactive, 200, &[image]);
        other.tokens[common] = 0;
        assert_eq!(admit(&mut scheduler, other), cached);
    }
}

#[test]
fn checkpoints_and_saved_tails_move_before_a_whole_image() {
    for cost in [ATTENTION, RECURRENT, WINDOWED] {
        let mut scheduler = scheduler(cost, 1 << 30);
        scheduler.enable_saves();
        // Without message boundaries, the checkpoint's position is guessed, and here the guess falls inside the image.
        admit(&mut scheduler, prompt(1, Class::Background, 5000, &[whole(4700, 295)]));
        finish(&mut scheduler, 1);
        assert_eq!(scheduler.take_saves()[0].prompt_end, 4700, "{cost:?}");
    }
}

proptest! {
    #[test]
    fn no_step_splits_an_image_or_exceeds_its_chunk_but_for_one(
        parts in prop::collection::vec((0..3000u32, 8..1121u32, any::<bool>()), 1..6),
        after in 0..40u32,
        cost in prop::sample::select(vec![ATTENTION, RECURRENT, WINDOWED]),
    ) {
        let (mut images, mut end) = (Vec::new(), 0);
        for (text, len, is_whole) in parts {
            images.push(if is_whole { whole(end + text, len) } else { causal(end + text, len) });
            end += text + len;
        }
        let mut scheduler = scheduler(cost, 1 << 30);
        admit(&mut scheduler, prompt(1, Class::Interactive, end + after, &images));
        let chunk = scheduler.knobs().interactive.prefill_chunk;
        let mut start = 0;
        for end in finish(&mut scheduler, 1) {
            prop_assert!(images.iter().all(|image| end <= image.start || end >= image.unsplit_end));
            prop_assert!(end - start <= chunk || images.contains(&whole(start, end - start)));
            start = end;
        }
    }
}

#[test]
fn an_editor_goes_before_the_next_slice_and_other_prompts_alternate_with_slices() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    admit(&mut scheduler, prompt(1, Class::Interactive, 60, &[causal(0, 50)]));
    scheduler.set_encoding(Some(1));
    for _ in 0..3 {
        assert_eq!(scheduler.compose(NOW), Decision::Encode(1));
    }
    admit(&mut scheduler, prompt(2, Class::Interactive, 20, &[]));
    assert_eq!(finish(&mut scheduler, 2), [20]);

    admit(&mut scheduler, prompt(3, Class::Interactive, 50_000, &[]));
    for _ in 0..3 {
        assert_eq!(next_step(&mut scheduler).unwrap().rows[0].id, 3);
        assert_eq!(scheduler.compose(NOW), Decision::Encode(1));
    }
    scheduler.end(1);
    assert!(next_step(&mut scheduler).is_some() && next_step(&mut scheduler).is_some());
}

#[test]
fn a_background_answer_goes_on_beside_an_interactive_image() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    let mut knobs = scheduler.knobs().clone();
    (knobs.background.step_share, knobs.background.window_ms) = (25, 0);
    scheduler.set_knobs(knobs);
    let answer = NewSequence { max_new: 100, ..prompt(1, Class::Background, 10, &[]) };
    admit(&mut scheduler, answer);
    next_step(&mut scheduler).unwrap();
    admit(&mut scheduler, prompt(2, Class::Interactive, 60, &[causal(0, 50)]));
    scheduler.set_encoding(Some(2));
    for _ in 0..3 {
        // Four slices earn the turn, and four more go ahead of it for the first token.
        for _ in 0..8 {
            assert_eq!(scheduler.compose(NOW), Decision::Encode(2));
        }
        assert_eq!(next_step(&mut scheduler).unwrap().rows[0].id, 1);
    }
}

#[test]
fn slices_for_batch_follow_its_pace_and_its_pause() {
    let mut scheduler = scheduler(ATTENTION, 1 << 30);
    admit(&mut scheduler, prompt(1, Class::Batch, 60, &[causal(0, 50)]));
    scheduler.set_encoding(Some(1));
    scheduler.set_pace(25);
    assert_eq!(scheduler.compose(NOW), Decision::Encode(1));
    assert_eq!(scheduler.compose(2 * NOW), Decision::WaitUntil(5 * NOW, "pace"));
    let mut paused = scheduler.knobs().clone();
    paused.batch.step_share = 0;
    scheduler.set_knobs(paused);
    assert_eq!(scheduler.compose(5 * NOW), Decision::Idle);
    assert!(scheduler.pending_images().is_empty());
}

/// Bytes of the KV row for a prompt of 5,000 tokens.
const ROW: u64 = 6144 * 100;

#[test]
fn the_reserve_evicts_cached_rows_and_keeps_the_context() {
    let mut scheduler = scheduler(ATTENTION, 2 * ROW);
    admit(&mut scheduler, prompt(1, Class::Interactive, 5000, &[]));
    assert!(scheduler.can_reserve(ROW / 2) && !scheduler.can_reserve(ROW));
    finish(&mut scheduler, 1);
    let context = scheduler.usable_context(&model());
    scheduler.set_reserve(ROW + ROW / 2);
    assert!(scheduler.kv_allocated() <= ROW / 2);
    assert_eq!(scheduler.usable_context(&model()), context);

    scheduler.submit(prompt(2, Class::Interactive, 5000, &[]), NOW).unwrap();
    assert!(scheduler.admit(NOW).is_empty());
    assert_eq!(scheduler.class_waiting_for_reserve(), Some(Class::Interactive));
    scheduler.set_reserve(0);
    assert_eq!(scheduler.admit(NOW).len(), 1);
}

#[test]
fn a_sequence_waits_in_the_queue_for_the_memory_of_the_tower_and_preempts_batch_for_it() {
    for (class, is_preempted) in [(Class::Interactive, false), (Class::Batch, true)] {
        let mut scheduler = scheduler(ATTENTION, 3 * ROW);
        admit(&mut scheduler, NewSequence { tokens: vec![0; 5000], ..prompt(1, class, 0, &[]) });
        admit(&mut scheduler, prompt(2, Class::Interactive, 5000, &[causal(0, 50)]));
        assert!(!scheduler.can_reserve(ROW));
        assert_eq!(scheduler.wait_for_reserve(2, ROW), Ok(()));
        if !is_preempted {
            assert!(scheduler.admit(NOW).is_empty() && scheduler.is_served(2));
            scheduler.end(1);
        }
        let admitted: Vec<SequenceId> = scheduler.admit(NOW).iter().map(|one| one.id).collect();
        assert_eq!(admitted, [2]);
        assert!(scheduler.can_reserve(ROW));
    }
}

#[test]
fn the_tower_is_not_given_up_for_a_sequence_that_may_not_pass_the_head_of_the_queue() {
    let mut scheduler = scheduler(ATTENTION, 20_480 * ATTENTION.token);
    admit(&mut scheduler, prompt(1, Class::Background, 8000, &[causal(0, 50)]));
    scheduler.set_reserve(5120 * ATTENTION.token);
    for (id, len) in [(2, 14_000), (3, 8000)] {
        scheduler.submit(prompt(id, Class::Interactive, len, &[]), NOW).unwrap();
    }
    assert!(scheduler.admit(NOW).is_empty());
    assert_eq!(scheduler.class_waiting_for_reserve(), None);
    scheduler.end(2);
    assert_eq!(scheduler.class_waiting_for_reserve(), Some(Class::Interactive));
}

#[test]
fn batch_that_was_preempted_for_the_tower_stays_out_until_the_images_are_read() {
    let mut scheduler = scheduler(ATTENTION, 3 * ROW);
    admit(&mut scheduler, prompt(1, Class::Batch, 5000, &[]));
    admit(&mut scheduler, prompt(2, Class::Interactive, 5000, &[causal(0, 50)]));
    scheduler.wait_for_reserve(2, ROW).unwrap();
    assert_eq!(scheduler.admit(NOW)[0].id, 2);
    assert!(scheduler.admit(NOW).is_empty());
    scheduler.set_ready_images(2, 1);
    next_step(&mut scheduler).unwrap();
    assert_eq!(scheduler.admit(NOW)[0].id, 1);
}

#[test]
fn a_row_is_sized_for_the_reserve_that_it_waits_for_and_its_wait_is_reported() {
    let mut scheduler = scheduler(ATTENTION, 8192 * ATTENTION.token);
    let reserve = 6500 * ATTENTION.token;
    let new = prompt(1, Class::Interactive, 1100, &[causal(0, 50)]);
    scheduler.submit(new, NOW).unwrap();
    assert_eq!(scheduler.admit(2 * NOW)[0].waited, NOW);
    // The prompt's KV row takes 2,048 tokens in a shared slab, but only 1,280 in a slab of its own.
    assert!(!scheduler.can_reserve(reserve));
    assert_eq!(scheduler.wait_for_reserve(1, reserve), Ok(()));
    assert_eq!(scheduler.admit(5 * NOW)[0].waited, 3 * NOW);
    assert!(scheduler.can_reserve(reserve));
}

#[test]
fn a_prompt_that_never_fits_beside_the_tower_is_told_a_context_that_does() {
    let mut scheduler = scheduler(ATTENTION, 3 * ROW);
    admit(&mut scheduler, prompt(1, Class::Interactive, 12_000, &[causal(0, 50)]));
    let Err(Refusal::ContextExceeded { tokens: 12_000, context }) = scheduler.wait_for_reserve(1, ROW) else {
        panic!("it fits");
    };
    assert!(context > 8000, "{context}");
    let shorter =
        NewSequence { max_new: 4000, ..prompt(2, Class::Interactive, context - 1, &[causal(0, 50)]) };
    admit(&mut scheduler, shorter);
    assert!(scheduler.can_reserve(ROW));
}
