//! The load generator: the two workloads of the benchmarks, against any OpenAI-compatible
//! server. Every prompt starts with a nonce, so that nothing but a template's own prefix can be
//! reused; tokens are the server's `usage`, never counted events.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use pomona_rig::Streamed;
use pomona_rig::http::{agent, open_stream};
use serde_json::{Value, json};

/// A server and the model to ask there.
#[derive(Debug, Clone)]
pub(crate) struct Server {
    pub(crate) base: String,
    pub(crate) model: String,
    pub(crate) interactive: Value,
    pub(crate) batch: Value,
    /// Model of the interactive requests, when it is another one.
    pub(crate) interactive_model: Option<String>,
}

/// What a closed loop measured.
#[derive(Debug, Clone, Default)]
pub(crate) struct Loop {
    pub(crate) tok_s: f64,
    pub(crate) ttft_s: Vec<f64>,
}

/// What the mixed load measured.
#[derive(Debug, Clone, Default)]
pub(crate) struct Mixed {
    pub(crate) unloaded_s: Vec<f64>,
    pub(crate) loaded_s: Vec<f64>,
    pub(crate) aggregate_tok_s: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Answer {
    /// Seconds to the first content.
    pub(crate) first_s: f64,
    /// Seconds to the last content.
    pub(crate) last_s: f64,
    /// Seconds to the end.
    pub(crate) whole_s: f64,
    pub(crate) prompt_tokens: u64,
    /// Those of the prompt that the server did not compute.
    pub(crate) cached_tokens: u64,
    pub(crate) tokens: u64,
    /// Speculated tokens and those of them that were right; 0 for other servers than Pomona.
    pub(crate) drafted_tokens: u64,
    pub(crate) accepted_tokens: u64,
}

/// Text of about so many tokens, in sentences of ten.
pub(crate) fn text(tokens: usize) -> String {
    "Tell me a long story about a mac mini. ".repeat(tokens / 10)
}

/// Asks for one answer.
pub(crate) fn one(
    agent: &ureq::Agent,
    server: &Server,
    model: &str,
    prompt: &str,
    max_tokens: u32,
    extra: &Value,
) -> anyhow::Result<Answer> {
    let mut body = json!({
        "model": model, "max_tokens": max_tokens, "temperature": 0,
        "messages": [{ "role": "user", "content": format!("{:016x} {prompt}", nonce()) }],
    });
    for (key, value) in extra.as_object().into_iter().flatten() {
        body[key] = value.clone();
    }
    Ok(chat(agent, &server.base, body)?.0)
}

/// Streams one completion, a plain one if the body has a `prompt`, and returns its times and text.
pub(crate) fn chat(agent: &ureq::Agent, base: &str, mut body: Value) -> anyhow::Result<(Answer, String)> {
    body["stream"] = json!(true);
    body["stream_options"] = json!({ "include_usage": true });
    let route = match body.get("prompt") {
        Some(_) => "completions",
        None => "chat/completions",
    };
    let began = Instant::now();
    let stream = open_stream(agent, &format!("{base}/{route}"), &body)?;
    let streamed = Streamed::read(stream, began, &AtomicUsize::new(0))?;
    let whole_s = began.elapsed().as_secs_f64();
    if let Some(error) = &streamed.error {
        bail!("error in the stream: {error}");
    }
    if let Some(error) = &streamed.broken {
        bail!("{error}");
    }
    let (prompt_tokens, tokens) = streamed.usage["prompt_tokens"]
        .as_u64()
        .zip(streamed.usage["completion_tokens"].as_u64())
        .filter(|_| streamed.done)
        .context("the stream ended without usage or [DONE]")?;
    let accounting = &streamed.accounting[0];
    let answer = Answer {
        first_s: streamed.first.context("no content")?.as_secs_f64(),
        last_s: streamed.last.context("no content")?.as_secs_f64(),
        whole_s,
        prompt_tokens,
        cached_tokens: streamed.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0),
        tokens,
        drafted_tokens: accounting["drafted_tokens"].as_u64().unwrap_or(0),
        accepted_tokens: accounting["accepted_tokens"].as_u64().unwrap_or(0),
    };
    Ok((answer, streamed.text))
}

/// `streams` clients that send one request after the other, `requests` in all.
pub(crate) fn closed_loop(
    server: &Server,
    streams: usize,
    requests: usize,
    max_tokens: u32,
) -> anyhow::Result<Loop> {
    closed_loop_with(server, streams, requests, max_tokens, &json!({}))
}

/// The same with more fields in each request.
pub(crate) fn closed_loop_with(
    server: &Server,
    streams: usize,
    requests: usize,
    max_tokens: u32,
    extra: &Value,
) -> anyhow::Result<Loop> {
    let agent = agent();
    let prompt = |i: usize| format!("{i}. {}", text(60));
    one(&agent, server, &server.model, &prompt(0), max_tokens, extra)?;
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::new());
    let began = Instant::now();
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let client = |nth: usize| -> anyhow::Result<()> {
            // mlx_lm.server takes few connections at once.
            std::thread::sleep(Duration::from_millis(10 * nth as u64));
            loop {
                let i = next.fetch_add(1, Ordering::Relaxed);
                if i >= requests {
                    return Ok(());
                }
                let sample = one(&agent, server, &server.model, &prompt(i), max_tokens, extra)?;
                results.lock().push(sample);
            }
        };
        let clients: Vec<_> = (0..streams).map(|nth| scope.spawn(move || client(nth))).collect();
        for client in clients {
            client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        Ok(())
    })?;
    let seconds = began.elapsed().as_secs_f64();
    let results = results.into_inner();
    Ok(Loop {
        tok_s: results.iter().map(|answer| answer.tokens as f64).sum::<f64>() / seconds,
        ttft_s: results.iter().map(|answer| answer.first_s).collect(),
    })
}

/// Short interactive requests, alone and then with pauses while `streams` batch clients keep the server busy.
pub(crate) fn mixed(
    server: &Server,
    streams: usize,
    time: Duration,
    pause: Duration,
) -> anyhow::Result<Mixed> {
    let agent = agent();
    let editor = server.interactive_model.as_deref().unwrap_or(&server.model);
    let interactive = |prompt: &str| one(&agent, server, editor, prompt, 8, &server.interactive);
    interactive("warm up")?;
    one(&agent, server, &server.model, "warm up", 4, &server.batch)?;
    let mut mixed = Mixed::default();
    for i in 0..6 {
        mixed.unloaded_s.push(interactive(&format!("def add_{i}(a, b):"))?.first_s);
    }
    let began = Instant::now();
    let end = began + time;
    let total = AtomicUsize::new(0);
    mixed.loaded_s = std::thread::scope(|scope| -> anyhow::Result<Vec<f64>> {
        let batch = |stream: usize| -> anyhow::Result<()> {
            let mut i = 0;
            while Instant::now() < end {
                let log = "Summarise the maintenance log of rack seven. ".repeat(40);
                let prompt = format!("[{stream}.{i}] {log}");
                let answer = one(&agent, server, &server.model, &prompt, 48, &server.batch)?;
                total.fetch_add(answer.tokens as usize, Ordering::Relaxed);
                i += 1;
            }
            Ok(())
        };
        let clients: Vec<_> = (0..streams).map(|stream| scope.spawn(move || batch(stream))).collect();
        std::thread::sleep(3 * pause);
        let mut samples = Vec::new();
        while Instant::now() + 2 * pause < end {
            samples.push(interactive(&format!("def mul_{}(a, b):", samples.len()))?.first_s);
            std::thread::sleep(pause);
        }
        for client in clients {
            client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        Ok(samples)
    })?;
    mixed.aggregate_tok_s = total.into_inner() as f64 / began.elapsed().as_secs_f64();
    Ok(mixed)
}

pub(crate) fn nonce() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    // Every RandomState is keyed afresh.
    RandomState::new().hash_one(std::process::id())
}
