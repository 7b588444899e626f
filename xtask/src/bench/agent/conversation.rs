//! Replays an agent's requests, and counts the tokens that a server prefills.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, anyhow, ensure};
use serde_json::{Value, json};

use super::client::{Endpoint, Usage};
use super::scale::{Kind, Request, SCALE, ScaleModel, ScaleModels};
use super::servers::{self, Pomona};
use crate::bench::gauges::Memory;
use crate::bench::results::{Bound, Group};

const MAX_PREFILLED_OVER_DIFFERING: f64 = 1.1;
const MIN_BUDGET_SHARE: f64 = 0.85;
const MIN_SYSTEM_PROMPT_SHARE: f64 = 0.99;
/// Tokens of the usable context that the longest prompt leaves to its answer.
const ANSWER_ROOM: u64 = 64;
/// Tokens by which a server's rendering of a prompt may differ from the benchmark's.
const RENDERING_TOLERANCE: u64 = 16;
/// Outdated tokens from which Pomona prewarms. The replay then pauses for the time of reading the answer.
const PREWARMED_FROM: u64 = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Size {
    Full,
    Short,
}

impl Size {
    /// Tokens of the system prompt and of the longest prompt.
    fn tokens(self) -> (u64, u64) {
        match self {
            Size::Full => (13_000, 100_000),
            Size::Short => (2_000, 8_000),
        }
    }
}

pub(super) struct Run<'a> {
    model: &'a ScaleModel,
    size: Size,
    context: u64,
    requests: Vec<Request>,
    usages: Vec<Usage>,
    prewarmed: u64,
    memory: Memory,
    /// A peer that fails leaves Pomona's own figures.
    peer: Option<anyhow::Result<Vec<Usage>>>,
}

/// Runs a conversation on Pomona and, given the packages with mlx-lm, on its server at the same time.
pub(super) fn run<'a>(
    programs: &Path,
    models: &ScaleModels,
    model: &'a ScaleModel,
    size: Size,
    device: &str,
    peer: Option<&Path>,
) -> anyhow::Result<Run<'a>> {
    let pomona = Pomona::start(programs, models, &[model.name], model.budget_mib, device)?;
    let context = pomona.usable_context(model.name)?;
    let (system, longest) = size.tokens();
    let requests = models.requests(model.name, system, longest.min(context.saturating_sub(ANSWER_ROOM)))?;
    let replay_on = |side: &str, endpoint: &Endpoint, pause: Pause<'_>| {
        let label = format!("{} on {side}", model.name);
        replay(endpoint, &requests, &label, size, pause).context(label)
    };
    let on_peer = |packages: &Path| {
        let (_process, endpoint) = servers::peer(packages, models, model.name)?;
        replay_on("mlx_lm.server", &endpoint, &|_| Ok(()))
    };
    let (usages, peer) = std::thread::scope(|scope| {
        let peer = peer.map(|packages| scope.spawn(move || on_peer(packages)));
        let usages = replay_on("pomona", &pomona.endpoint(model.name), &|nth| pomona.await_prewarmings(nth));
        let joined = peer.map(|peer| peer.join().unwrap_or_else(|_| Err(anyhow!("a client panicked"))));
        (usages, joined)
    });
    let prewarmed = pomona.prewarmings()?.iter().sum();
    Ok(Run { model, size, context, requests, usages: usages?, prewarmed, memory: pomona.memory()?, peer })
}

/// Waits for the end of the pause with this number, from 1.
type Pause<'a> = &'a dyn Fn(usize) -> anyhow::Result<()>;

fn replay(
    endpoint: &Endpoint,
    requests: &[Request],
    label: &str,
    size: Size,
    pause: Pause<'_>,
) -> anyhow::Result<Vec<Usage>> {
    let began = Instant::now();
    let (mut usages, mut pauses) = (Vec::new(), 0);
    for (nth, request) in (1..).zip(requests) {
        if request.outdated >= PREWARMED_FROM {
            pauses += 1;
            pause(pauses)?;
        }
        let answer = endpoint.open(&request.body).and_then(|stream| stream.finish());
        let usage = answer.with_context(|| format!("request {nth}, of {} tokens", request.tokens))?;
        ensure!(
            usage.prompt.abs_diff(request.tokens) <= RENDERING_TOLERANCE,
            "request {nth} has {} tokens, but the server counts {}",
            request.tokens,
            usage.prompt
        );
        if size == Size::Full || usage.prefilled() > request.differing + RENDERING_TOLERANCE {
            println!(
                "{label}, {nth}/{} after {:.0} s: {:?} of {} tokens, {} differ, {} prefilled",
                requests.len(),
                began.elapsed().as_secs_f64(),
                request.kind,
                usage.prompt,
                request.differing,
                usage.prefilled()
            );
        }
        usages.push(usage);
    }
    Ok(usages)
}

fn prefilled(usages: &[Usage]) -> u64 {
    usages.iter().map(|usage| usage.prefilled()).sum()
}

impl Run<'_> {
    pub(super) fn report(&self, group: &mut Group<'_>) {
        let turns = || self.of_kind(Kind::Turn).map(|(_, usage)| usage);
        group.set("KV budget, real GiB", (self.memory.budget * SCALE) as f64 / f64::from(1 << 30));
        group.set("usable context", self.context);
        group.set("longest prompt", turns().map(|usage| usage.prompt).max());
        self.report_prefills(group);

        let of_system_prompt = |(request, usage): (&Request, &Usage)| {
            (usage.cached as f64 / (request.tokens - request.differing) as f64).min(1.0)
        };
        let shares = self.of_kind(Kind::SecondConversation).map(of_system_prompt);
        let lowest = shares.reduce(f64::min).unwrap_or(f64::NAN);
        let row = "share of the system prompt cached for a second conversation";
        group.require(row, lowest, Bound::AtLeast(MIN_SYSTEM_PROMPT_SHARE));

        // A later turn found these tokens in the cache, so the conversation both used and kept them.
        let kept = turns().map(|usage| usage.cached).max().unwrap_or(0);
        let share = self.model.kv_bytes(kept) as f64 / self.memory.budget as f64;
        let row = "share of the budget used and kept";
        if self.model.kv_bytes(self.model.trained_context) <= self.memory.budget {
            group.set(row, "the budget holds more than the trained context");
        } else if self.size == Size::Full {
            group.require(row, share, Bound::AtLeast(MIN_BUDGET_SHARE));
        }
        self.memory.report(group);
        group.keep_raw(self.raw());
    }

    fn report_prefills(&self, group: &mut Group<'_>) {
        let differing: u64 = self.requests.iter().map(|request| request.differing).sum();
        let ours = prefilled(&self.usages);
        group.set("tokens that differ", differing);
        group.set("tokens prefilled", ours);
        group.set("tokens prewarmed", self.prewarmed);
        let bound = Bound::AtMost(MAX_PREFILLED_OVER_DIFFERING);
        group.require("prefilled over differing", ours as f64 / differing as f64, bound);
        match &self.peer {
            None => {}
            Some(Err(error)) => group.fail(error),
            Some(Ok(usages)) => {
                let theirs = prefilled(usages);
                group.set("tokens prefilled by mlx_lm.server", theirs);
                group.require(
                    "prefilled over mlx_lm.server's",
                    ours as f64 / theirs as f64,
                    Bound::AtMost(1.0),
                );
            }
        }
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&Request, &Usage)> {
        let all = self.requests.iter().zip(&self.usages);
        all.filter(move |(request, _)| request.kind == kind)
    }

    fn raw(&self) -> Value {
        let each = |usages: &[Usage]| usages.iter().map(|usage| usage.prefilled()).collect::<Value>();
        let peer = self.peer.as_ref().and_then(|peer| peer.as_ref().ok());
        json!({
            "tokens": self.requests.iter().map(|request| request.tokens).collect::<Value>(),
            "differing": self.requests.iter().map(|request| request.differing).collect::<Value>(),
            "prefilled": { "pomona": each(&self.usages), "mlx_lm": peer.map(|usages| each(usages)) },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::scale::ATTENTION;
    use super::*;
    use crate::bench::results::Results;

    /// Two turns of `longest` tokens and a second conversation, with these tokens cached.
    fn missed(longest: u64, cached: [u64; 3], peer_cached: [u64; 3], peak: u64) -> Vec<String> {
        let requests = [
            (Kind::Turn, longest - 100, longest - 100),
            (Kind::Turn, longest, 100),
            (Kind::SecondConversation, 13_050, 50),
        ];
        let usages = |cached: [u64; 3]| -> Vec<Usage> {
            let usage = |((_, prompt, _), cached)| Usage { prompt, cached };
            requests.into_iter().zip(cached).map(usage).collect()
        };
        let request =
            |(kind, tokens, differing)| Request { kind, tokens, differing, outdated: 0, body: Value::Null };
        let run = Run {
            model: &ATTENTION,
            size: Size::Full,
            context: longest,
            requests: requests.map(request).to_vec(),
            usages: usages(cached),
            prewarmed: 0,
            memory: Memory { weights: 1 << 20, budget: 23 << 20, scratch: 8 << 20, peak },
            peer: Some(Ok(usages(peer_cached))),
        };
        let mut results = Results::default();
        run.report(&mut results.group("model"));
        results.missed
    }

    #[test]
    fn each_requirement_can_fail_independently() {
        let (best, none, peak) = ([0, 59_900, 13_000], [0; 3], 32 << 20);
        assert_eq!(missed(60_000, best, best, peak), [""; 0]);
        for (missed, row) in [
            (missed(62_000, [0, 55_000, 13_000], none, peak), "over differing"),
            (missed(60_000, [0, 59_899, 13_000], best, peak), "over mlx_lm.server's"),
            (missed(60_000, [0, 59_900, 12_800], none, peak), "second conversation"),
            (missed(50_000, [0, 49_900, 13_000], none, peak), "used and kept"),
            (missed(60_000, best, best, peak + 1), "peak"),
        ] {
            assert!(missed.len() == 1 && missed[0].contains(row), "{row}: {missed:?}");
        }
    }
}
