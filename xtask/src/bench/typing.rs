//! Inline completion at each keystroke, as llama.vim asks for it, against llama-server on the same weights.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use pomona_rig::http;
use serde_json::{Value, json};

use super::machines::default_cluster;
use super::results::{Bound, Group, Results};
use super::{quantile, source, work_folder};
use crate::commands::output;
use crate::load::{self, Server};
use crate::{model, servers};

const MODEL: &str = "qwen2.5-coder-0.5b";
const KEYSTROKES: usize = 200;
const FILE_LINES: usize = 300;
/// Keeps the prefix below 1,536 tokens, beyond which llama-server cuts it and loses its cache.
const LINES_BEFORE: usize = 149;
/// Every keystroke prefills the suffix again, so llama.vim's 64 lines would take a CPU an hour.
const SUFFIX_LINES: usize = 3;
const PREDICTED_TOKENS: u32 = 2;
/// Time between an answer and the next keystroke, in which batch work takes the engine.
const PAUSE: Duration = Duration::from_millis(50);
const BATCH_STREAMS: usize = 4;
const BATCH_PROMPT_TOKENS: usize = 100;
const BATCH_ANSWER_TOKENS: u32 = 32;
const BATCH_HEAD_START: Duration = Duration::from_secs(3);
const MAX_SLOWDOWN: f64 = 1.5;

/// The function that is typed, after its name.
const TYPED: &str = "(rows, limit):
    ripe = [row for row in rows if row.sugar > limit]
    if not ripe:
        return None
    ripe.sort(key=lambda row: row.weight)
    total = sum(row.price for row in ripe)
    return ripe[0], total / len(ripe)";

/// One answer of `/infill`.
struct Sample {
    seconds: f64,
    prompt_tokens: u64,
    prefilled_tokens: u64,
    predicted_tokens: u64,
}

pub(super) fn typing(programs: &Path) -> anyhow::Result<(Value, Value)> {
    let work = work_folder("typing")?;
    let gguf = model::qwen()?;
    let theirs = of_llama_server(&work, &gguf).context("llama-server")?;

    let state = work.join("state");
    model::import(&programs.join("pomona"), &state, MODEL, &gguf)?;
    let (_pomona, base) = default_cluster(programs, &state, &work.join("pomona.log"))?;
    let idle = replay(&base).context("Pomona")?;

    let mut results = Results::default();
    summarize(&mut results.group("llama-server"), &theirs);
    let mut group = results.group("Pomona");
    summarize(&mut group, &idle);
    let prefilled = |samples: &[Sample]| total(samples, |sample| sample.prefilled_tokens) as f64;
    let share = prefilled(&idle) / prefilled(&theirs);
    group.require("prefilled over llama-server's", share, Bound::AtMost(1.0));
    let pairs = idle.iter().zip(&theirs);
    let differing = pairs.filter(|(ours, theirs)| ours.prompt_tokens != theirs.prompt_tokens);
    group.require("prompts of another length", differing.count() as f64, Bound::AtMost(0.0));

    let mut group = results.group("beside batch");
    match beside_batch(&base) {
        Ok((loaded, batch_answers)) => {
            summarize(&mut group, &loaded);
            group.set("batch answers", batch_answers);
            let slowdown = latency(&loaded, 0.95) / latency(&idle, 0.95);
            group.require("p95 over idle", slowdown, Bound::AtMost(MAX_SLOWDOWN));
        }
        Err(error) => group.fail(&error),
    }
    Ok((results.figures, results.raw))
}

fn of_llama_server(work: &Path, gguf: &Path) -> anyhow::Result<Vec<Sample>> {
    let program = servers::llama_server()?;
    // conda-forge's build has no AVX, and prefills quantised weights six times as slowly.
    let converted = work.join("f32.gguf");
    let mut convert = Command::new(program.with_file_name("llama-quantize"));
    convert.arg("--allow-requantize").args([gguf, &converted]).arg("F32");
    output("llama-quantize", &mut convert)?;
    let mut command = Command::new(program);
    command.arg("--model").arg(converted);
    let server = pomona_rig::servers::Server::start(&mut command, &work.join("llama-server.log"), "/health")?;
    replay(&server.url(""))
}

/// Opens the file, which fills the cache, and types.
fn replay(base: &str) -> anyhow::Result<Vec<Sample>> {
    infill(&http::agent(), base, &request("")).context("opening the file")?;
    type_function(base, "def best")
}

fn type_function(base: &str, start: &str) -> anyhow::Result<Vec<Sample>> {
    println!("typing {KEYSTROKES} keystrokes at {base}");
    let agent = http::agent();
    let keystroke = |(nth, typed): (usize, &String)| {
        std::thread::sleep(PAUSE);
        infill(&agent, base, &request(typed)).with_context(|| format!("keystroke {}", nth + 1))
    };
    keystrokes(start).iter().enumerate().map(keystroke).collect()
}

/// Returns the samples, and the batch answers that were begun before the typing ended.
fn beside_batch(base: &str) -> anyhow::Result<(Vec<Sample>, usize)> {
    let server = Server {
        base: format!("{base}/v1"),
        model: MODEL.to_owned(),
        interactive: json!({}),
        batch: json!({ "service_tier": "flex", "ignore_eos": true }),
        interactive_model: None,
    };
    let is_typing = AtomicBool::new(true);
    let batch = || -> anyhow::Result<usize> {
        let (agent, prompt) = (http::agent(), load::text(BATCH_PROMPT_TOKENS));
        let mut answers = 0;
        while is_typing.load(Ordering::Relaxed) {
            load::one(&agent, &server, MODEL, &prompt, BATCH_ANSWER_TOKENS, &server.batch)?;
            answers += 1;
        }
        Ok(answers)
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..BATCH_STREAMS).map(|_| scope.spawn(batch)).collect();
        std::thread::sleep(BATCH_HEAD_START);
        // Another name, so that the prompts of the idle run are of no use.
        let samples = type_function(base, "def top");
        is_typing.store(false, Ordering::Relaxed);
        let mut answers = 0;
        for client in clients {
            let joined = client.join().map_err(|_| anyhow!("a client panicked"))?;
            answers += joined.context("batch work")?;
        }
        Ok((samples?, answers))
    })
}

/// The new text after each keystroke. The editor indents new lines.
fn keystrokes(start: &str) -> Vec<String> {
    let text = format!("{start}{TYPED}");
    let is_indenting = |typed: &str| typed.ends_with(' ') && typed.trim_end_matches(' ').ends_with('\n');
    let typed = (1..=text.len()).map(|end| text[..end].to_owned());
    typed.filter(|typed| !is_indenting(typed)).take(KEYSTROKES).collect()
}

/// llama.vim's request with the cursor at the end of `typed`.
fn request(typed: &str) -> Value {
    let lines = source::lines(FILE_LINES / source::FUNCTION_LINES);
    let (before, after) = lines.split_at(LINES_BEFORE);
    let (whole_lines, current) = typed.split_at(typed.rfind('\n').map_or(0, |end| end + 1));
    json!({
        "model": MODEL,
        "input_prefix": format!("{}\n{whole_lines}", before.join("\n")),
        "prompt": current,
        "input_suffix": format!("\n{}\n", after[..SUFFIX_LINES].join("\n")),
        "input_extra": [], "n_indent": current.len() - current.trim_start().len(),
        "n_predict": PREDICTED_TOKENS, "t_max_prompt_ms": 500, "t_max_predict_ms": 250,
        "top_k": 40, "top_p": 0.9, "samplers": ["top_k", "top_p", "infill"],
        "id_slot": 0, "cache_prompt": true, "stream": false,
    })
}

fn infill(agent: &ureq::Agent, base: &str, request: &Value) -> anyhow::Result<Sample> {
    let began = Instant::now();
    let answer = http::post(agent, &format!("{base}/infill"), request)?;
    let count = |pointer: &str| {
        let count = answer.pointer(pointer).and_then(Value::as_u64);
        count.with_context(|| format!("the answer has no {pointer}"))
    };
    Ok(Sample {
        seconds: began.elapsed().as_secs_f64(),
        prompt_tokens: count("/tokens_evaluated")?,
        prefilled_tokens: count("/timings/prompt_n")?,
        predicted_tokens: count("/timings/predicted_n")?,
    })
}

fn total(samples: &[Sample], tokens: fn(&Sample) -> u64) -> u64 {
    samples.iter().map(tokens).sum()
}

fn latency(samples: &[Sample], share: f64) -> f64 {
    let seconds: Vec<f64> = samples.iter().map(|sample| sample.seconds).collect();
    quantile(&seconds, share)
}

fn summarize(group: &mut Group<'_>, samples: &[Sample]) {
    group.set("longest prompt", samples.iter().map(|sample| sample.prompt_tokens).max());
    group.set("tokens prefilled", total(samples, |sample| sample.prefilled_tokens));
    group.set("tokens predicted", total(samples, |sample| sample.predicted_tokens));
    group.set("p50, s", latency(samples, 0.5));
    group.set("p95, s", latency(samples, 0.95));
    group.keep_raw(json!({
        "seconds": samples.iter().map(|sample| sample.seconds).collect::<Value>(),
        "prefilled": samples.iter().map(|sample| sample.prefilled_tokens).collect::<Value>(),
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_keystroke_extends_the_text_before_the_cursor() {
        let before_cursor = |typed: &String| {
            let request = request(typed);
            let parts = ["input_prefix", "prompt"].map(|field| request[field].as_str().unwrap());
            assert!(!parts[1].contains('\n'));
            parts.concat()
        };
        let texts: Vec<String> = keystrokes("def top").iter().map(before_cursor).collect();
        assert_eq!(texts.len(), KEYSTROKES);
        for pair in texts.windows(2) {
            let added = pair[1].strip_prefix(pair[0].as_str()).unwrap();
            assert!(added.len() == 1 || added.trim_start().len() == 1, "{added:?}");
        }
    }
}
