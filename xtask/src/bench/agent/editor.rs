//! An editor's short requests beside two agents whose conversations do not both fit the KV budget.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use serde_json::{Value, json};

use super::client::{Endpoint, Stream};
use super::scale::{ATTENTION, ScaleModels};
use super::servers::Pomona;
use crate::bench::quantile;
use crate::bench::results::{Bound, Group};

const MODEL: &str = "editor";
const MAX_SLOWDOWN: f64 = 3.0;
/// Each agent's prompt, as a share of the tokens that the budget holds.
const AGENT_PERCENT: u64 = 55;
const EDITOR_TOKENS: u64 = 500;
/// Requests of the editor in each phase.
const SAMPLES: usize = 8;
const PAUSE: Duration = Duration::from_millis(100);
/// Time for the second agent's request to reach the engine.
const ARRIVAL: Duration = Duration::from_secs(1);
/// In the first round the first agent answers for this long: beyond the 30 s after which a queued request is refused.
const LONG_WAIT: Duration = Duration::from_secs(35);

/// Times to the first token, in seconds.
struct Round {
    idle: Vec<f64>,
    /// The first agent decodes, and the second one waits for its memory.
    beside_waiting: Vec<f64>,
    /// The first agent has left, and the second one's prompt is prefilled.
    beside_prefill: Vec<f64>,
    second_agent: f64,
}

pub(super) fn measure(
    programs: &Path,
    models: &ScaleModels,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let pomona = Pomona::start(programs, models, &[ATTENTION.name, MODEL], ATTENTION.budget_mib, super::CPU)?;
    let clients = Clients {
        agent: pomona.endpoint(ATTENTION.name),
        editor: pomona.endpoint(MODEL),
        agent_tokens: (ATTENTION.budget_mib << 20) / ATTENTION.kv_bytes(1) * AGENT_PERCENT / 100,
        requests: AtomicU64::new(0),
    };
    clients.edit().context("the editor's first request")?;
    let round = |nth: usize| {
        println!("editor beside two agents, round {}/{rounds}", nth + 1);
        clients.round(if nth == 0 { LONG_WAIT } else { Duration::ZERO })
    };
    let rounds: Vec<anyhow::Result<Round>> = (0..rounds).map(round).collect();
    group.set("tokens of each agent's prompt", clients.agent_tokens);
    report(&rounds, group);
    pomona.memory()?.report(group);
    Ok(())
}

fn report(rounds: &[anyhow::Result<Round>], group: &mut Group<'_>) {
    let each = |figure: &dyn Fn(&Round) -> f64| -> Vec<anyhow::Result<f64>> {
        let of_round = |round: &anyhow::Result<Round>| match round {
            Ok(round) => Ok(figure(round)),
            Err(error) => Err(anyhow!("{error:#}")),
        };
        rounds.iter().map(of_round).collect()
    };
    let idle = |round: &Round| quantile(&round.idle, 0.5);
    let waiting = |round: &Round| quantile(&round.beside_waiting, 1.0) / idle(round);
    let prefill = |round: &Round| quantile(&round.beside_prefill, 1.0) / idle(round);
    let bound = Some(Bound::AtMost(MAX_SLOWDOWN));
    group.median("first token when idle, s", each(&idle), None);
    group.median("slowest over idle, while the second agent waits", each(&waiting), bound);
    group.median("slowest over idle, while it prefills", each(&prefill), bound);
    let served = || rounds.iter().flatten();
    let longest = served().map(|round| round.second_agent).reduce(f64::max);
    group.set("second agents served", served().count());
    group.set("second agent's slowest first token, s", longest);
    let raw = |round: &Round| {
        json!({
            "idle_s": round.idle, "beside_waiting_s": round.beside_waiting,
            "beside_prefill_s": round.beside_prefill, "second_agent_s": round.second_agent,
        })
    };
    group.keep_raw(served().map(raw).collect());
}

struct Clients {
    agent: Endpoint,
    editor: Endpoint,
    agent_tokens: u64,
    /// Numbers the prompts, so that none is cached.
    requests: AtomicU64,
}

impl Clients {
    /// The first agent answers until the second one has waited for `wait`, or until its `max_tokens` or context end.
    fn round(&self, wait: Duration) -> anyhow::Result<Round> {
        let idle = self.edits_while(|| true)?;
        let mut endless = self.chat(self.agent_tokens);
        endless["ignore_eos"] = true.into();
        let mut first = self.agent.open(&endless).context("first agent")?;
        first.first_token().context("first agent")?;
        let leave = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            let first = scope.spawn(move || read_until(first, leave));
            let second = scope.spawn(|| first_token(&self.agent, &self.chat(self.agent_tokens)));
            let deadline = Instant::now() + wait;
            std::thread::sleep(ARRIVAL);
            let beside_waiting = self.edits_while(|| !first.is_finished() && !second.is_finished());
            while Instant::now() < deadline && !first.is_finished() && !second.is_finished() {
                std::thread::sleep(PAUSE);
            }
            leave.store(true, Ordering::Relaxed);
            let left = join(first).context("first agent");
            let beside_prefill = self.edits_while(|| !second.is_finished());
            // An agent's failure comes first, since it also leaves the editor without samples.
            let second_agent = left.and(join(second).context("second agent"))?;
            Ok(Round {
                idle,
                beside_waiting: beside_waiting.context("while the second agent waits")?,
                beside_prefill: beside_prefill.context("while the second agent prefills")?,
                second_agent,
            })
        })
    }

    fn edits_while(&self, is_in_phase: impl Fn() -> bool) -> anyhow::Result<Vec<f64>> {
        let mut samples = Vec::new();
        while samples.len() < SAMPLES && is_in_phase() {
            samples.push(self.edit().context("editor")?);
            std::thread::sleep(PAUSE);
        }
        ensure!(!samples.is_empty(), "the phase ended before the editor's first request");
        Ok(samples)
    }

    fn edit(&self) -> anyhow::Result<f64> {
        let mut chat = self.chat(EDITOR_TOKENS);
        chat["max_tokens"] = 64.into();
        first_token(&self.editor, &chat)
    }

    fn chat(&self, tokens: u64) -> Value {
        let nth = self.requests.fetch_add(1, Ordering::Relaxed);
        let content = format!("{nth}{}", " pear".repeat(tokens as usize));
        json!({ "messages": [{ "role": "user", "content": content }] })
    }
}

/// Reads a whole answer, and returns the seconds to its first token.
fn first_token(endpoint: &Endpoint, chat: &Value) -> anyhow::Result<f64> {
    let mut stream = endpoint.open(chat)?;
    let seconds = stream.first_token()?;
    stream.finish()?;
    Ok(seconds)
}

fn read_until(mut stream: Stream, leave: &AtomicBool) -> anyhow::Result<()> {
    while !leave.load(Ordering::Relaxed) && stream.next_event()?.is_some() {}
    Ok(())
}

fn join<T>(client: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    client.join().map_err(|_| anyhow!("a client panicked"))?
}
