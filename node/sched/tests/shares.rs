//! The device's time that tiers and models get, whatever the length of their steps.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, ModelName};
use pomona_sched::{Caching, Decision, NewSequence, Scheduler, SequenceId, Step, Tier};

const SLICE: Duration = Duration::from_millis(30);
/// Slices of a long prompt's step.
const LAYERS: u32 = 64;
/// The models, with the milliseconds of a decode step.
const MODELS: [(&str, u64); 3] = [("small", 5), ("large", 70), ("embedder", 5)];
const ENDLESS: usize = 500_000;

/// A class, whether the request named none, a model, and the tokens of the prompt.
type Work = (Class, bool, &'static str, usize);

const EDITOR: Work = (Class::Interactive, false, "small", 1);
const AGENT: Work = (Class::Interactive, true, "large", 1);
const AGENTS_PROMPT: Work = (Class::Interactive, true, "large", ENDLESS);
const LIST: Work = (Class::Batch, true, "embedder", ENDLESS);
const LINE: Work = (Class::Batch, false, "embedder", ENDLESS);

struct Machine {
    scheduler: Scheduler,
    now: Duration,
    layers_done: BTreeMap<Tier, u32>,
    /// The time of the turns in which each sequence has taken part.
    times: Vec<Duration>,
}

impl Machine {
    fn with(works: &[Work]) -> Self {
        let mut knobs = EngineKnobs::default();
        knobs.batch.window_ms = 0;
        let mut scheduler = Scheduler::new(knobs);
        for (model, _) in MODELS {
            scheduler.add_model(model.parse().unwrap(), 1, 1_000_000);
        }

        let mut machine =
            Self { scheduler, now: Duration::ZERO, layers_done: BTreeMap::new(), times: Vec::new() };
        for work in works {
            machine.submit(*work);
        }
        machine
    }

    fn submit(&mut self, (class, is_unmarked, model, tokens): Work) -> SequenceId {
        let id = self.times.len() as SequenceId;
        let new = NewSequence {
            id,
            model: model.parse().unwrap(),
            class,
            is_unmarked,
            tokens: vec![id as u32; tokens],
            max_new: 100_000,
            begun: false,
            claim: Default::default(),
            caching: Caching::default(),
        };

        self.scheduler.submit(new, self.now).unwrap();
        self.times.push(Duration::ZERO);
        id
    }

    /// Runs the next turn, or waits for it.
    fn turn(&mut self) -> Option<Step> {
        self.scheduler.admit(self.now);
        let step = match self.scheduler.compose(self.now) {
            Decision::Begin(step) | Decision::Resume(step) => step,
            Decision::WaitUntil(at, _) => {
                self.now = at;
                return None;
            }
            other => panic!("{other:?}"),
        };

        let is_sliced = step.is_interruptible() && step.prefill() > 0;
        let took = if is_sliced { SLICE } else { decode_time(&step.model) };
        self.now += took;
        step.rows.iter().for_each(|row| self.times[row.id as usize] += took);

        let layers = self.layers_done.entry(step.tier).or_default();
        *layers = if is_sliced { (*layers + 1) % LAYERS } else { 0 };
        match layers {
            0 => self.scheduler.complete(&step, |_| 0),
            _ => self.scheduler.interrupt(step.clone()),
        }
        Some(step)
    }

    /// The percentage of 20 s in which each sequence runs.
    fn percentages(&mut self) -> Vec<u32> {
        let (began, before) = (self.now, self.times.clone());
        while self.now < began + Duration::from_secs(20) {
            self.turn();
        }

        let shares = self
            .times
            .iter()
            .zip(before)
            .map(|(time, before)| (*time - before).div_duration_f64(self.now - began));
        shares.map(|share| (100.0 * share).round() as u32).collect()
    }
}

fn decode_time(model: &ModelName) -> Duration {
    let (_, ms) = MODELS.into_iter().find(|(name, _)| *name == model.as_str()).unwrap();
    Duration::from_millis(ms)
}

fn assert_shares(works: &[Work], expected: &[u32]) {
    let seen = Machine::with(works).percentages();
    let are_close = seen.iter().zip(expected).all(|(seen, expected)| seen.abs_diff(*expected) <= 2);
    assert!(are_close, "{works:?}: {seen:?}, not {expected:?}");
}

#[test]
fn a_job_gets_its_share_of_the_time_beside_short_and_long_steps() {
    assert_shares(&[EDITOR, LINE], &[91, 9]);
    assert_shares(&[AGENT, LINE], &[91, 9]);
    assert_shares(&[AGENTS_PROMPT, LINE], &[93, 7]);
}

#[test]
fn two_models_get_equal_time() {
    assert_shares(&[AGENT, (Class::Interactive, true, "small", 1)], &[50, 50]);
    assert_shares(&[(Class::Batch, false, "large", 1), (Class::Batch, false, "small", 1)], &[50, 50]);
}

#[test]
fn a_list_gets_the_share_of_background_work_behind_editors_and_first_tokens() {
    assert_shares(&[AGENT, LIST], &[50, 50]);
    assert_shares(&[EDITOR, LIST], &[80, 20]);
    assert_shares(&[AGENTS_PROMPT, LIST], &[83, 17]);
}

#[test]
fn a_list_gives_way_to_prompts_that_run_behind_an_agents_answer() {
    assert_shares(&[AGENT, AGENTS_PROMPT, LIST], &[44, 44, 11]);
}

#[test]
fn a_prompt_gets_most_of_the_time_only_beside_short_steps_of_its_own_model() {
    let fast_agent = (Class::Interactive, true, "small", 1);
    assert_shares(&[fast_agent, (Class::Interactive, true, "small", ENDLESS)], &[20, 80]);
    assert_shares(&[fast_agent, AGENTS_PROMPT], &[50, 50]);
    assert_shares(&[AGENT, AGENTS_PROMPT], &[50, 50]);
}

#[test]
fn a_job_gains_nothing_from_a_list_and_does_not_starve_behind_it() {
    assert_shares(&[AGENT, LIST, LINE], &[48, 48, 5]);

    let beside_prompt = Machine::with(&[AGENTS_PROMPT, LIST, LINE]).percentages();
    assert!((3..=7).contains(&beside_prompt[2]), "{beside_prompt:?}");
}

#[test]
fn a_list_keeps_the_pace_of_batch_work() {
    let mut machine = Machine::with(&[LIST]);
    machine.scheduler.set_pace(20);
    assert_eq!(machine.percentages(), [20]);
}

#[test]
fn a_background_answer_does_not_wait_in_the_steps_of_a_long_prompt() {
    let mut machine = Machine::with(&[(Class::Background, false, "large", 1), AGENTS_PROMPT]);
    machine.percentages();

    let tokens = 100_000 - machine.scheduler.left(0);
    assert!(tokens >= 50, "{tokens}");
}

#[test]
fn an_editor_goes_ahead_only_of_an_agents_prompt_on_another_model() {
    assert_shares(&[EDITOR, AGENTS_PROMPT], &[80, 20]);
    assert_shares(&[EDITOR, (Class::Interactive, true, "small", ENDLESS)], &[20, 80]);
    assert_shares(&[EDITOR, (Class::Interactive, false, "large", ENDLESS)], &[20, 80]);
    assert_shares(&[EDITOR, AGENT], &[50, 50]);
}

#[test]
fn an_editors_long_prompt_interrupts_the_step_of_an_agents_on_another_model() {
    for (prompt, does_interrupt) in
        [(AGENTS_PROMPT, true), ((Class::Interactive, false, "large", ENDLESS), false)]
    {
        let mut machine = Machine::with(&[prompt]);
        machine.turn();

        let editor = machine.submit((Class::Interactive, false, "small", 1000));
        assert_eq!(machine.turn().unwrap().rows[0].id == editor, does_interrupt);
    }
}

#[test]
fn saved_time_holds_up_no_editor() {
    for turns_before in 100..110 {
        let mut machine = Machine::with(&[AGENTS_PROMPT, LIST]);
        (0..turns_before).for_each(|_| drop(machine.turn()));

        // The turn that was running has met a stall.
        machine.now += Duration::from_mins(1);
        let editor = machine.submit(EDITOR);
        let mut last_token = machine.now;
        for token in 0..50 {
            while machine.turn().unwrap().rows[0].id != editor {}
            let gap = machine.now - std::mem::replace(&mut last_token, machine.now);
            assert!(gap < if token == 0 { SLICE } else { 5 * SLICE }, "token {token}: {gap:?}");
        }
    }
}

#[test]
fn the_wait_for_a_queued_step_is_charged_to_its_model() {
    let mut machine = Machine::with(&[AGENT, (Class::Interactive, true, "small", 1)]);
    let (mut was_large, mut small_time) = (false, Duration::ZERO);

    while machine.now < Duration::from_secs(20) {
        machine.scheduler.admit(machine.now);
        let Decision::Begin(step) = machine.scheduler.compose(machine.now) else {
            panic!("nothing runs");
        };
        let is_large = step.rows[0].id == 0;
        if std::mem::replace(&mut was_large, is_large) && !is_large {
            machine.now += Duration::from_millis(70);
            machine.scheduler.note_queued_work_ended(machine.now);
        }

        machine.now += decode_time(&step.model);
        small_time += decode_time(&step.model) * u32::from(!is_large);
        machine.scheduler.complete(&step, |_| 0);
    }

    assert!(small_time.abs_diff(machine.now / 2) < Duration::from_millis(300), "{small_time:?}");
}
