//! Runs the rounds: each side in turn gets the same prompts.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::SyncSender;
use std::time::Instant;

use anyhow::{Context, anyhow};
use pomona_common::machine::tuning::{Measurement, TuningRecord};

use super::client::{Answer, Server};
use super::meter::Meter;
use super::plan::{self, Plan};
use super::private_node::NodeLauncher;
use super::prompt::{self, Prompt, Task};
use super::rates::{self, Interval};
use super::results::{Figures, Outcome, Phase, Row, Side, Workload};
use super::variants::Trials;
use crate::terminal::{format, tables};

/// Longest prompt, in bytes, and answer, in tokens, of the request that compiles a side's kernels.
const WARM_UP: (usize, u32) = (1500, 32);
/// Streams are not started at a server that would prefill them for longer.
const MAX_STREAMS_PREFILL_S: f64 = 120.0;
const NOT_CACHED: &str = "its prompt gave no figure with one stream";

pub(super) enum Event {
    Row(Row),
    Variants(Option<TuningRecord>),
    Trial(Measurement),
    End(anyhow::Result<()>),
}

pub(super) struct Runner {
    pub(super) plan: Plan,
    pub(super) other: Option<Server>,
    pub(super) meter: Meter,
    pub(super) events: SyncSender<Event>,
}

/// One side's part of a round.
struct Turn<'a> {
    runner: &'a Runner,
    server: &'a Server,
    round: u32,
    side: Side,
}

impl Runner {
    /// Ends with [`Event::End`], also after a panic.
    pub(super) fn run(self, mut launcher: NodeLauncher, trials: Option<Trials>) {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            self.rounds(&mut launcher)?;
            self.variants(&launcher, trials)
        }));
        let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("the benchmark crashed")));
        self.send(Event::End(outcome));
    }

    fn rounds(&self, launcher: &mut NodeLauncher) -> anyhow::Result<()> {
        let (began, mut lengths) = (Instant::now(), BTreeMap::new());
        self.round(1, launcher, &mut lengths)?;
        let took = began.elapsed();
        let rounds = self.plan.rounds(took);
        if rounds > 1 {
            let left = format::span(took.as_secs() * u64::from(rounds - 1));
            tables::inform(&format!("{rounds} rounds in all: about {left} more"));
        }
        (2..=rounds).try_for_each(|round| self.round(round, launcher, &mut lengths))
    }

    fn variants(&self, launcher: &NodeLauncher, trials: Option<Trials>) -> anyhow::Result<()> {
        // Only a model with variants has a record.
        let (Some(trials), Some(record)) = (trials, launcher.variants()) else {
            return Ok(());
        };
        let outcome = trials.run(&record, launcher.switched_off(), |trial| self.send(Event::Trial(trial)));
        outcome.context("the variants were not all measured")
    }

    /// `lengths` has the bytes of each context's prompt, which the first node finds with its tokenizer.
    fn round(
        &self,
        round: u32,
        launcher: &mut NodeLauncher,
        lengths: &mut BTreeMap<u32, usize>,
    ) -> anyhow::Result<()> {
        // Random, because the other server's cache outlives a run.
        let session = u64::from(getrandom::u32()?);
        for side in plan::order(round, self.other.is_some()) {
            let turn = |server: &Server, lengths: &BTreeMap<u32, usize>| {
                Turn { runner: self, server, round, side }.run(session, lengths);
            };
            if let Some(other) = self.other.as_ref().filter(|_| side == Side::Other) {
                turn(other, lengths);
                continue;
            }
            tables::inform(&format!("round {round}, {side}: loading the model"));
            let node = launcher.start(side == Side::Drafts)?;
            if lengths.is_empty() {
                for context in &self.plan.contexts {
                    let bytes = prompt::fit(*context, |prompt| node.server.count_tokens(prompt));
                    lengths.insert(*context, bytes.context("cannot count the tokens of a prompt")?);
                }
            }
            turn(&node.server, lengths);
            self.send(Event::Variants(node.launcher.variants()));
        }
        Ok(())
    }

    fn send(&self, event: Event) {
        // Fails only after Ctrl-C, when the process is about to end.
        drop(self.events.send(event));
    }
}

impl Turn<'_> {
    fn run(&self, session: u64, lengths: &BTreeMap<u32, usize>) {
        let plan = &self.runner.plan;
        if let Some((context, bytes)) = lengths.first_key_value() {
            let prompt = Prompt::new(session, WARM_UP.0.min(*bytes));
            // A server that fails here fails again in the first row, which reports it.
            drop(self.ask(&prompt, Task::Review(0), WARM_UP.1.min(plan.tokens), *context));
        }
        for ((context, bytes), nth) in lengths.iter().zip(1_u64..) {
            let prompt = Prompt::new(session + nth, *bytes);
            let workload = |phase, streams| Workload { context: *context, phase, streams };
            let [prefill, decode] = self.one_stream(&prompt, *context);
            let is_cached = matches!(prefill, Outcome::Measured(_));
            let rates = match (&prefill, &decode) {
                (Outcome::Measured(prefill), Outcome::Measured(decode)) => {
                    Some((prefill.tok_s, decode.tok_s))
                }
                _ => None,
            };
            self.record(workload(Phase::Prefill, 1), prefill);
            self.record(workload(Phase::Decode, 1), decode);
            if let Some(rates) = rates.filter(|_| (self.round, self.side, nth) == (1, Side::NoDrafts, 1)) {
                let sides = plan::order(1, self.runner.other.is_some()).len() as f64;
                let round = format::span((sides * plan.turn_s(rates.0, rates.1)) as u64);
                tables::inform(&format!(
                    "a round takes about {round}; Ctrl-C ends it with the figures so far"
                ));
            }
            if plan.streams > 1 {
                let outcome = match plan.obstacle(*context, plan.streams) {
                    Some(why) => unavailable(why),
                    None if !is_cached => unavailable(NOT_CACHED),
                    None => self.streams(&prompt, *context).unwrap_or_else(|error| failed(&error)),
                };
                self.record(workload(Phase::Decode, plan.streams), outcome);
            }
            self.record(workload(Phase::Rewrite, 1), self.rewrite(&prompt, *context, is_cached));
        }
    }

    /// Prefill and decode of one request.
    fn one_stream(&self, prompt: &Prompt, context: u32) -> [Outcome; 2] {
        let plan = &self.runner.plan;
        let answer = match plan.obstacle(context, 1) {
            Some(why) => Err(unavailable(why)),
            None => self.ask(prompt, Task::Review(0), plan.tokens, context).map_err(|error| failed(&error)),
        };
        let answers = match answer {
            Ok(answer) => [answer],
            Err(outcome) => return [outcome.clone(), outcome],
        };
        let mut decode = self.outcome(rates::decode(&answers), &answers);
        // Only here is a token one step of a model whose bytes are known.
        if let (Outcome::Measured(figures), Side::NoDrafts) = (&mut decode, self.side) {
            let mean_context = figures.prompt_tokens + figures.answer_tokens / 2;
            figures.bandwidth_share = plan.bandwidth_share(mean_context, figures.tok_s);
        }
        [self.outcome(rates::prefill(&answers[0]), &answers), decode]
    }

    /// An answer that copies a file, behind a prompt that the server has seen.
    fn rewrite(&self, prompt: &Prompt, context: u32, is_cached: bool) -> Outcome {
        let plan = &self.runner.plan;
        let context = plan.rewrite_context(context);
        if let Some(why) = plan.obstacle(context, 1).or((!is_cached).then_some(NOT_CACHED)) {
            return unavailable(why);
        }
        match self.ask(prompt, Task::Rewrite, plan.rewrite_tokens(), context) {
            Ok(answer) => {
                let answers = [answer];
                self.outcome(rates::decode(&answers), &answers)
            }
            Err(error) => failed(&error),
        }
    }

    /// Concurrent answers behind a prompt that the server has seen.
    fn streams(&self, prompt: &Prompt, context: u32) -> anyhow::Result<Outcome> {
        let (streams, tokens) = (self.runner.plan.streams, self.runner.plan.tokens);
        let probe = self.ask(prompt, Task::Review(streams + 1), 1, context)?;
        let wait_s = probe.arrivals_s.first().map_or(0.0, |first_s| first_s - probe.sent_s);
        if wait_s * f64::from(streams) > MAX_STREAMS_PREFILL_S {
            return Ok(unavailable("the server would prefill each stream for too long"));
        }
        let (server, clock) =
            (self.server, (self.runner.meter.epoch, self.runner.plan.timeout(context, streams)));
        let answers: anyhow::Result<Vec<Answer>> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for stream in 1..=streams {
                threads.push(scope.spawn(move || server.ask(prompt, Task::Review(stream), tokens, clock)));
            }
            let joined = threads.into_iter().map(|thread| thread.join());
            joined.map(|answer| answer.unwrap_or_else(|_| Err(anyhow!("a client crashed")))).collect()
        });
        let answers = answers?;
        Ok(self.outcome(rates::decode(&answers), &answers))
    }

    fn ask(&self, prompt: &Prompt, task: Task, tokens: u32, context: u32) -> anyhow::Result<Answer> {
        let clock = (self.runner.meter.epoch, self.runner.plan.timeout(context, 1));
        self.server.ask(prompt, task, tokens, clock)
    }

    fn outcome(&self, interval: Result<Interval, &str>, answers: &[Answer]) -> Outcome {
        let interval = match interval {
            Ok(interval) => interval,
            Err(why) => return unavailable(why),
        };
        let joules = self.runner.meter.joules(interval).filter(|_| self.server.is_on_this_machine);
        Outcome::Measured(Figures {
            tok_s: interval.tok_s(),
            seconds: interval.seconds(),
            joules_per_token: joules.map(|joules| joules / interval.tokens),
            bandwidth_share: None,
            prompt_tokens: answers.iter().map(|answer| answer.prompt_tokens).sum(),
            answer_tokens: answers.iter().map(|answer| answer.tokens).sum(),
            cached_tokens: answers.iter().map(|answer| answer.cached_tokens).sum(),
            drafted_tokens: answers.iter().map(|answer| answer.drafted_tokens).sum(),
            accepted_tokens: answers.iter().map(|answer| answer.accepted_tokens).sum(),
        })
    }

    fn record(&self, workload: Workload, outcome: Outcome) {
        let row = Row { round: self.round, side: self.side, workload, outcome };
        tables::inform(&row.to_string());
        self.runner.send(Event::Row(row));
    }
}

fn unavailable(reason: &str) -> Outcome {
    Outcome::Unavailable { reason: reason.to_owned() }
}

/// The causes may name paths, so only the terminal gets them.
fn failed(error: &anyhow::Error) -> Outcome {
    tables::inform(&format!("warning: {error:#}"));
    Outcome::Failed { reason: error.to_string() }
}
