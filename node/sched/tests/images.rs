//! Properties of the scheduler beside a vision tower, over random arrivals under a tight budget. A token is one byte.

mod tower;

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, ModelName};
use pomona_sched::{Caching, Decision, ImageSpan, NewSequence, Scheduler, SequenceId, Step};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use tower::{Images, Tower};

const CASES: u32 = 256;
/// Turns in which all requests of a case end, with a wide margin for work that is done again.
const MAX_TURNS: u32 = 10_000;
const IMAGE_TOKENS: u32 = 40;

#[derive(Debug, Clone)]
struct Request {
    /// Turns since the previous arrival.
    delay: u32,
    class: Class,
    /// Tokens before each image, and whether its tokens see each other.
    images: Vec<(u32, bool)>,
    /// Tokens after the last image.
    text: u32,
    max_new: u32,
    scratch: u64,
}

fn request() -> impl Strategy<Value = Request> {
    (
        prop_oneof![0..3u32, 0..30u32],
        prop::sample::select(Class::ALL.to_vec()),
        prop::collection::vec((0..100u32, any::<bool>()), 0..4),
        1..1300u32,
        1..12u32,
        100..600u64,
    )
        .prop_map(|(delay, class, images, text, max_new, scratch)| Request {
            delay,
            class,
            images,
            text,
            max_new,
            scratch,
        })
}

fn model() -> ModelName {
    "m".parse().unwrap()
}

struct World {
    scheduler: Scheduler,
    tower: Tower,
    now: Duration,
    /// The class, and the tokens of prompt and answer, of each sequence that has not ended.
    open: BTreeMap<SequenceId, (Class, u32)>,
}

impl World {
    fn new(kv_budget_bytes: u64, weights: u64) -> Self {
        let mut scheduler = Scheduler::new(EngineKnobs { kv_budget_bytes, ..EngineKnobs::default() });
        scheduler.add_model(model(), 1u64, 8192);
        Self { scheduler, tower: Tower::new(weights), now: Duration::ZERO, open: BTreeMap::new() }
    }

    fn submit(&mut self, id: SequenceId, request: &Request) {
        let (mut spans, mut end) = (Vec::new(), 0);
        for &(text, is_whole) in &request.images {
            let start = end + text;
            end = start + IMAGE_TOKENS;
            let unsplit_end = if is_whole { end } else { start + 8 };
            spans.push(ImageSpan { start, end, unsplit_end });
        }
        let len = end + request.text;
        let new = NewSequence {
            id,
            model: model(),
            class: request.class,
            is_unmarked: false,
            tokens: vec![id as u32; len as usize],
            max_new: request.max_new,
            begun: false,
            claim: Default::default(),
            caching: Caching { images: spans.clone(), ..Caching::default() },
        };
        // Its queue may be full.
        if self.scheduler.submit(new, self.now).is_ok() {
            let scratch = request.scratch;
            self.tower.prompts.insert(id, Images { spans, scratch });
            self.open.insert(id, (request.class, len + request.max_new));
        }
    }

    fn turn(&mut self) {
        self.now += Duration::from_millis(10);
        self.scheduler.admit(self.now);
        self.check_budget();
        self.check_kept_out();
        if let Some(id) = self.tower.plan(&mut self.scheduler) {
            self.note_refused(id);
        }
        self.check_budget();
        self.scheduler.kv_ops();
        match self.scheduler.compose(self.now) {
            Decision::Idle => {}
            Decision::WaitUntil(at, _) => self.now = at,
            Decision::Encode(id) => self.tower.run_slice(id),
            Decision::Begin(step) => self.run(&step),
            Decision::Resume(_) => panic!("no step was interrupted"),
        }
        self.check_budget();
    }

    fn run(&mut self, step: &Step) {
        self.scheduler.complete(step, |_| 0);
        for row in &step.rows {
            for (index, span) in self.tower.prompts[&row.id].spans.iter().enumerate() {
                let is_read = span.start < row.start + row.len && row.start < span.end;
                let has_features = self.tower.features.contains(&(row.id, index));
                assert!(has_features || !is_read, "{row:?} reads an image without features");
            }
            if self.scheduler.left(row.id) == 0 {
                self.scheduler.end(row.id);
                self.open.remove(&row.id);
            }
        }
    }

    fn note_refused(&mut self, id: SequenceId) {
        let (_, tokens) = self.open.remove(&id).unwrap();
        let least = self.tower.streamed_bytes(id);
        let rest = self.scheduler.knobs().kv_budget_bytes - least;
        let context = pomona_sched::usable_context(1u64.into(), rest);
        assert!(tokens > context, "{tokens} tokens are refused, but {context} fit");
    }

    fn check_budget(&self) {
        let (kv, tower) = (self.scheduler.kv_allocated(), self.tower.bytes());
        assert!(kv + tower <= self.scheduler.knobs().kv_budget_bytes, "{kv} + {tower}");
    }

    fn check_kept_out(&self) {
        if let Some(class) = self.scheduler.class_waiting_for_reserve() {
            let mut without = self.scheduler.clone();
            without.set_reserve(0);
            let admitted = without.admit(self.now).first().map(|one| self.open[&one.id].0);
            assert_eq!(admitted, Some(class), "the tower is given up in vain");
        }
    }
}

#[test]
fn the_budget_holds_and_every_request_ends_beside_the_tower() {
    let config = Config { cases: CASES, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let cases = (2048..5000u64, 200..2800u64, prop::collection::vec(request(), 3..10));
    let result = runner.run(&cases, |(budget, weights, requests)| {
        let mut world = World::new(budget, weights);
        for (id, request) in requests.iter().enumerate() {
            for _ in 0..request.delay {
                world.turn();
            }
            world.submit(id as SequenceId, request);
        }
        let mut turns = 0;
        while !world.open.is_empty() {
            prop_assert!(turns < MAX_TURNS, "these starve: {:?}", world.open);
            world.turn();
            turns += 1;
        }
        Ok(())
    });
    if let Err(error) = result {
        panic!("{error}");
    }
}
