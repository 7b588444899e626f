//! The tower as a neighbour: its turns and its memory, by counts.

mod answers;
mod files;
mod refusals;
mod streaming;

use std::time::Duration;

use pomona_common::{Class, ClassReason, EngineKnobs, Request};

use super::{TOWER_IDLE_TIME, slice_bytes, tower_of};
use crate::vision::TowerCost;
use crate::worker::Worker;
use crate::worker::harness::images::Conversation;
use crate::worker::harness::{Engine, model_name};

const MODEL: &str = "qwen3_5";

fn text() -> Request {
    Conversation::new(MODEL).text(9).request()
}

fn screenshot(file: &str) -> Request {
    Conversation::new(MODEL).image(file).text(5).request()
}

/// An engine whose slices are as short as they can be.
fn sliced() -> Engine {
    let mut engine = Engine::seeing(MODEL);
    engine.worker.set_knobs(EngineKnobs { slice_ms: 0, ..EngineKnobs::default() });
    engine
}

fn set_budget(worker: &mut Worker, kv_budget_bytes: u64) {
    worker.set_knobs(EngineKnobs { kv_budget_bytes, ..EngineKnobs::default() });
}

/// Bytes of the tower with the state of one image, and of that image's features.
fn costs(worker: &Worker) -> (u64, u64) {
    let (cost, Conversation { spec, size, .. }) = (tower_cost(worker), Conversation::new(MODEL));
    (cost.weight_bytes + cost.state_bytes(size), cost.feature_bytes(spec.tokens(size)))
}

/// Bytes of a streamed tower with the state of one image.
fn streamed_bytes(worker: &Worker) -> u64 {
    let cost = tower_cost(worker);
    cost.streamed_weight_bytes + cost.state_bytes(Conversation::new(MODEL).size)
}

fn tower_cost(worker: &Worker) -> TowerCost {
    let (source, backend) = tower_of(&model_name(), &worker.models).unwrap();
    TowerCost::of(&source.folder, backend).within(slice_bytes(&worker.scheduler))
}

/// Bytes of the shortest KV row.
fn row_bytes(worker: &Worker) -> u64 {
    worker.models.lane(&model_name()).unwrap().kv.cost().of(256)
}

#[test]
fn an_editor_is_answered_between_any_two_slices_of_the_tower() {
    let editor = Request { class_reason: ClassReason::Header, max_tokens: 1, ..text() };
    let mut engine = sliced();
    engine.start(screenshot("a.png"));
    engine.work_until(|worker| worker.vision.job.as_ref().is_some_and(|job| job.has_pixels()));
    let mut slices = 0;
    while engine.worker.vision.encoded_images == 0 {
        let id = engine.start(editor.clone());
        engine.worker.work().unwrap();
        assert!(!engine.worker.sequences.contains(id), "after {slices} slices");
        let progress = engine.worker.progress;
        engine.work_until(|worker| worker.progress > progress);
        slices += 1;
        assert!(slices < 1000, "the tower stands still");
    }
    assert!(slices > 1, "{slices}");
    let expected = Engine::seeing(MODEL).answer_to(&screenshot("a.png"));
    engine.run(Vec::new())[0].assert_equals(&expected, MODEL);
}

#[test]
fn stopped_batch_work_encodes_nothing_and_gives_the_tower_up() {
    let batch = Request { class: Class::Batch, ..screenshot("a.png") };
    let mut engine = sliced();
    engine.start(batch.clone());
    engine.work_until(|worker| worker.vision.job.as_ref().is_some_and(|job| job.has_pixels()));
    engine.worker.scheduler.set_pace(0);
    let progress = engine.worker.progress;
    assert!(!engine.worker.work().unwrap().is_zero());
    assert_eq!(engine.worker.progress, progress);

    let urgent = engine.start(screenshot("b.png"));
    engine.work_until(|worker| !worker.sequences.contains(urgent));
    assert_eq!(engine.worker.vision.encoded_images, 1);
    engine.worker.scheduler.set_pace(100);
    engine.run(Vec::new())[0].assert_equals(&Engine::seeing(MODEL).answer_to(&batch), MODEL);
}

#[test]
fn memory_is_taken_at_the_first_image_and_given_back() {
    let mut engine = sliced();
    let (least, features) = costs(&engine.worker);
    engine.answer_to(&text());
    assert_eq!(engine.worker.scheduler.reserve(), 0);

    let id = engine.start(screenshot("a.png"));
    engine.worker.work().unwrap();
    assert_eq!(engine.worker.scheduler.reserve(), least);
    engine.worker.cancel(id).unwrap();
    engine.worker.work().unwrap();
    assert!(engine.worker.vision.job.is_none() && engine.worker.scheduler.reserve() < least);

    engine.run(vec![screenshot("a.png")]);
    for (time, left) in [(TOWER_IDLE_TIME, features), (Duration::from_hours(1), 0)] {
        assert!(engine.worker.scheduler.reserve() > left);
        engine.worker.clock.skip(time);
        engine.worker.work().unwrap();
        assert_eq!(engine.worker.scheduler.reserve(), left);
    }

    engine.answer_to(&screenshot("b.png"));
    engine.worker.unload(model_name()).unwrap();
    assert_eq!(engine.worker.scheduler.reserve(), 0);
}

#[test]
fn a_long_history_of_images_stays_within_the_budget() {
    const IMAGES: u8 = 24;
    let conversation = (0..IMAGES).fold(Conversation::new(MODEL), |conversation, nth| {
        // Bytes after the end of a PNG make it another file.
        let mut file = conversation.read(["a.resized.png", "b.png"][usize::from(nth % 2)]);
        file.push(nth);
        conversation.text(2).file(file)
    });
    let mut engine = Engine::seeing(MODEL);
    engine.start(conversation.request());
    engine.worker.work().unwrap();
    let (least, features) = costs(&engine.worker);
    let budget = least + engine.worker.scheduler.kv_running() * 16 / 15 + 2 * features;
    set_budget(&mut engine.worker, budget);
    engine.work_until(|worker| {
        assert!(worker.scheduler.kv_allocated() + worker.vision.bytes() <= budget);
        assert!(worker.vision.features.bytes() < u64::from(IMAGES) * features);
        worker.sequences.is_empty()
    });
    assert_eq!(engine.worker.vision.encoded_images, usize::from(IMAGES));
    let expected = Engine::seeing(MODEL).answer_to(&conversation.request());
    engine.run(Vec::new())[0].assert_equals(&expected, MODEL);
}

#[test]
fn two_prompts_whose_rows_leave_no_room_for_the_tower_take_turns() {
    let mut engine = Engine::seeing(MODEL);
    let least = streamed_bytes(&engine.worker);
    let row = row_bytes(&engine.worker);
    set_budget(&mut engine.worker, least + row * 3 / 2);
    let requests = vec![screenshot("a.png"), screenshot("b.png")];
    let expected = Engine::seeing(MODEL).run(requests.clone());
    for (answer, expected) in engine.run(requests).iter().zip(&expected) {
        answer.assert_equals(expected, MODEL);
    }
}

#[test]
fn an_idle_tower_makes_room_for_text_and_one_that_never_fits_says_so() {
    let mut engine = Engine::seeing(MODEL);
    let least = streamed_bytes(&engine.worker);
    engine.answer_to(&screenshot("a.png"));
    let budget = engine.worker.scheduler.reserve() + row_bytes(&engine.worker) * 9 / 10;
    set_budget(&mut engine.worker, budget);
    assert_eq!(engine.answer_to(&text()).tokens.len(), 6);
    assert!(engine.worker.vision.tower.is_none());

    set_budget(&mut engine.worker, least);
    let failure = engine.answer_to(&screenshot("b.png")).failure.unwrap();
    assert!(failure.contains("engine.kv_budget_mib"), "{failure}");
}
