//! A cold prompt on two rack nodes with a core each against one, and an editor at either stage. All settings are the defaults.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use pomona_common::quantile::quantile;
use pomona_rig::{Streamed, http};
use serde_json::{Value, json};

use super::rack::Rack;
use super::results::{Bound, Results};
use super::work_folder;
use crate::model;

const PROMPT_TOKENS: usize = 4000;
const ANSWER_TOKENS: u32 = 16;
/// A prompt from which an engine learns its speed.
const WARM_UP_TOKENS: usize = 2000;
const EDITOR_TOKENS: usize = 100;
/// Requests of the editor at each node, in each phase.
const EDITS: usize = 4;
const MIN_SPEEDUP: f64 = 1.6;
const MAX_EDITOR_SLOWDOWN: f64 = 3.0;
/// Time for reports to show idle nodes, and for a standby copy to end.
const SETTLE: Duration = Duration::from_secs(5);
/// Each is one token.
const WORDS: [&str; 7] = [" apple", " tree", " grows", " near", " the", " old", " river"];

/// Numbers the prompts, so that none is cached.
#[derive(Default)]
struct Prompts(AtomicUsize);

/// Seconds to the first token.
struct Round {
    one: f64,
    two: f64,
    idle_edits: Vec<f64>,
    edits_at_stages: Vec<f64>,
}

pub(super) fn stages(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let (work, weights, prompts) = (work_folder("stages")?, model::gguf()?, Prompts::default());
    let one = Rack::start(programs, &work, model::NAME, &weights, 1)?;
    let two = Rack::start(programs, &work, model::NAME, &weights, 2)?;
    for node in one.nodes.iter().chain(&two.nodes) {
        ask(node, &prompts.fresh(WARM_UP_TOKENS), ANSWER_TOKENS)?;
    }
    let mut results = Results::default();
    let mut group = results.group("smollm2");
    let mut measured = Vec::new();
    for nth in 1..=rounds {
        println!("round {nth}/{rounds}");
        match round(&one, &two, &prompts) {
            Ok(round) => measured.push(round),
            Err(error) => group.fail(&error),
        }
    }
    let each = |figure: fn(&Round) -> f64| -> Vec<f64> { measured.iter().map(figure).collect() };
    let cells = |figure: fn(&Round) -> f64| -> Vec<anyhow::Result<f64>> {
        each(figure).into_iter().map(Ok).collect()
    };
    group.median("one node, s", cells(|round| round.one), None);
    group.median("two nodes, s", cells(|round| round.two), None);
    let (alone, together) = (each(|round| round.one), each(|round| round.two));
    group.ratio("speed-up", &alone, &together, Bound::AtLeast(MIN_SPEEDUP));
    group.median("idle editor, s", cells(|round| quantile(&round.idle_edits, 0.5)), None);
    group.median(
        "slowest editor over idle",
        cells(|round| quantile(&round.edits_at_stages, 1.0) / quantile(&round.idle_edits, 0.5)),
        Some(Bound::AtMost(MAX_EDITOR_SLOWDOWN)),
    );
    let raw = |round: &Round| json!({ "idle_s": round.idle_edits, "at_stages_s": round.edits_at_stages });
    group.keep_raw(measured.iter().map(raw).collect());
    Ok((results.figures, results.raw))
}

fn round(one: &Rack, two: &Rack, prompts: &Prompts) -> anyhow::Result<Round> {
    let prompt = prompts.fresh(PROMPT_TOKENS);
    let alone = ask(&one.base, &prompt, ANSWER_TOKENS)?;
    let together = ask_shared(two, &prompt)?;
    let [of_one, of_two] = [&alone, &together].map(|answer| (&answer.text, &answer.usage["total_tokens"]));
    ensure!(of_one == of_two, "two nodes answered {of_two:?}, and one {of_one:?}");
    std::thread::sleep(SETTLE);
    let idle_edits = edit(two, prompts)?;
    // Editors slow the stages, so they get a prompt of their own.
    let (prompt, before) = (prompts.fresh(PROMPT_TOKENS), shared_prefills(two)?);
    let edits_at_stages = std::thread::scope(|scope| {
        let agent = scope.spawn(|| ask_shared(two, &prompt));
        while shared_prefills(two)? == before && !agent.is_finished() {
            std::thread::sleep(Duration::from_millis(100));
        }
        // The second stage begins after the first chunk.
        std::thread::sleep(SETTLE);
        let edits = edit(two, prompts);
        let was_running = !agent.is_finished();
        agent.join().map_err(|_| anyhow!("a client panicked"))??;
        ensure!(was_running, "the prefill ended before the editor's last request");
        edits
    })?;
    Ok(Round { one: first_token(&alone)?, two: first_token(&together)?, idle_edits, edits_at_stages })
}

fn ask_shared(rack: &Rack, prompt: &str) -> anyhow::Result<Streamed> {
    std::thread::sleep(SETTLE);
    let before = shared_prefills(rack)?;
    let answer = ask(&rack.base, prompt, ANSWER_TOKENS)?;
    ensure!(shared_prefills(rack)? > before, "the coordinator did not share the prefill");
    Ok(answer)
}

/// Short requests at the nodes' own endpoints in turn.
fn edit(rack: &Rack, prompts: &Prompts) -> anyhow::Result<Vec<f64>> {
    let nodes = rack.nodes.iter().cycle().take(EDITS * rack.nodes.len());
    nodes.map(|node| first_token(&ask(node, &prompts.fresh(EDITOR_TOKENS), 2)?)).collect()
}

fn ask(base: &str, prompt: &str, max_tokens: u32) -> anyhow::Result<Streamed> {
    let body = json!({
        "model": model::NAME, "messages": [{ "role": "system", "content": prompt }, { "role": "user", "content": "Go on." }],
        "temperature": 0, "max_tokens": max_tokens, "stream": true, "stream_options": { "include_usage": true },
    });
    let asked = Instant::now();
    let body = http::open_stream(&http::agent(), &format!("{base}/v1/chat/completions"), &body)?;
    let answer = Streamed::read(body, asked, &AtomicUsize::new(0))?;
    ensure!(answer.done && answer.error.is_none(), "the answer failed: {:?}", answer.error);
    Ok(answer)
}

fn first_token(answer: &Streamed) -> anyhow::Result<f64> {
    Ok(answer.first.context("the answer has no text")?.as_secs_f64())
}

fn shared_prefills(rack: &Rack) -> anyhow::Result<u64> {
    let metrics = rack.metrics()?;
    let count = metrics.lines().find_map(|line| line.strip_prefix("pomona_shared_prefills_total "));
    Ok(count.context("no count of shared prefills")?.parse()?)
}

impl Prompts {
    /// About so many tokens, with those of the chat template.
    fn fresh(&self, tokens: usize) -> String {
        let nth = self.0.fetch_add(1, Ordering::Relaxed);
        let words = (0..tokens - 20).map(|index| WORDS[(index * index / 3 + nth) % WORDS.len()]);
        format!("{nth}{}", words.collect::<String>())
    }
}
