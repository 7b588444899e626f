//! The disk cache: a conversation's next turn after a restart or a model swap, the space that it takes, and the cost of writing.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::scale::{Kind, MODELS, Request, ScaleModel, ScaleModels};
use crate::bench::results::{Bound, Group, Results};
use crate::bench::single::{MODEL, Single};
use crate::bench::{DISK_CACHE_OFF, SPECULATION_OFF, work_folder};
use crate::{load, model};

const MIN_CACHED_SHARE: f64 = 0.95;
const MAX_TTFT_OVER_COLD: f64 = 0.1;
const MAX_DISK_OVER_KV: f64 = 1.5;
const MIN_DECODE_WHILE_WRITING: f64 = 0.95;
/// Tokens of the system prompt and of the last prompt, in the conversation that is interrupted.
const RESTARTED: (u64, u64) = (2_000, 8_000);
/// The same for the conversation whose space is measured.
const STORED: (u64, u64) = (13_000, 32_000);
/// More than a scale model's whole answer.
const ANSWER_TOKENS: u32 = 64;
/// The scale model that takes the measured one's place in a swap.
const OTHER_MODEL: &str = "editor";
const WRITTEN_TOKENS: usize = 2_000;
const DECODED_TOKENS: u32 = 128;
/// A cache whose size stays the same for this long has no writes in progress.
const SETTLED: Duration = Duration::from_secs(1);
const SETTLING_LOOKS: usize = 60;
const MIB: f64 = (1 << 20) as f64;

/// One whole answer.
struct Turn {
    seconds: f64,
    prompt_tokens: u64,
    disk_tokens: u64,
    answer_tokens: u64,
}

pub(in crate::bench) fn cache(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let models = ScaleModels::write(work_folder("cache")?)?;
    let mut results = Results::default();
    for model in &MODELS {
        let mut group = results.group(model.name);
        if let Err(error) = of_scale_model(programs, &models, model, rounds, &mut group) {
            group.fail(&error);
        }
    }
    let mut group = results.group("decode");
    if let Err(error) = decode_while_writing(programs, &models.work, rounds, &mut group) {
        group.fail(&error);
    }
    Ok((results.figures, results.raw))
}

fn of_scale_model(
    programs: &Path,
    models: &ScaleModels,
    model: &ScaleModel,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let turns = |(system, longest): (u64, u64)| -> anyhow::Result<Vec<Request>> {
        let mut requests = models.requests(model.name, system, longest)?;
        requests.retain(|request| request.kind == Kind::Turn);
        Ok(requests)
    };
    let state = models.work.join(model.name);
    let mut pomona = Single::stopped(programs, state, &models.folder(model.name), &[])?;
    pomona.import(OTHER_MODEL, &models.folder(OTHER_MODEL))?;
    pomona.restart()?;
    pomona.set_loaded(OTHER_MODEL, false)?;

    let mut longest = 0;
    for request in turns(STORED)? {
        longest = longest.max(ask(&pomona, request.body, ANSWER_TOKENS)?.prompt_tokens);
    }
    settled_bytes(&pomona)?;
    // The size includes what an engine writes when it stops.
    restart(&mut pomona)?;
    let (disk, kv) = (settled_bytes(&pomona)? as f64, model.kv_bytes(longest) as f64);
    group.set("longest prompt", longest);
    group.set("KV, MiB", kv / MIB);
    group.set("disk, MiB", disk / MIB);
    group.require("disk over KV", disk / kv, Bound::AtMost(MAX_DISK_OVER_KV));

    after_interruptions(&mut pomona, &turns(RESTARTED)?, rounds, group)
}

/// Sends three turns of a conversation: a cold one, one after a restart, and one after a model swap.
fn after_interruptions(
    pomona: &mut Single,
    turns: &[Request],
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let [.., first, second] = turns else {
        bail!("the conversation has fewer than two turns");
    };
    let (mut cold, mut restarted, mut swapped) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        let (first, second) = (in_round(first, round), in_round(second, round));
        cold.push(ask(pomona, first.clone(), 1)?.seconds);
        ask(pomona, first, ANSWER_TOKENS)?;
        settled_bytes(pomona)?;
        restart(pomona)?;
        restarted.push(ask(pomona, second.clone(), 1)?);
        ask(pomona, second.clone(), ANSWER_TOKENS)?;
        swap(pomona)?;
        swapped.push(ask(pomona, with_another_call(second)?, 1)?);
    }
    group.median("cold TTFT, s", cold.iter().copied().map(Ok).collect(), None);
    report_restored("restart", &restarted, &cold, group);
    report_restored("swap", &swapped, &cold, group);
    Ok(())
}

fn report_restored(event: &str, turns: &[Turn], cold: &[f64], group: &mut Group<'_>) {
    let shares = turns
        .iter()
        .map(|turn| turn.disk_tokens as f64 / turn.prompt_tokens as f64);
    let least = shares.reduce(f64::min).unwrap_or(f64::NAN);
    let seconds: Vec<f64> = turns.iter().map(|turn| turn.seconds).collect();
    let row = |name: &str| format!("{event}: {name}");
    group.set(&row("prompt"), turns.first().map(|turn| turn.prompt_tokens));
    group.require(&row("share from disk"), least, Bound::AtLeast(MIN_CACHED_SHARE));
    group.median(&row("TTFT, s"), seconds.iter().copied().map(Ok).collect(), None);
    group.ratio(
        &row("over cold"),
        &seconds,
        cold,
        Bound::AtMost(MAX_TTFT_OVER_COLD),
    );
}

/// Makes a further turn by repeating the last tool call and its result.
fn with_another_call(mut body: Value) -> anyhow::Result<Value> {
    let messages = body["messages"]
        .as_array_mut()
        .context("a chat without messages")?;
    messages.extend_from_within(messages.len().saturating_sub(2)..);
    Ok(body)
}

/// Gives each round a system prompt of its own, so that earlier rounds are of no use.
fn in_round(request: &Request, round: usize) -> Value {
    let mut body = request.body.clone();
    let system = &mut body["messages"][0]["content"];
    *system = format!("{round} {}", system.as_str().unwrap_or_default()).into();
    body
}

/// Restarts, and loads model and tokeniser with a short request, since a cold turn does not pay for them either.
fn restart(pomona: &mut Single) -> anyhow::Result<()> {
    pomona.restart()?;
    ask(pomona, chat("pear"), 1).context("the first request after a restart")?;
    Ok(())
}

/// Replaces the model by another one and back, without waiting for writes. A short request follows, as after a restart.
fn swap(pomona: &Single) -> anyhow::Result<()> {
    for (leaving, coming) in [(MODEL, OTHER_MODEL), (OTHER_MODEL, MODEL)] {
        pomona.set_loaded(leaving, false)?;
        pomona.set_loaded(coming, true)?;
    }
    ask(pomona, chat("pear"), 1).context("the first request after a swap")?;
    Ok(())
}

/// An answer of a real model that starts when a long prompt has ended, with the disk cache and without it.
fn decode_while_writing(
    programs: &Path,
    work: &Path,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let gguf = model::gguf()?;
    let with = Single::start(programs, work.join("on"), &gguf, &[SPECULATION_OFF])?;
    let without = Single::start(
        programs,
        work.join("off"),
        &gguf,
        &[SPECULATION_OFF, DISK_CACHE_OFF],
    )?;
    let decode = |pomona: &Single, round: usize| -> anyhow::Result<f64> {
        ask(
            pomona,
            chat(&format!("{round}. {}", load::text(WRITTEN_TOKENS))),
            1,
        )?;
        let mut body = chat(&format!("Write story number {round}."));
        body["ignore_eos"] = true.into();
        let turn = ask(pomona, body, DECODED_TOKENS)?;
        Ok(turn.answer_tokens as f64 / turn.seconds)
    };
    let (mut on, mut off, mut written) = (Vec::new(), Vec::new(), Vec::new());
    let mut stored = with.cache_bytes()?;
    for round in 0..rounds {
        off.push(decode(&without, round)?);
        on.push(decode(&with, round)?);
        written.push(Ok(with.cache_bytes()?.saturating_sub(stored) as f64 / MIB));
        stored = settled_bytes(&with)?;
    }
    group.median("written, MiB", written, Some(Bound::AtLeast(1.0)));
    group.median("on, tok/s", on.iter().copied().map(Ok).collect(), None);
    group.median("off, tok/s", off.iter().copied().map(Ok).collect(), None);
    group.ratio("on over off", &on, &off, Bound::AtLeast(MIN_DECODE_WHILE_WRITING));
    Ok(())
}

fn chat(prompt: &str) -> Value {
    json!({ "messages": [{ "role": "user", "content": prompt }] })
}

fn ask(pomona: &Single, mut body: Value, max_tokens: u32) -> anyhow::Result<Turn> {
    body["model"] = MODEL.into();
    body["max_tokens"] = max_tokens.into();
    body["temperature"] = 0.into();
    let (agent, url) = (load::agent(), format!("{}/chat/completions", pomona.base()));
    let began = Instant::now();
    let answer = load::post(&agent, &url, &body)?;
    let count = |pointer: &str| {
        let count = answer.pointer(pointer).and_then(Value::as_u64);
        count.with_context(|| format!("the answer has no {pointer}"))
    };
    Ok(Turn {
        seconds: began.elapsed().as_secs_f64(),
        prompt_tokens: count("/usage/prompt_tokens")?,
        disk_tokens: count("/pomona/0/disk_tokens")?,
        answer_tokens: count("/usage/completion_tokens")?,
    })
}

/// Waits for the writes in progress, and returns the size of the cache.
fn settled_bytes(pomona: &Single) -> anyhow::Result<u64> {
    let mut before = pomona.cache_bytes()?;
    for _ in 0..SETTLING_LOOKS {
        std::thread::sleep(SETTLED);
        let bytes = pomona.cache_bytes()?;
        if bytes > 0 && bytes == before {
            return Ok(bytes);
        }
        before = bytes;
    }
    bail!("the disk cache stays empty or keeps changing, at {before} bytes; see `pomona cache`")
}
