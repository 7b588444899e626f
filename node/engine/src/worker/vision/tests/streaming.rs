//! Prompts whose rows leave no room for the whole tower.

use pomona_common::{Failure, Request};
use pomona_sched::budget_for_context;

use super::{MODEL, screenshot, set_budget, streamed_bytes};
use crate::worker::harness::images::Conversation;
use crate::worker::harness::{Engine, model_name};

pub(super) const ROW_TOKENS: u32 = 2048;

/// An engine whose budget holds one row of [`ROW_TOKENS`] and a streamed tower, with that budget.
fn tight() -> (Engine, u64) {
    let mut engine = Engine::seeing(MODEL);
    let cost = engine.worker.models.lane(&model_name()).unwrap().kv.cost();
    let budget = budget_for_context(cost, ROW_TOKENS) + streamed_bytes(&engine.worker);
    set_budget(&mut engine.worker, budget);
    (engine, budget)
}

/// A prompt of so many tokens that ends with an image.
pub(super) fn prompt_of(tokens: u32) -> Request {
    let rest = Conversation::new(MODEL).image("a.png").request().prompt.len() as u32;
    Conversation::new(MODEL).text(tokens - rest).image("a.png").request()
}

#[test]
fn a_prompt_that_fills_the_budget_gets_its_image_from_a_streamed_tower() {
    let (mut engine, budget) = tight();
    // It leaves a resident tower, which has to go.
    engine.answer_to(&screenshot("b.png"));
    assert!(engine.worker.vision.tower.is_some());

    let request = prompt_of(ROW_TOKENS - 8);
    engine.start(request.clone());
    engine.work_until(|worker| {
        assert!(worker.scheduler.kv_allocated() + worker.vision.bytes() <= budget);
        assert!(worker.vision.job.is_none() || worker.vision.tower.is_none());
        worker.sequences.is_empty()
    });
    engine.run(Vec::new())[0].assert_equals(&Engine::seeing(MODEL).answer_to(&request), MODEL);
    assert_eq!(engine.worker.vision.encoded_images, 2);
    assert_eq!(engine.worker.vision.bytes(), engine.worker.vision.features.bytes());
}

#[test]
fn a_longer_prompt_is_refused_with_a_context_that_fits() {
    let (mut engine, _) = tight();
    engine.start(prompt_of(ROW_TOKENS + 8));
    assert!(!engine.worker.sequences.is_empty(), "within the usable context");
    while !engine.worker.sequences.is_empty() {
        engine.worker.work().unwrap();
    }
    let failure = engine.take_failure().unwrap();
    let Failure::ContextExceeded { context, .. } = failure else {
        panic!("{failure}");
    };
    let answer = engine.run(vec![prompt_of(context)]).pop().unwrap();
    assert_eq!(answer.tokens.len(), 6, "{answer:?}");
}
