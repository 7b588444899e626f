use pomona_common::{EngineKnobs, ModelName};

use super::*;
use crate::caching::{Caching, FollowUp};
use crate::kv_pool::KvOp;
use crate::scheduler::{Decision, MAX_STAGE_CHUNK};
use crate::step::Step;
use crate::tier::Tier;

const NOW: Duration = Duration::from_secs(1);
const TOKENS: u32 = 5120;
const MODEL_COST: RowCost = RowCost { token: 100, state: 40_000, window: None };
const STAGE_COST: RowCost = RowCost { token: 25, state: 10_000, window: None };

fn model() -> ModelName {
    "m".parse().unwrap()
}

/// A scheduler with the large prefill chunks of a GPU.
fn scheduler(kv_budget_bytes: u64) -> Scheduler {
    let mut knobs = EngineKnobs { kv_budget_bytes, ..EngineKnobs::default() };
    knobs.interactive.prefill_chunk = 2048;
    knobs.batch.window_ms = 0;
    let mut scheduler = Scheduler::new(knobs);
    scheduler.set_scratch(1 << 40);
    scheduler.add_model(model(), MODEL_COST, 1 << 20);
    scheduler
}

fn sequence(id: SequenceId, class: Class, tokens: u32, max_new: u32) -> NewSequence {
    NewSequence {
        id,
        model: model(),
        class,
        is_unmarked: false,
        tokens: (1..=tokens).collect(),
        max_new,
        begun: false,
        claim: Default::default(),
        caching: Caching::default(),
    }
}

fn start_stage(scheduler: &mut Scheduler, id: SequenceId) {
    let mut new = sequence(id, Class::Interactive, TOKENS, 1);
    (new.caching.computes_whole_prompt, new.caching.follow_up) = (true, FollowUp::Never);
    scheduler.submit_stage(new, STAGE_COST, NOW).unwrap();
    assert_eq!(scheduler.stage_progress(id), None);
    assert_eq!(scheduler.admit(NOW).len(), 1);
}

fn run(scheduler: &mut Scheduler, max_steps: usize) -> Vec<Step> {
    let next = || {
        let Decision::Begin(step) = scheduler.compose(NOW) else {
            return None;
        };
        scheduler.complete(&step, |_| 0);
        Some(step)
    };
    std::iter::from_fn(next).take(max_steps).collect()
}

#[test]
fn a_stage_stops_at_its_limit_and_never_emits() {
    let mut scheduler = scheduler(1 << 30);
    start_stage(&mut scheduler, 1);
    let mut lengths = |limit: u32| {
        scheduler.limit_stage(1, limit);
        let steps = run(&mut scheduler, 100);
        assert!(steps.iter().all(|step| !step.rows[0].emits));
        assert_eq!(scheduler.stage_progress(1), Some(limit.min(TOKENS)));
        steps.iter().map(|step| step.rows[0].len).collect::<Vec<_>>()
    };
    assert!(lengths(0).is_empty());
    assert_eq!(lengths(1023), [MAX_STAGE_CHUNK, 511]);
    assert_eq!(lengths(1024), [1]);
    assert_eq!(lengths(u32::MAX), [MAX_STAGE_CHUNK; 8]);
}

#[test]
fn a_stage_takes_the_memory_of_its_layers_and_leaves_nothing() {
    let mut scheduler = scheduler(1 << 30);
    start_stage(&mut scheduler, 1);
    scheduler.limit_stage(1, TOKENS);
    run(&mut scheduler, 100);
    assert_eq!(scheduler.kv_allocated(), STAGE_COST.of(5376));
    assert_eq!(scheduler.kv_ops(), Vec::<(ModelName, KvOp)>::new());
    scheduler.end(1);
    assert_eq!(scheduler.kv_allocated(), 0);
}

#[test]
fn no_prompt_reuses_the_row_of_a_stage() {
    let mut scheduler = scheduler(1 << 30);
    scheduler.add_model(model(), RowCost::from(100), 1 << 20);
    let mut new = sequence(1, Class::Background, TOKENS, 1);
    new.caching.follow_up = FollowUp::Never;
    scheduler.submit_stage(new, 25.into(), NOW).unwrap();
    scheduler.admit(NOW);
    scheduler.limit_stage(1, TOKENS);
    assert_eq!(run(&mut scheduler, 100).len(), 10);
    let tokens: Vec<u32> = (1..=TOKENS).collect();
    assert_eq!(scheduler.cached_prefix(&model(), &tokens, &Caching::default()), 0);
    assert_eq!(scheduler.exportable(&model(), pomona_common::CacheScope::default(), &tokens), 0);
}

#[test]
fn a_stage_evicts_cached_rows_to_stay_within_the_budget() {
    let budget = 720_000;
    let mut scheduler = scheduler(budget);
    let turn = sequence(1, Class::Interactive, TOKENS, 1);
    scheduler.submit(turn, NOW).unwrap();
    scheduler.admit(NOW);
    while scheduler.left(1) > 0 {
        assert_eq!(run(&mut scheduler, 1).len(), 1);
    }
    scheduler.end(1);
    assert!(scheduler.kv_allocated() + STAGE_COST.of(TOKENS.into()) > budget);
    start_stage(&mut scheduler, 2);
    assert!(scheduler.kv_allocated() <= budget, "{}", scheduler.kv_allocated());
}

#[test]
fn a_stage_shares_no_step_and_starves_no_class() {
    let mut scheduler = scheduler(1 << 30);
    for (id, class) in [(1, Class::Background), (2, Class::Batch)] {
        scheduler.submit(sequence(id, class, 4, 1000), NOW).unwrap();
    }
    scheduler.admit(NOW);
    run(&mut scheduler, 4);
    for id in [3, 4] {
        start_stage(&mut scheduler, id);
        scheduler.limit_stage(id, TOKENS - 100);
    }
    let steps = run(&mut scheduler, 80);
    for step in &steps {
        let stages = step.rows.iter().filter(|row| row.id >= 3).count();
        match step.tier {
            Tier::Stage => assert_eq!((stages, step.rows.len()), (1, 1), "{step:?}"),
            _ => assert_eq!(stages, 0, "{step:?}"),
        }
    }
    let last = steps.iter().rposition(|step| step.tier == Tier::Stage).unwrap();
    for id in [1, 2] {
        let has_run = |step: &Step| step.rows.iter().any(|row| row.id == id);
        assert!(steps[..last].iter().any(has_run), "{id}");
    }
    let progress = [3, 4].map(|id| scheduler.stage_progress(id));
    assert_eq!(progress, [Some(TOKENS - 100); 2]);
}
