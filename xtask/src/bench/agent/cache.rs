//! The disk cache: a conversation's next turn after a restart or a model swap, the space that it takes, and the cost of writing.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_rig::http;
use serde_json::{Value, json};

use super::scale::{Kind, MODELS, ScaleModel, ScaleModels};
use crate::bench::results::{Bound, Group, Results};
use crate::bench::single::{MODEL, Single};
use crate::bench::{DISK_CACHE_OFF, SPECULATION_OFF, work_folder};
use crate::{load, model};

const MIN_CACHED_SHARE: f64 = 0.95;
const MAX_TTFT_OVER_COLD: f64 = 0.1;
const MAX_DISK_OVER_KV: f64 = 1.5;
const MIN_DECODE_WHILE_WRITING: f64 = 0.95;
/// Tokens of the system prompt and of the last prompt, in the conversation that is interrupted.
const INTERRUPTED: (u64, u64) = (2_000, 8_000);
/// The same for the conversation whose space is measured.
const STORED: (u64, u64) = (13_000, 32_000);
/// More than a scale model's whole answer.
const ANSWER_TOKENS: u32 = 64;
/// The scale model that takes the measured one's place in a swap.
const OTHER_MODEL: &str = "editor";
/// With the later turns, nearly the real model's context of 8,192 tokens.
const COLD_TOKENS: usize = 7_800;
const WRITTEN_TOKENS: usize = 2_000;
const DECODED_TOKENS: u32 = 128;
/// Two answers in a row differ by more than the 5 % in question, so this ratio needs more samples than the others.
const PAIRS_PER_ROUND: usize = 3;
/// A cache whose size stays the same for this long has no writes in progress.
const SETTLED: Duration = Duration::from_secs(1);
const SETTLING_LOOKS: usize = 60;
const MIB: f64 = (1 << 20) as f64;

/// An event that empties the cache in memory.
type Interruption = fn(&mut Single) -> anyhow::Result<()>;
const INTERRUPTIONS: [(&str, Interruption); 2] = [("restart", restart), ("swap", |pomona| swap(pomona))];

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
        if let Err(error) = of_scale_model(programs, &models, model, &mut group) {
            group.fail(&error);
        }
    }
    let mut group = results.group("real model");
    if let Err(error) = of_real_model(programs, &models, rounds, &mut group) {
        group.fail(&error);
    }
    let mut group = results.group("decode");
    if let Err(error) = decode_while_writing(programs, &models.work, rounds, &mut group) {
        group.fail(&error);
    }
    Ok((results.figures, results.raw))
}

/// Starts with default settings, and stores a second model for swaps.
fn start(programs: &Path, models: &ScaleModels, name: &str, weights: &Path) -> anyhow::Result<Single> {
    let mut pomona = Single::stopped(programs, models.work.join(name), weights, &[])?;
    pomona.import(OTHER_MODEL, &models.folder(OTHER_MODEL))?;
    pomona.restart()?;
    pomona.set_loaded(OTHER_MODEL, false)?;
    Ok(pomona)
}

/// Counts bytes and tokens. A scale model's prefill is too short to compare times with.
fn of_scale_model(
    programs: &Path,
    models: &ScaleModels,
    model: &ScaleModel,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let turns = |(system, longest): (u64, u64)| -> anyhow::Result<Vec<Value>> {
        let requests = models.requests(model.name, system, longest)?.into_iter();
        Ok(requests.filter(|request| request.kind == Kind::Turn).map(|request| request.body).collect())
    };
    let mut pomona = start(programs, models, model.name, &models.folder(model.name))?;

    let mut longest = 0;
    for body in turns(STORED)? {
        longest = longest.max(ask(&pomona, body, ANSWER_TOKENS)?.prompt_tokens);
    }
    // The size includes what an engine writes when it stops.
    restart(&mut pomona)?;
    let (disk, kv) = (settled_bytes(&pomona, 0)? as f64, model.kv_bytes(longest) as f64);
    group.set("longest prompt", longest);
    group.set("KV, MiB", kv / MIB);
    group.set("disk, MiB", disk / MIB);
    group.require("disk over KV", disk / kv, Bound::AtMost(MAX_DISK_OVER_KV));

    let mut turns = turns(INTERRUPTED)?.into_iter().rev().map(with_new_system_prompt);
    let (second, first) =
        turns.next().zip(turns.next()).context("the conversation has fewer than two turns")?;
    ask(&pomona, first, ANSWER_TOKENS)?;
    let third = with_another_call(second.clone())?;
    for ((event, interrupt), body) in INTERRUPTIONS.into_iter().zip([second, third]) {
        interrupt(&mut pomona)?;
        report_share(event, &[ask(&pomona, body, ANSWER_TOKENS)?], group);
    }
    Ok(())
}

/// One cold prefill, and then a further turn after each restart and swap.
fn of_real_model(
    programs: &Path,
    models: &ScaleModels,
    rounds: usize,
    group: &mut Group<'_>,
) -> anyhow::Result<()> {
    let mut pomona = start(programs, models, "real", &model::gguf()?)?;
    warm_up(&pomona)?;
    let mut messages = vec![json!({ "role": "user", "content": load::text(COLD_TOKENS) })];
    let cold = ask(&pomona, json!({ "messages": messages }), 1)?;
    group.set("cold prompt", cold.prompt_tokens);
    group.set("cold TTFT, s", cold.seconds);
    let mut restored = INTERRUPTIONS.map(|_| Vec::new());
    for _ in 0..rounds {
        for ((_, interrupt), turns) in INTERRUPTIONS.into_iter().zip(&mut restored) {
            interrupt(&mut pomona)?;
            messages.push(json!({ "role": "assistant", "content": "It stood on a desk." }));
            messages.push(json!({ "role": "user", "content": "And what happened next?" }));
            turns.push(ask(&pomona, json!({ "messages": messages }), 1)?);
        }
    }
    for ((event, _), turns) in INTERRUPTIONS.into_iter().zip(&restored) {
        report_share(event, turns, group);
        let seconds = |unit: f64| turns.iter().map(|turn| Ok(turn.seconds / unit)).collect();
        group.median(&format!("{event}: TTFT, s"), seconds(1.0), None);
        let bound = Some(Bound::AtMost(MAX_TTFT_OVER_COLD));
        group.median(&format!("{event}: over cold"), seconds(cold.seconds), bound);
    }
    Ok(())
}

fn report_share(event: &str, turns: &[Turn], group: &mut Group<'_>) {
    let shares = turns.iter().map(|turn| turn.disk_tokens as f64 / turn.prompt_tokens as f64);
    let least = shares.reduce(f64::min).unwrap_or(f64::NAN);
    group.set(&format!("{event}: prompt"), turns.last().map(|turn| turn.prompt_tokens));
    group.require(&format!("{event}: share from disk"), least, Bound::AtLeast(MIN_CACHED_SHARE));
}

/// Makes a further turn by repeating the last tool call and its result.
fn with_another_call(mut body: Value) -> anyhow::Result<Value> {
    let messages = body["messages"].as_array_mut().context("a chat without messages")?;
    messages.extend_from_within(messages.len().saturating_sub(2)..);
    Ok(body)
}

/// Changes the start of a conversation, so that earlier ones are of no use.
fn with_new_system_prompt(mut body: Value) -> Value {
    let system = &mut body["messages"][0]["content"];
    *system = format!("0 {}", system.as_str().unwrap_or_default()).into();
    body
}

/// Loads model and tokeniser with a short request, so that no measured turn pays for them.
fn warm_up(pomona: &Single) -> anyhow::Result<()> {
    ask(pomona, chat("pear"), 1).context("the first request after a load").map(drop)
}

/// Restarts when the writes are complete.
fn restart(pomona: &mut Single) -> anyhow::Result<()> {
    settled_bytes(pomona, 0)?;
    pomona.restart()?;
    warm_up(pomona)
}

/// Replaces the model by another one and back, without waiting for writes.
fn swap(pomona: &Single) -> anyhow::Result<()> {
    for (leaving, coming) in [(MODEL, OTHER_MODEL), (OTHER_MODEL, MODEL)] {
        pomona.set_loaded(leaving, false)?;
        pomona.set_loaded(coming, true)?;
    }
    warm_up(pomona)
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
    let without = Single::start(programs, work.join("off"), &gguf, &[SPECULATION_OFF, DISK_CACHE_OFF])?;
    let decode = |pomona: &Single, pair: usize| -> anyhow::Result<f64> {
        // A first turn of this length would stay off the disk.
        let later_turn = json!({ "messages": [
            { "role": "user", "content": format!("{pair}. {}", load::text(WRITTEN_TOKENS)) },
            { "role": "assistant", "content": "I have read it." },
            { "role": "user", "content": "Go on." },
        ] });
        ask(pomona, later_turn, 1)?;
        let mut body = chat(&format!("Write story number {pair}."));
        body["ignore_eos"] = true.into();
        let turn = ask(pomona, body, DECODED_TOKENS)?;
        Ok(turn.answer_tokens as f64 / turn.seconds)
    };
    let (mut on, mut off, mut written) = (Vec::new(), Vec::new(), Vec::new());
    let mut stored = with.cache_bytes()?;
    for pair in 0..rounds * PAIRS_PER_ROUND {
        // The machine's speed drifts, so the sides take turns at being first.
        let is_off_first = pair % 2 == 0;
        if is_off_first {
            off.push(decode(&without, pair)?);
        }
        on.push(decode(&with, pair)?);
        // A save waits for the model's next health check, which may come after the answer.
        let grown = settled_bytes(&with, stored)?;
        written.push(Ok((grown - stored) as f64 / MIB));
        stored = grown;
        if !is_off_first {
            off.push(decode(&without, pair)?);
        }
    }
    group.median("written, MiB", written, Some(Bound::AtLeast(1.0)));
    group.median("on, tok/s", on.iter().copied().map(Ok).collect(), None);
    group.median("off, tok/s", off.iter().copied().map(Ok).collect(), None);
    let ratios = on.iter().zip(&off).map(|(on, off)| Ok(on / off)).collect();
    let bound = Some(Bound::AtLeast(MIN_DECODE_WHILE_WRITING));
    group.median("on over off", ratios, bound);
    Ok(())
}

fn chat(prompt: &str) -> Value {
    json!({ "messages": [{ "role": "user", "content": prompt }] })
}

fn ask(pomona: &Single, mut body: Value, max_tokens: u32) -> anyhow::Result<Turn> {
    body["model"] = MODEL.into();
    body["max_tokens"] = max_tokens.into();
    body["temperature"] = 0.into();
    let (agent, url) = (http::agent(), format!("{}/chat/completions", pomona.base()));
    let began = Instant::now();
    let answer = http::post(&agent, &url, &body)?;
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

/// Waits until the cache has grown beyond `former` bytes and its writes have ended, and returns its size.
fn settled_bytes(pomona: &Single, former: u64) -> anyhow::Result<u64> {
    let mut before = pomona.cache_bytes()?;
    for _ in 0..SETTLING_LOOKS {
        std::thread::sleep(SETTLED);
        let bytes = pomona.cache_bytes()?;
        if bytes > former && bytes == before {
            return Ok(bytes);
        }
        before = bytes;
    }
    bail!("the disk cache does not grow, or keeps changing, at {before} bytes; see `pomona cache`")
}
