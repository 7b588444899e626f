//! A Retina screenshot on the real SmolVLM: its cost, an editor's wait beside it, and the memory that it takes.

mod client;
mod text_memory;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use pomona_rig::resources::peak_rss_kib;
use serde_json::{Value, json};

use self::client::{Answer, Client};
use super::percentiles::p95;
use super::results::{Bound, Group, Results};
use super::single::Single;
use super::{before, quantile, source, work_folder};
use crate::commands::output;
use crate::hub;

const MAX_SLOWDOWN: f64 = 3.0;
const MIN_CACHED_SHARE: f64 = 0.99;
const IDLE_REQUESTS: usize = 10;
/// Between an editor's requests, so that the screenshot keeps most of the cores' time.
const PAUSE: Duration = Duration::from_secs(1);
/// Functions in the agent's system prompt, of some 30 tokens each.
const FUNCTIONS: usize = 50;
const QUESTION: &str = "What does this screen show?";

struct Round {
    file_bytes: usize,
    /// The editor's TTFTs, in seconds.
    idle: Vec<f64>,
    beside: Vec<f64>,
    screenshot: Answer,
    next_turn: Answer,
}

pub(super) fn images(programs: &Path, rounds: usize) -> anyhow::Result<(Value, Value)> {
    let work = work_folder("images")?;
    let mut results = Results::default();
    measure(programs, &work, rounds, &mut results)?;
    if let Some(before) = before::folder() {
        let mut group = results.group("text model");
        if let Err(error) = text_memory::compare([programs, &before], &work, rounds, &mut group) {
            group.fail(&error);
        }
    }
    Ok((results.figures, results.raw))
}

fn measure(programs: &Path, work: &Path, rounds: usize, results: &mut Results) -> anyhow::Result<()> {
    let pomona = Single::start(programs, work.join("smolvlm"), &hub::SMOLVLM.download()?, &[])?;
    let client = Client::new(&pomona);
    let editor_tokens = client.edit().context("the editor's first request")?.prompt;
    let text_tokens = client.chat(&conversation(None))?.prompt;
    let [_, engine] = pomona.pids()?;
    let text_kib = peak_rss_kib(engine)?;
    let mut measured = Vec::new();
    for nth in 0..rounds {
        println!("images, round {}/{rounds}", nth + 1);
        match round(&client, &screenshot(nth)?) {
            Ok(round) => measured.push(round),
            Err(error) => results.group("screenshot").fail(&error),
        }
    }
    report_screenshot(&measured, text_tokens, &mut results.group("screenshot"));
    report_next_turn(&measured, &mut results.group("next turn"));
    report_editor(&measured, editor_tokens, &mut results.group("editor"));

    let (memory, peak_kib) = (pomona.memory()?, peak_rss_kib(engine)?);
    let mut group = results.group("memory");
    group.set("peak RSS with text only, MiB", text_kib as f64 / 1024.0);
    group.set("peak RSS with screenshots, MiB", peak_kib as f64 / 1024.0);
    memory.report(&mut group);
    let share = (peak_kib << 10) as f64 / memory.limit() as f64;
    group.require("peak RSS over weights, budget and scratch", share, Bound::AtMost(1.0));
    Ok(())
}

/// A PNG in base64. Each seed gives another one, which no cache has.
fn screenshot(seed: usize) -> anyhow::Result<String> {
    let mut python = Command::new("python3");
    python.arg(crate::root().join("xtask/src/bench/images/screenshot.py"));
    Ok(output("screenshot.py", python.arg(seed.to_string()))?.trim().to_owned())
}

fn conversation(png: Option<&str>) -> Vec<Value> {
    let image = |png: &str| json!({ "type": "image_url", "image_url": { "url": format!("data:image/png;base64,{png}") } });
    let text = json!({ "type": "text", "text": QUESTION });
    let parts: Vec<Value> = png.map(image).into_iter().chain([text]).collect();
    vec![
        json!({ "role": "system", "content": source::lines(FUNCTIONS).join("\n") }),
        json!({ "role": "user", "content": parts }),
    ]
}

fn round(client: &Client, png: &str) -> anyhow::Result<Round> {
    let edit = || -> anyhow::Result<f64> {
        let ttft_s = client.edit().context("editor")?.ttft_s;
        std::thread::sleep(PAUSE);
        Ok(ttft_s)
    };
    let idle = (0..IDLE_REQUESTS).map(|_| edit()).collect::<anyhow::Result<Vec<f64>>>()?;
    let mut messages = conversation(Some(png));
    let (screenshot, beside) = std::thread::scope(|scope| -> anyhow::Result<_> {
        let agent = scope.spawn(|| client.chat(&messages));
        let mut beside = Vec::new();
        while !agent.is_finished() {
            beside.push(edit()?);
        }
        let answer = agent.join().map_err(|_| anyhow!("the agent panicked"))?;
        Ok((answer.context("screenshot")?, beside))
    })?;
    ensure!(!beside.is_empty(), "the screenshot was answered before the editor's first request");
    messages.push(json!({ "role": "assistant", "content": screenshot.text.trim() }));
    messages.push(json!({ "role": "user", "content": "Why?" }));
    Ok(Round {
        file_bytes: png.len() / 4 * 3,
        idle,
        beside,
        screenshot,
        next_turn: client.chat(&messages).context("next turn")?,
    })
}

fn report_screenshot(rounds: &[Round], text_tokens: u64, group: &mut Group<'_>) {
    let first = rounds.first();
    group.set("file, KiB", first.map(|round| round.file_bytes / 1024));
    group.set("tokens", first.map(|round| round.screenshot.prompt.saturating_sub(text_tokens)));
    let ttfts = rounds.iter().map(|round| Ok(round.screenshot.ttft_s));
    group.median("TTFT, s", ttfts.collect(), None);
}

fn report_next_turn(rounds: &[Round], group: &mut Group<'_>) {
    let turns = || rounds.iter().map(|round| &round.next_turn);
    group.set("prompt", turns().map(|turn| turn.prompt).max());
    group.set("most prefilled", turns().map(|turn| turn.prompt.saturating_sub(turn.cached)).max());
    let shares = turns().map(|turn| turn.cached as f64 / turn.prompt as f64);
    let least = shares.fold(f64::NAN, f64::min);
    group.require("least cached share", least, Bound::AtLeast(MIN_CACHED_SHARE));
    group.median("TTFT, s", turns().map(|turn| Ok(turn.ttft_s)).collect(), None);
}

fn report_editor(rounds: &[Round], tokens: u64, group: &mut Group<'_>) {
    let idle: Vec<f64> = rounds.iter().flat_map(|round| &round.idle).copied().collect();
    let beside: Vec<f64> = rounds.iter().flat_map(|round| &round.beside).copied().collect();
    group.set("prompt", tokens);
    group.set("idle requests", idle.len());
    group.set("beside requests", beside.len());
    let medians = ("p50", (quantile(&idle, 0.5), quantile(&beside, 0.5)));
    let tails = p95(&idle).zip(p95(&beside)).map(|seconds| ("p95", seconds));
    for (name, (idle_s, beside_s)) in std::iter::once(medians).chain(tails) {
        group.set(&format!("idle {name}, s"), idle_s);
        group.set(&format!("beside {name}, s"), beside_s);
        group.require(&format!("{name} over idle"), beside_s / idle_s, Bound::AtMost(MAX_SLOWDOWN));
    }
    let raw = |round: &Round| json!({ "idle_s": round.idle, "beside_s": round.beside });
    group.keep_raw(rounds.iter().map(raw).collect());
}
