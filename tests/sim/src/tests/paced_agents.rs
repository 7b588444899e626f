//! An agent on a lone laptop: the node's pacer and the engine's scheduler, with a sensor that follows the load.

use std::time::Duration;

use pomona_common::{Class, EngineKnobs, Watts};
use pomona_node_decide::{AgentPacer, Warmth};
use pomona_sched::{Caching, Decision, NewSequence, Scheduler, SequenceId, Step};

const SECOND: Duration = Duration::from_secs(1);
const SLICE: Duration = Duration::from_millis(30);
const DECODE_STEP: Duration = Duration::from_millis(25);
const PREFILL_TOKEN: Duration = Duration::from_millis(1);
const TIMER_DELAY: Duration = Duration::from_millis(2);
const TOOL_CALL: Duration = Duration::from_secs(2);
const KEYSTROKE_INTERVAL: Duration = Duration::from_millis(7330);
/// Time constant of the sensor, in seconds.
const SENSOR_LAG_S: f64 = 3.0;
const RUN_S: usize = 900;
const SETTLING_S: usize = 90;

/// Watts when idle, decoding and prefilling, and the budget.
#[derive(Debug, Clone, Copy)]
struct Mac(f64, f64, f64, f64);

const PRO: Mac = Mac(5.0, 45.0, 65.0, 35.0);

struct Laptop {
    mac: Mac,
    scheduler: Scheduler,
    pacer: Option<AgentPacer>,
    now: Duration,
    watts: f64,
    /// The sensor's readings as shares of the budget, one a second.
    readings: Vec<f64>,
    sequences: SequenceId,
    /// The agent's turn, and its time in steps.
    agent: Option<(SequenceId, Duration)>,
    /// The start of that turn, or of the next one.
    turn_at: Duration,
    /// The lowest share of the time that a turn has had.
    least_share: f64,
    editor: Option<SequenceId>,
    keystroke_at: Duration,
    longest_completion: Duration,
    /// The rest of the interrupted step.
    step_left: Duration,
}

impl Laptop {
    fn new(mac: Mac, is_paced: bool, has_editor: bool) -> Self {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        scheduler.add_model("m".parse().unwrap(), 1, 200_000);
        Self {
            mac,
            scheduler,
            pacer: is_paced.then(AgentPacer::default),
            now: Duration::ZERO,
            watts: mac.0,
            readings: Vec::new(),
            sequences: 0,
            agent: None,
            turn_at: Duration::ZERO,
            least_share: 1.0,
            editor: None,
            keystroke_at: if has_editor { KEYSTROKE_INTERVAL } else { Duration::MAX },
            longest_completion: Duration::ZERO,
            step_left: Duration::ZERO,
        }
    }

    /// Runs a first turn with a prompt of so many tokens, and then those of a tool loop.
    fn run(mut self, first_prompt: usize) -> Self {
        while self.readings.len() < RUN_S {
            if self.agent.is_none() && self.now >= self.turn_at {
                let prompt = if self.sequences == 0 { first_prompt } else { 1500 };
                self.agent = Some((self.submit(true, prompt, 300), Duration::ZERO));
            }
            if self.editor.is_none() && self.now >= self.keystroke_at {
                self.editor = Some(self.submit(false, 6, 8));
            }
            self.scheduler.admit(self.now);
            self.scheduler.kv_ops();
            match self.scheduler.compose(self.now) {
                Decision::Begin(step) => {
                    let takes = DECODE_STEP + PREFILL_TOKEN * step.prefill();
                    self.work(step, takes);
                }
                Decision::Resume(step) => self.work(step, self.step_left),
                Decision::WaitUntil(at, _) => self.rest(at + TIMER_DELAY),
                Decision::Idle | Decision::Encode(_) => self.rest(self.turn_at),
            }
        }
        self
    }

    fn submit(&mut self, is_unmarked: bool, prompt: usize, max_new: u32) -> SequenceId {
        self.sequences += 1;
        let new = NewSequence {
            id: self.sequences,
            model: "m".parse().unwrap(),
            class: Class::Interactive,
            is_unmarked,
            tokens: vec![self.sequences as u32; prompt],
            max_new,
            begun: false,
            claim: Default::default(),
            caching: Caching::default(),
        };
        self.scheduler.submit(new, self.now).unwrap();
        self.sequences
    }

    fn work(&mut self, step: Step, left: Duration) {
        let is_sliced = step.tier == pomona_sched::Tier::LongPrompts;
        let takes = if is_sliced { left.min(SLICE) } else { left };
        self.pass(takes, if step.prefill() > 0 { self.mac.2 } else { self.mac.1 });
        if let Some((_, busy)) = &mut self.agent {
            *busy += takes;
        }
        if takes < left {
            self.step_left = left - takes;
            return self.scheduler.interrupt(step);
        }
        self.scheduler.complete(&step, |_| 0);
        if let Some((id, busy)) = self.agent.take_if(|(id, _)| self.scheduler.left(*id) == 0) {
            self.scheduler.end(id);
            self.least_share = self.least_share.min(busy.div_duration_f64(self.now - self.turn_at));
            self.turn_at = self.now + TOOL_CALL;
        }
        if let Some(id) = self.editor.take_if(|id| self.scheduler.left(*id) == 0) {
            self.scheduler.end(id);
            self.longest_completion = self.longest_completion.max(self.now - self.keystroke_at);
            self.keystroke_at += KEYSTROKE_INTERVAL;
        }
    }

    /// A request wakes the engine.
    fn rest(&mut self, until: Duration) {
        let keystroke = self.editor.map_or(self.keystroke_at, |_| Duration::MAX);
        assert!(until.min(keystroke) > self.now, "the engine is stuck at {:?}", self.now);
        self.pass(until.min(keystroke) - self.now, self.mac.0);
    }

    fn pass(&mut self, time: Duration, watts: f64) {
        let end = self.now + time;
        while self.now < end {
            let reading_at = SECOND * (self.readings.len() as u32 + 1);
            let passed = end.min(reading_at) - self.now;
            self.watts += (watts - self.watts) * (1.0 - (-passed.as_secs_f64() / SENSOR_LAG_S).exp());
            self.now += passed;
            if self.now == reading_at {
                self.read_sensor();
            }
        }
    }

    fn read_sensor(&mut self) {
        self.readings.push(self.watts / self.mac.3);
        let warmth = Warmth { watts: Some(Watts(self.watts as f32)), ..Warmth::default() };
        if let Some(pacer) = &mut self.pacer {
            let pace = pacer.look(warmth, Some(Watts(self.mac.3 as f32)), self.agent.is_some(), self.now);
            self.scheduler.set_agent_pace(pace);
        }
    }

    /// Shares of the budget after the start: the lowest over a minute, and the highest over 20 s. Power dips for some
    /// seconds when a long prefill ends.
    fn settled(&self) -> (f64, f64) {
        let means = |seconds: usize| {
            self.readings[SETTLING_S..]
                .windows(seconds)
                .map(move |some| some.iter().sum::<f64>() / seconds as f64)
        };
        (means(60).fold(f64::MAX, f64::min), means(20).fold(0.0, f64::max))
    }
}

#[test]
fn an_agent_settles_at_70_to_100_percent_of_the_budget() {
    let (max, air) = (Mac(7.5, 80.0, 120.0, 45.0), Mac(3.5, 17.0, 24.0, 8.0));
    for mac in [PRO, Mac(5.0, 45.0, 65.0, 25.0), max, Mac(7.5, 80.0, 120.0, 60.0), air] {
        for prompt in [13_000, 100_000] {
            let laptop = Laptop::new(mac, true, false).run(prompt);
            let ((least, most), share) = (laptop.settled(), laptop.least_share);
            println!(
                "{mac:?}, {prompt} tokens: {least:.2} to {most:.2} of the budget, {share:.3} of the time"
            );
            assert!(least >= 0.7 && most <= 1.0 && (0.2..1.0).contains(&share), "{mac:?}, {prompt}");
        }
    }
    assert!(Laptop::new(PRO, false, false).run(13_000).settled().0 > 1.0, "without pacing");
}

#[test]
fn an_agent_keeps_a_fifth_of_the_time_at_any_power_and_all_of_it_within_the_budget() {
    // A display alone exceeds the first budget.
    for (mac, shares) in [(Mac(12.0, 45.0, 65.0, 8.0), 0.2..0.21), (Mac(5.0, 20.0, 33.0, 35.0), 0.999..1.001)]
    {
        let share = Laptop::new(mac, true, false).run(100_000).least_share;
        assert!(shares.contains(&share), "{mac:?}: {share}");
    }
}

#[test]
fn an_editor_is_as_fast_beside_a_paced_agent() {
    let [unpaced, paced] = [false, true].map(|is_paced| Laptop::new(PRO, is_paced, true).run(100_000));
    let (bound, longest) = (unpaced.longest_completion + SLICE, paced.longest_completion);
    println!("{longest:?} of at most {bound:?}; {:.2?} of the budget", paced.settled());
    assert!(!longest.is_zero() && longest <= bound && paced.settled().1 <= 1.0);
}
