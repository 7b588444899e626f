//! Properties of the scheduler over random histories of arrivals, cancellations and steps.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, ModelName, ShedLevel, Shedding, SloSet};
use pomona_sched::{
    Caching, Decision, NewSequence, Refusal, Scheduler, SequenceCounts, SequenceId, Step, Tier,
};
use proptest::prelude::*;

#[derive(Debug, Clone)]
enum Event {
    Submit {
        model: u8,
        class: Class,
        prompt: u32,
        max_new: u32,
    },
    Cancel(u8),
    Advance(u16),
    Steps(u8),
    Shed(Shedding),
    /// The system is short of memory, or no more.
    Short(bool),
}

fn class() -> impl Strategy<Value = Class> {
    prop_oneof![Just(Class::Interactive), Just(Class::Background), Just(Class::Batch)]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..2u8, class(), 1..900u32, prop_oneof![30 => 1..200u32, 1 => 4100..5000u32])
            .prop_map(|(model, class, prompt, max_new)| Event::Submit { model, class, prompt, max_new }),
        1 => any::<u8>().prop_map(Event::Cancel),
        1 => (1..200u16).prop_map(Event::Advance),
        3 => (1..20u8).prop_map(Event::Steps),
        1 => any::<bool>().prop_map(Event::Short),
        1 => (0..ShedLevel::ALL.len(), any::<bool>())
            .prop_map(|(shed_level, frees_memory)| Event::Shed(Shedding { shed_level: ShedLevel::ALL[shed_level], frees_memory })),
    ]
}

const TURN: Duration = Duration::from_millis(10);
/// The whole gap between two tokens of an editor, whatever else runs.
const MAX_EDITOR_WAIT: Duration = Duration::from_millis(350);
/// The same where a turn may have been long. Its model pays that back, while every other tier earns its share.
const MAX_EDITOR_WAIT_AFTER_STALL: Duration = Duration::from_secs(2);

fn knobs() -> impl Strategy<Value = EngineKnobs> {
    (1..12u32, 1..6u32, 0..3u32, 1..200u32, 1..=100u32, 1..30u64).prop_map(
        |(total, batch, reserved, chunk, share, kv)| {
            let mut knobs = EngineKnobs { total_slots: total + reserved, ..EngineKnobs::default() };
            knobs.kv_budget_bytes = kv * 512;
            knobs.interactive.reserved_slots = reserved;
            knobs.interactive.max_slots = reserved.max(4);
            knobs.batch.max_slots = batch;
            knobs.batch.prefill_chunk = chunk;
            knobs.batch.step_share = share;
            assert!(knobs.problems().is_empty(), "{:?}", knobs.problems());
            knobs
        },
    )
}

fn name(model: u8) -> ModelName {
    format!("m{model}").parse().unwrap()
}

/// A sequence that shares no prefix with others.
fn request(id: SequenceId, class: Class, prompt: u32, max_new: u32) -> NewSequence {
    NewSequence {
        id,
        model: name(0),
        class,
        tokens: vec![id as u32; prompt as usize],
        max_new,
        is_unmarked: false,
        begun: false,
        claim: Default::default(),
        caching: Caching::default(),
    }
}

fn sequence(id: SequenceId, class: Class) -> NewSequence {
    request(id, class, 10, 50)
}

fn admit(scheduler: &mut Scheduler, now: Duration) -> Vec<SequenceId> {
    scheduler.admit(now).iter().map(|admission| admission.id).collect()
}

/// Caches `len` tokens that are all `token`, by answering such a prompt.
fn cache(scheduler: &mut Scheduler, token: SequenceId, len: u32) {
    let id = 1000 + token;
    let new = NewSequence { id, ..request(token, Class::Interactive, len, 1) };
    scheduler.submit(new, Duration::ZERO).unwrap();
    scheduler.admit(Duration::ZERO);
    while scheduler.left(id) > 0 {
        if let Decision::Begin(step) = scheduler.compose(Duration::ZERO) {
            scheduler.complete(&step, |_| 0);
        }
    }
    scheduler.end(id);
}

/// A naive engine: how many tokens each sequence has in its KV row. `kv_cache.rs` checks their contents.
#[derive(Default)]
struct Engine {
    in_cache: BTreeMap<SequenceId, u32>,
    budget_left: BTreeMap<SequenceId, (Class, u32, u32)>,
}

fn is_unmarked(id: SequenceId) -> bool {
    id % 3 == 2
}

struct World {
    /// The knobs before any batch work is shed.
    knobs: EngineKnobs,
    scheduler: Scheduler,
    is_short: bool,
    engine: Engine,
    now: Duration,
    next: SequenceId,
    log: Vec<(SequenceId, Class)>,
    /// Sequences of each interrupted step when it stopped.
    interrupted: BTreeMap<Tier, Vec<SequenceId>>,
    /// The turns of each tier since each decoding interactive sequence last took part in a step. Those of less urgent
    /// tiers count only since the latest step of the most urgent one.
    unserved: BTreeMap<SequenceId, (Duration, BTreeMap<Tier, u32>)>,
    max_editor_wait: Duration,
    decisions: u64,
}

impl World {
    fn new(knobs: EngineKnobs) -> Self {
        let mut scheduler = Scheduler::new(knobs.clone());
        scheduler.add_model(name(0), 1, 8192);
        scheduler.add_model(name(1), pomona_sched::RowCost { state: 64, ..1.into() }, 1024);
        Self {
            knobs,
            scheduler,
            is_short: false,
            engine: Engine::default(),
            now: Duration::ZERO,
            next: 0,
            log: Vec::new(),
            interrupted: BTreeMap::new(),
            unserved: BTreeMap::new(),
            max_editor_wait: MAX_EDITOR_WAIT_AFTER_STALL,
            decisions: 0,
        }
    }

    fn apply(&mut self, event: &Event) {
        match event {
            Event::Submit { model, class, prompt, max_new } => {
                let id = self.next;
                self.next += 1;
                let new = NewSequence {
                    model: name(*model),
                    is_unmarked: is_unmarked(id),
                    ..request(id, *class, *prompt, *max_new)
                };
                if self.scheduler.submit(new, self.now).is_ok() {
                    let context = if *model == 0 { 4096 } else { 1024 };
                    let left = (*max_new).min(context - prompt);
                    self.engine.budget_left.insert(id, (*class, *prompt, left));
                    self.log.push((id, *class));
                }
            }
            Event::Cancel(which) => {
                if let Some((id, _)) = self.log.get(usize::from(*which) % self.log.len().max(1)) {
                    let id = *id;
                    self.scheduler.end(id);
                    self.forget(id);
                    assert!(self.scheduler.kv_slot(id).is_none(), "a cancelled sequence keeps its row");
                }
            }
            Event::Shed(shedding) => self.shed_work(*shedding),
            Event::Short(is_short) => self.be_short(*is_short),
            Event::Advance(ms) => self.now += Duration::from_millis(u64::from(*ms)),
            Event::Steps(n) => {
                for _ in 0..*n {
                    if !self.step() {
                        break;
                    }
                }
            }
        }
        assert!(self.scheduler.kv_allocated() <= self.scheduler.knobs().kv_budget_bytes);
    }

    fn be_short(&mut self, is_short: bool) {
        self.is_short = is_short;
        self.scheduler.set_memory_pressure(is_short);
    }

    fn shed_work(&mut self, shedding: Shedding) {
        let knobs = self.knobs.shed(shedding);
        let keeps_none = knobs.batch.is_paused() && knobs.batch.max_slots == 0;
        self.scheduler.set_knobs(knobs);
        let batch = self.scheduler.sequence_counts(Some(Class::Batch), None).running;
        assert!(batch <= self.scheduler.knobs().batch.max_slots, "more than its slots");
        if keeps_none {
            let all = self.scheduler.sequence_counts(None, None).running;
            assert!(
                all > 0 || self.scheduler.kv_allocated() <= self.knobs.kv_budget_bytes / 16,
                "memory is not given back"
            );
            let batch = self.log.iter().filter(|(_, class)| *class == Class::Batch);
            for (id, _) in batch {
                assert!(self.scheduler.kv_slot(*id).is_none(), "its KV cache is not given back");
            }
        }
    }

    fn forget(&mut self, id: SequenceId) {
        self.engine.budget_left.remove(&id);
        self.unserved.remove(&id);
    }

    fn step(&mut self) -> bool {
        let admitted = self.scheduler.admit(self.now);
        for admission in &admitted {
            let id = &admission.id;
            let is_urgent = self.engine.budget_left[id].0 == Class::Interactive;
            assert!(is_urgent || !self.is_short, "it begins where memory is short");
            self.engine.in_cache.insert(*id, admission.cached);
            self.unserved.remove(id);
        }
        self.scheduler.kv_ops();
        let scheduler = &self.scheduler;
        self.interrupted.retain(|tier, _| scheduler.is_interrupted(*tier));
        let step = match self.scheduler.compose(self.now) {
            Decision::Begin(step) => {
                self.check_begin(&step);
                step
            }
            Decision::Resume(step) => {
                let ids: Vec<SequenceId> = step.rows.iter().map(|row| row.id).collect();
                let had = self.interrupted.remove(&step.tier).unwrap();
                let left = had.into_iter().filter(|id| self.scheduler.kv_slot(*id).is_some());
                assert_eq!(left.filter(|id| ids.contains(id)).collect::<Vec<_>>(), ids);
                step
            }
            Decision::Idle => {
                let mut left = self.engine.budget_left.values();
                let paused = self.scheduler.knobs().batch.is_paused();
                assert!(
                    left.all(|(class, ..)| match class {
                        Class::Interactive => false,
                        Class::Background => self.is_short,
                        Class::Batch => self.is_short || paused,
                    }),
                    "work is left but nobody runs"
                );
                return false;
            }
            Decision::Encode(_) => unreachable!("no prompt has images"),
            Decision::WaitUntil(until, _) => {
                assert!(until > self.now);
                self.now = until;
                return true;
            }
        };
        self.now += TURN;
        self.decisions += 1;
        self.check_waits(&step);
        for row in &step.rows {
            assert_eq!(self.scheduler.kv_slot(row.id), Some(row.kv_slot), "rows are where they are");
        }
        // Slices end at odd places, but end.
        if step.is_interruptible() && self.decisions % 7 < 4 {
            self.interrupted.insert(step.tier, step.rows.iter().map(|row| row.id).collect());
            self.scheduler.interrupt(step);
        } else {
            self.complete(&step);
        }
        true
    }

    fn check_begin(&self, step: &Step) {
        assert!(!step.rows.is_empty(), "a step without rows");
        let knobs = self.scheduler.knobs();
        assert!(self.scheduler.sequence_counts(None, None).running <= knobs.total_slots);
        let mut prefill = 0;
        for row in &step.rows {
            let taken = self.interrupted.values().any(|ids| ids.contains(&row.id));
            assert!(!taken, "a row is in two steps at once");
            let have = self.engine.in_cache[&row.id];
            assert_eq!(row.start, have, "fed tokens do not follow what is in the cache");
            assert!(row.start + row.len <= row.kv_slot.capacity, "row overflows");
            let (class, known, _) = self.engine.budget_left[&row.id];
            assert!(!knobs.class(class).is_paused(), "a paused row runs");
            let is_answer = class == Class::Interactive && !is_unmarked(row.id) && row.start + 1 == known;
            assert!(
                class >= step.class && !(is_answer && row.len == 1 && step.is_interruptible()),
                "a more urgent row is held by a step that may be interrupted"
            );
            if row.start + 1 != known {
                assert_eq!(class, step.class, "only the step's class prefills");
                prefill += row.len;
            }
        }
        assert!(prefill <= knobs.class(step.class).prefill_chunk);
    }

    /// A marked interactive row that decodes waits for at most 250 ms of the other model's steps, and
    /// four more for its first tokens. Between two of these, each less urgent tier runs for at most two slices.
    fn check_waits(&mut self, step: &Step) {
        for row in &step.rows {
            self.unserved.remove(&row.id);
        }

        let is_top = step.tier == Tier::Interactive;
        for (id, (whole_wait, turns)) in &mut self.unserved {
            *whole_wait += TURN;
            assert!(*whole_wait <= self.max_editor_wait, "{id} has waited for {whole_wait:?}");
            turns.retain(|tier, _| !is_top || *tier == Tier::Interactive);
            let waited = turns.entry(step.tier).or_default();
            *waited += 1;
            assert!(
                *waited <= if is_top { 30 } else { 6 },
                "{id} has waited for {waited} turns of {:?}",
                step.tier
            );
        }
    }

    fn complete(&mut self, step: &Step) {
        for row in &step.rows {
            let before = self.engine.in_cache.insert(row.id, row.start + row.len);
            assert_eq!(before, Some(row.start), "a chunk runs twice on a row");
        }
        self.scheduler.complete(step, |_| 0);
        for row in step.rows.iter().filter(|row| row.emits) {
            let (class, known, left) = self.engine.budget_left.get_mut(&row.id).unwrap();
            *known += 1;
            *left -= 1;
            if self.scheduler.kv_slot(row.id).is_none() {
                // The sequence waits for a larger row.
                self.unserved.remove(&row.id);
            } else if *class == Class::Interactive && !is_unmarked(row.id) {
                self.unserved.insert(row.id, (Duration::ZERO, BTreeMap::new()));
            }
            // The KV budget may leave less room than was asked for.
            if *left == 0 || self.scheduler.left(row.id) == 0 {
                self.scheduler.end(row.id);
                self.forget(row.id);
            }
        }
    }
}

/// `.cargo/config.toml` sets the seed for the whole workspace.
#[test]
fn property_tests_are_seeded() {
    assert_ne!(ProptestConfig::default().rng_seed, proptest::test_runner::RngSeed::Random);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    /// Every accepted sequence that is not cancelled ends, whatever else happens: none starves, no cache position is
    /// skipped or repeated, the budget holds after every event.
    #[test]
    fn every_accepted_request_completes(knobs in knobs(), mut events in prop::collection::vec(event(), 1..60), has_stalls: bool) {
        let mut world = World::new(knobs);
        if !has_stalls {
            events.retain(|event| !matches!(event, Event::Advance(_)));
            world.max_editor_wait = MAX_EDITOR_WAIT;
        }
        for event in &events {
            world.apply(event);
        }
        world.shed_work(Shedding::default());
        world.be_short(false);
        let mut steps = 0;
        while !world.engine.budget_left.is_empty() {
            world.step();
            steps += 1;
            prop_assert!(steps < 200_000, "no end in sight: {:?}", world.engine.budget_left);
        }
        prop_assert_eq!(world.scheduler.sequence_counts(None, None), SequenceCounts { waiting: 0, running: 0 });
    }

    /// With a free slot, an interactive prompt is fed in the very next step, alone, however much
    /// batch work is there and whatever was interrupted for it.
    #[test]
    fn interactive_waits_for_at_most_the_running_slice(batch in 1..12u32, prompt in 1..200u32, steps in 1..40u32, slices in 1..5u32) {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        scheduler.add_model(name(0), 1, 4096);
        for id in 0..batch {
            let new = request(u64::from(id), Class::Batch, 300, 100);
            prop_assert!(scheduler.submit(new, Duration::ZERO).is_ok());
        }
        let mut now = Duration::from_millis(60);
        for i in 0..steps {
            scheduler.admit(now);
            match scheduler.compose(now) {
                Decision::Begin(step) | Decision::Resume(step) if i % slices == 0 => scheduler.complete(&step, |_| 0),
                Decision::Begin(step) | Decision::Resume(step) => scheduler.interrupt(step),
                Decision::Idle | Decision::WaitUntil(..) | Decision::Encode(_) => {}
            }
            now += Duration::from_millis(50);
        }
        let new = request(99, Class::Interactive, prompt, 8);
        prop_assert!(scheduler.submit(new, now).is_ok());
        scheduler.admit(now);
        let Decision::Begin(step) = scheduler.compose(now) else {
            return Err(TestCaseError::fail("no step"));
        };
        let row = step.rows.iter().find(|row| row.id == 99);
        prop_assert_eq!(row.map(|row| row.len), Some(prompt.min(256)));
        prop_assert!(step.rows.iter().all(|row| row.id == 99 || row.len == 1), "no other prompt beside it");
    }

    /// A short prompt is read and answered while a long one is interrupted; the long one gets its turns all the same.
    #[test]
    fn long_prefill_does_not_stall_other_streams(long in 600..8000u32, short in 1..=128u32, slices in 1..9u32, answer in 2..40u32) {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        scheduler.add_model(name(0), 1, 16384);
        let new = |id, prompt, max_new| request(id, Class::Interactive, prompt, max_new);
        let now = Duration::ZERO;
        prop_assert!(scheduler.submit(new(1, long, 8), now).is_ok());
        scheduler.admit(now);
        for _ in 0..slices {
            match scheduler.compose(now) {
                Decision::Begin(step) | Decision::Resume(step) => scheduler.interrupt(step),
                other => return Err(TestCaseError::fail(format!("{other:?}"))),
            }
        }
        prop_assert!(scheduler.submit(new(2, short, answer), now).is_ok());
        scheduler.admit(now);
        let (mut written, mut slices) = (0, 0);
        while written < answer {
            match scheduler.compose(now) {
                Decision::Begin(step) if step.rows.iter().any(|row| row.id == 2) => {
                    prop_assert!(written > 0 || slices == 0, "the first token waits");
                    prop_assert_eq!(step.rows.len(), 1);
                    scheduler.complete(&step, |_| 0);
                    written += 1;
                }
                Decision::Begin(step) | Decision::Resume(step) => {
                    slices += 1;
                    scheduler.interrupt(step);
                }
                other => return Err(TestCaseError::fail(format!("{other:?}"))),
            }
        }
        // The clock stands still, so all turns are equally long, and the long prompt gets four for each token.
        prop_assert!(slices <= 4 * answer, "{slices} slices between {answer} tokens");
        prop_assert!(slices + 10 >= 4 * answer, "the long one stands still: {slices} slices beside {answer} tokens");
    }

    /// A shorter prompt that arrives later overtakes one with much left.
    #[test]
    fn shortest_long_prompt_is_prefilled_first(long in 4000..8000u32, later in 300..1500u32, steps in 1..4u32) {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        scheduler.add_model(name(0), 1, 16384);
        let now = Duration::ZERO;
        let mut last = None;
        for (id, prompt) in [(0, long), (1, later)] {
            let new = request(id, Class::Interactive, prompt, 1);
            prop_assert!(scheduler.submit(new, now).is_ok());
            scheduler.admit(now);
            for _ in 0..if id == 0 { steps } else { 100 } {
                let (Decision::Begin(step) | Decision::Resume(step)) = scheduler.compose(now) else {
                    break;
                };
                scheduler.complete(&step, |_| 0);
                for row in step.rows.iter().filter(|row| row.emits) {
                    last.get_or_insert(row.id);
                    scheduler.end(row.id);
                }
            }
        }
        prop_assert_eq!(last, Some(1));
    }

    /// The long prompt with the least left goes first, but each is overtaken by no more tokens than it has itself.
    #[test]
    fn no_long_prompt_starves(long in 1000..8000u32, others in prop::collection::vec(200..1500u32, 60)) {
        let mut knobs = EngineKnobs::default();
        knobs.interactive.max_slots = 4;
        let mut scheduler = Scheduler::new(knobs);
        scheduler.add_model(name(0), 1, 16384);
        let now = Duration::ZERO;
        let submit = |scheduler: &mut Scheduler, id: u64, prompt| {
            let new = request(id, Class::Interactive, prompt, 1);
            scheduler.submit(new, now).is_ok()
        };
        prop_assert!(submit(&mut scheduler, 1000, long));
        let mut others = others.into_iter().enumerate();
        let (mut passed, mut is_read) = (0, false);
        while !is_read {
            while scheduler.sequence_counts(None, None).waiting + scheduler.sequence_counts(None, None).running < 4 {
                let (id, prompt) = others.next().ok_or_else(|| TestCaseError::fail("it never comes"))?;
                prop_assert!(submit(&mut scheduler, id as u64, prompt));
            }
            scheduler.admit(now);
            let (Decision::Begin(step) | Decision::Resume(step)) = scheduler.compose(now) else {
                return Err(TestCaseError::fail("no step"));
            };
            scheduler.complete(&step, |_| 0);
            for row in &step.rows {
                is_read |= row.id == 1000 && row.emits;
                passed += if row.id == 1000 { 0 } else { row.len };
                if row.emits {
                    scheduler.end(row.id);
                }
            }
            prop_assert!(passed <= 2 * long + 3000, "{passed} tokens passed {long}");
        }
    }

    /// A short interactive prompt is fed at once beside long ones, whole.
    #[test]
    fn a_short_prompt_does_not_wait_for_a_long_one(long in 300..4000u32, short in 1..=128u32, steps in 0..8u32) {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        scheduler.add_model(name(0), 1, 8192);
        let new = |id, prompt| request(id, Class::Interactive, prompt, 8);
        let now = Duration::ZERO;
        for id in 0..3 {
            prop_assert!(scheduler.submit(new(id, long), now).is_ok());
        }
        scheduler.admit(now);
        for _ in 0..steps {
            if let Decision::Begin(step) = scheduler.compose(now) {
                scheduler.complete(&step, |_| 0);
            }
        }
        prop_assert!(scheduler.submit(new(9, short), now).is_ok());
        scheduler.admit(now);
        let Decision::Begin(step) = scheduler.compose(now) else {
            return Err(TestCaseError::fail("no step"));
        };
        let row = step.rows.iter().find(|row| row.id == 9);
        prop_assert_eq!(row.map(|row| (row.len, row.emits)), Some((short, true)));
    }

    /// Mostly cached batch requests overtake others, but none that arrived more than five minutes earlier. Other
    /// classes do not depend on the cache.
    #[test]
    fn cached_prompts_overtake_for_a_bounded_time(
        class in class(),
        asked in prop::collection::vec((1..600_000u64, 1..900u32, 0..900u32), 2..20),
    ) {
        let mut knobs = EngineKnobs::default();
        for one in [&mut knobs.interactive, &mut knobs.background, &mut knobs.batch] {
            (one.max_slots, one.reserved_slots) = (1, 0);
        }
        let mut scheduler = Scheduler::new(knobs);
        scheduler.add_model(name(0), 1, 4096);
        for (id, (_, prompt, kept)) in asked.iter().enumerate().filter(|(_, (.., kept))| *kept > 0) {
            cache(&mut scheduler, id as u64, *kept.min(prompt));
        }
        let (mut now, mut came) = (Duration::ZERO, Vec::new());
        for (id, (after, prompt, kept)) in asked.into_iter().enumerate() {
            now += Duration::from_millis(after);
            let kept = kept.min(prompt - 1);
            let new = request(id as u64, class, prompt, 1);
            prop_assert!(scheduler.submit(new, now).is_ok());
            came.push((now, class == Class::Batch && kept >= 256 && 2 * kept >= prompt));
        }
        now += Duration::from_mins(1);
        let mut entered: Vec<u64> = Vec::new();
        while entered.len() < came.len() {
            let admitted = admit(&mut scheduler, now);
            prop_assert_eq!(admitted.len(), 1);
            scheduler.end(admitted[0]);
            entered.extend(admitted);
        }
        for (i, first) in entered.iter().enumerate() {
            for second in &entered[i + 1..] {
                let ((at, kept), (before, other_kept)) = (came[*first as usize], came[*second as usize]);
                let passes = before < at;
                prop_assert!(!passes || (kept && !other_kept && at - before <= Duration::from_mins(5)));
                // At exactly five minutes the keys are equal, and the earlier request goes first.
                prop_assert!(passes || kept || !other_kept || before - at >= Duration::from_mins(5));
            }
        }
    }

    /// While one interactive stream decodes, batch work gets the turns that its share says.
    #[test]
    fn batch_gets_its_share_of_steps(share in 1..=100u32) {
        let mut knobs = EngineKnobs::default();
        knobs.batch.step_share = share;
        let mut scheduler = Scheduler::new(knobs);
        scheduler.add_model(name(0), 1, 4096);
        let new = |id, class, prompt| request(id, class, prompt, 2000);
        prop_assert!(scheduler.submit(new(1, Class::Interactive, 1), Duration::ZERO).is_ok());
        prop_assert!(scheduler.submit(new(2, Class::Batch, 2000), Duration::ZERO).is_ok());
        let now = Duration::from_secs(1);
        scheduler.admit(now);
        let (mut urgent, mut turns) = (0u32, 0u32);
        while urgent < 400 {
            match scheduler.compose(now) {
                Decision::Begin(step) | Decision::Resume(step) if step.class == Class::Batch => {
                    turns += 1;
                    // Never completed: only turns are counted.
                    scheduler.interrupt(step);
                }
                Decision::Begin(step) => {
                    urgent += 1;
                    scheduler.complete(&step, |_| 0);
                }
                _ => return Err(TestCaseError::fail("no step")),
            }
        }
        prop_assert!(turns.abs_diff(urgent * share / 100) <= 1, "{turns} turns beside {urgent} steps");
    }
}

#[test]
fn batch_window_delays_the_first_request_and_admits_later_ones() {
    let mut scheduler = Scheduler::new(EngineKnobs::default());
    scheduler.add_model(name(0), 1, 4096);
    let submit = |scheduler: &mut Scheduler, id, at| {
        scheduler.submit(sequence(id, Class::Batch), Duration::from_millis(at)).unwrap();
    };
    submit(&mut scheduler, 1, 0);
    assert!(scheduler.admit(Duration::from_millis(10)).is_empty());
    submit(&mut scheduler, 2, 20);
    assert_eq!(admit(&mut scheduler, Duration::from_millis(50)), [1, 2]);
    submit(&mut scheduler, 3, 60);
    assert_eq!(admit(&mut scheduler, Duration::from_millis(61)), [3]);
}

#[test]
fn a_full_window_closes_at_once() {
    let mut scheduler = Scheduler::new(EngineKnobs::default());
    scheduler.add_model(name(0), 1, 4096);
    for id in 0..32 {
        scheduler.submit(sequence(id, Class::Batch), Duration::ZERO).unwrap();
    }
    assert_eq!(admit(&mut scheduler, Duration::from_millis(1)).len(), 32);
}

#[test]
fn batch_is_preempted_when_slots_are_full() {
    let mut knobs = EngineKnobs { total_slots: 2, ..EngineKnobs::default() };
    knobs.interactive.reserved_slots = 0;
    knobs.batch.window_ms = 0;
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model(name(0), 1, 4096);
    for (id, class) in [(1, Class::Batch), (2, Class::Batch), (3, Class::Interactive)] {
        let new = NewSequence { max_new: 5, ..sequence(id, class) };
        scheduler.submit(new, Duration::ZERO).unwrap();
        scheduler.admit(Duration::ZERO);
    }
    assert!(scheduler.kv_slot(3).is_some());
    assert_eq!(
        scheduler.sequence_counts(Some(Class::Batch), None),
        SequenceCounts { waiting: 1, running: 1 }
    );
}

#[test]
fn unmarked_answers_yield_to_an_active_editor_and_share_its_steps() {
    let mut scheduler = Scheduler::new(EngineKnobs::default());
    scheduler.add_model(name(0), 1, 4096);
    let next = |scheduler: &mut Scheduler, seconds| {
        let now = Duration::from_secs(seconds);
        scheduler.admit(now);
        let (Decision::Begin(step) | Decision::Resume(step)) = scheduler.compose(now) else {
            panic!("no step");
        };
        step
    };
    let run = |scheduler: &mut Scheduler, seconds| {
        let step = next(scheduler, seconds);
        scheduler.complete(&step, |_| 0);
        let mut ids: Vec<_> = step.rows.iter().map(|row| row.id).collect();
        ids.sort_unstable();
        (ids, step.is_interruptible())
    };
    let keystroke = |scheduler: &mut Scheduler, id, seconds| {
        let new = sequence(id, Class::Interactive);
        scheduler.submit(new, Duration::from_secs(seconds)).unwrap();
    };
    let agent = NewSequence { is_unmarked: true, ..sequence(1, Class::Interactive) };
    scheduler.submit(agent, Duration::ZERO).unwrap();
    assert_eq!(run(&mut scheduler, 0), (vec![1], false));
    keystroke(&mut scheduler, 2, 1);
    assert_eq!(run(&mut scheduler, 1), (vec![1, 2], false));
    scheduler.end(2);

    let step = next(&mut scheduler, 2);
    scheduler.interrupt(step);
    keystroke(&mut scheduler, 3, 2);
    assert_eq!(run(&mut scheduler, 2), (vec![3], false));
    assert_eq!(run(&mut scheduler, 2), (vec![1], true));
    assert_eq!(run(&mut scheduler, 2), (vec![1, 3], false));
    scheduler.end(3);
    assert_eq!(run(&mut scheduler, 31), (vec![1], true));
    assert_eq!(run(&mut scheduler, 32), (vec![1], false));
}

/// A resumed answer's client has part of it and notices a pause: the answer must not fail because the node that takes over has work of
/// its own.
#[test]
fn resumed_generation_has_priority_and_is_never_rejected() {
    let mut knobs = EngineKnobs::default();
    knobs.interactive.max_slots = 1;
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model(name(0), 1, 4096);
    let at = Duration::from_secs;
    for (id, begun) in [(1, false), (2, false), (3, true)] {
        let new = NewSequence { begun, ..sequence(id, Class::Interactive) };
        scheduler.submit(new, at(id)).unwrap();
        scheduler.admit(at(id));
    }
    assert_eq!(scheduler.expire(at(60)), [2], "the new one waited for too long");
    scheduler.end(1);
    assert_eq!(admit(&mut scheduler, at(61)), [3]);
}

/// Preempted sequences go before later arrivals, cached or not. Where requests wait for a minute at most, none is
/// overtaken by one that arrives more than a quarter of that later.
#[test]
fn cached_prompts_never_overtake_resumed_or_urgent_requests() {
    let mut knobs = EngineKnobs { total_slots: 1, ..EngineKnobs::default() };
    for one in [&mut knobs.interactive, &mut knobs.background, &mut knobs.batch] {
        (one.max_slots, one.reserved_slots, one.window_ms) = (1, 0, 0);
    }
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model(name(0), 1, 4096);
    for id in [3, 5] {
        cache(&mut scheduler, id, 500);
    }
    // The engine has just started: queue keys are near zero.
    let at = |seconds: u64| Duration::from_secs(10 + seconds);
    let submit = |scheduler: &mut Scheduler, id: u64, class, begun, seconds| {
        let new = NewSequence { begun, ..request(id, class, 500, 50) };
        scheduler.submit(new, at(seconds)).unwrap();
    };
    submit(&mut scheduler, 1, Class::Batch, false, 0);
    assert_eq!(admit(&mut scheduler, at(0)), [1]);
    submit(&mut scheduler, 2, Class::Interactive, false, 1);
    assert_eq!(admit(&mut scheduler, at(1)), [2], "the first one is sent back");
    submit(&mut scheduler, 3, Class::Batch, false, 2);
    submit(&mut scheduler, 6, Class::Batch, true, 2);
    for (seconds, ended, next) in [(3, 2, 6), (4, 6, 1)] {
        scheduler.end(ended);
        assert_eq!(admit(&mut scheduler, at(seconds)), [next]);
    }
    let mut slos = SloSet::default();
    slos.batch.wait_s = 60;
    scheduler.set_slos(&slos);
    submit(&mut scheduler, 4, Class::Batch, false, 10);
    submit(&mut scheduler, 5, Class::Batch, false, 26);
    for (seconds, next) in [(27, 3), (28, 4), (29, 5)] {
        scheduler.end(if next == 3 { 1 } else { next - 1 });
        assert_eq!(admit(&mut scheduler, at(seconds)), [next]);
    }
}

/// The service level of a class sets the length of its queue, and the longest wait of new requests.
#[test]
fn queue_admission_follows_the_slo() {
    let mut knobs = EngineKnobs::default();
    knobs.batch.max_slots = 1;
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model(name(0), 1, 4096);
    let mut slos = SloSet::default();
    (slos.batch.queue, slos.batch.wait_s) = (2, 7);
    scheduler.set_slos(&slos);
    let submit = |scheduler: &mut Scheduler, id, class| scheduler.submit(sequence(id, class), Duration::ZERO);
    // A sequence that has a slot to enter, and two that wait.
    for id in 1..=3 {
        submit(&mut scheduler, id, Class::Batch).unwrap();
    }
    let refused = submit(&mut scheduler, 4, Class::Batch);
    let full = |retry_after_s| Err(Refusal::QueueFull { capacity: 2, retry_after_s });
    assert_eq!(refused, full(5));
    submit(&mut scheduler, 5, Class::Interactive).unwrap();
    assert_eq!(admit(&mut scheduler, Duration::from_secs(1)), [5, 1]);
    assert_eq!(scheduler.expire(Duration::from_secs(6)), [0; 0]);
    assert_eq!(scheduler.expire(Duration::from_secs(8)), [2, 3]);
    // A place came free a second after the last one did, and nothing since.
    assert_eq!(scheduler.slot_comes_in(Class::Batch, Duration::from_secs(8)), 7);
    // A preempted sequence has had its first slot.
    let mut knobs = scheduler.knobs().clone();
    knobs.batch.max_slots = 0;
    scheduler.set_knobs(knobs);
    assert_eq!(
        scheduler.sequence_counts(Some(Class::Batch), None),
        SequenceCounts { waiting: 1, running: 0 }
    );
    assert_eq!(scheduler.expire(Duration::from_mins(1)), [0; 0]);
    // A class that stands still has no slots to enter.
    let mut knobs = EngineKnobs::default();
    knobs.batch.step_share = 0;
    scheduler.set_knobs(knobs);
    submit(&mut scheduler, 6, Class::Batch).unwrap();
    assert_eq!(submit(&mut scheduler, 7, Class::Batch), full(5));
}

/// Interactive goes before background, and that before batch, in whatever order they arrived.
#[test]
fn classes_are_admitted_by_priority() {
    let mut knobs = EngineKnobs { total_slots: 1, ..EngineKnobs::default() };
    for class in [&mut knobs.interactive, &mut knobs.background, &mut knobs.batch] {
        class.reserved_slots = 0;
    }
    let mut scheduler = Scheduler::new(knobs);
    scheduler.add_model(name(0), 1, 4096);
    for (id, class) in [(1, Class::Batch), (2, Class::Background), (3, Class::Interactive)] {
        scheduler.submit(sequence(id, class), Duration::from_millis(id)).unwrap();
    }
    let mut entered = Vec::new();
    for second in 1..=3 {
        let admitted = admit(&mut scheduler, Duration::from_secs(second));
        assert_eq!(admitted.len(), 1, "one slot");
        scheduler.end(admitted[0]);
        entered.extend(admitted);
    }
    assert_eq!(entered, [3, 2, 1]);
}

#[test]
fn batch_window_holds_back_answers_but_no_encodings() {
    for (max_new, admitted) in [(2, vec![]), (1, vec![1])] {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        scheduler.add_model(name(0), 1, 4096);
        let new = request(1, Class::Batch, 10, max_new);
        scheduler.submit(new, Duration::ZERO).unwrap();
        assert_eq!(admit(&mut scheduler, Duration::ZERO), admitted);
    }
}
