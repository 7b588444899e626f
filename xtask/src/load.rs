//! The load generator: the two workloads of the benchmarks, against any OpenAI-compatible
//! server. Every prompt starts with a nonce, so that nothing but a template's own prefix can be
//! reused; tokens are the server's `usage`, never counted events.

use std::io::{BufRead, BufReader};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use pomona_common::sse;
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
    let (route, content_pointer) = match body.get("prompt") {
        Some(_) => ("completions", "/choices/0/text"),
        None => ("chat/completions", "/choices/0/delta/content"),
    };
    let began = Instant::now();
    let mut response = agent.post(format!("{base}/{route}")).send_json(&body)?;
    if !response.status().is_success() {
        bail!(
            "status {}: {}",
            response.status(),
            response.body_mut().read_to_string()?
        );
    }
    let (mut first, mut usage, mut done) = (None, None, false);
    let (mut last_s, mut text) = (0.0, String::new());
    let mut accounting = Value::Null;
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line?;
        let Some(data) = sse::data(&line) else {
            continue;
        };
        if data == "[DONE]" {
            done = true;
            continue;
        }
        let event: Value = serde_json::from_str(data)?;
        if !event["error"].is_null() {
            bail!("error in the stream: {}", event["error"]);
        }
        let count = |field: &str| event["usage"][field].as_u64();
        usage = count("prompt_tokens").zip(count("completion_tokens")).or(usage);
        if let Some(own) = event.pointer("/pomona/0") {
            accounting = own.clone();
        }
        let content = event.pointer(content_pointer).and_then(Value::as_str);
        if let Some(content) = content.filter(|content| !content.is_empty()) {
            last_s = began.elapsed().as_secs_f64();
            first.get_or_insert(last_s);
            text.push_str(content);
        }
    }
    let (prompt_tokens, tokens) = usage
        .filter(|_| done)
        .context("the stream ended without usage or [DONE]")?;
    let answer = Answer {
        first_s: first.context("no content")?,
        last_s,
        whole_s: began.elapsed().as_secs_f64(),
        prompt_tokens,
        tokens,
        drafted_tokens: accounting["drafted_tokens"].as_u64().unwrap_or(0),
        accepted_tokens: accounting["accepted_tokens"].as_u64().unwrap_or(0),
    };
    Ok((answer, text))
}

/// Posts JSON, and reads the JSON of a successful answer.
pub(crate) fn post(agent: &ureq::Agent, url: &str, body: &Value) -> anyhow::Result<Value> {
    let mut response = agent.post(url).send_json(body)?;
    let text = response.body_mut().read_to_string()?;
    if !response.status().is_success() {
        bail!("status {}: {text}", response.status());
    }
    Ok(serde_json::from_str(&text)?)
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
            client
                .join()
                .map_err(|_| anyhow::anyhow!("a client panicked"))??;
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
        mixed
            .unloaded_s
            .push(interactive(&format!("def add_{i}(a, b):"))?.first_s);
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
        let clients: Vec<_> = (0..streams)
            .map(|stream| scope.spawn(move || batch(stream)))
            .collect();
        std::thread::sleep(3 * pause);
        let mut samples = Vec::new();
        while Instant::now() + 2 * pause < end {
            samples.push(interactive(&format!("def mul_{}(a, b):", samples.len()))?.first_s);
            std::thread::sleep(pause);
        }
        for client in clients {
            client
                .join()
                .map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        Ok(samples)
    })?;
    mixed.aggregate_tok_s = total.into_inner() as f64 / began.elapsed().as_secs_f64();
    Ok(mixed)
}

/// An agent that waits long enough for a loaded server.
pub(crate) fn agent() -> ureq::Agent {
    agent_with_timeout(Duration::from_secs(900))
}

pub(crate) fn agent_with_timeout(timeout: Duration) -> ureq::Agent {
    ureq::Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(timeout))
        .proxy(None)
        .build()
        .into()
}

pub(crate) fn nonce() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    // Every RandomState is keyed afresh.
    RandomState::new().hash_one(std::process::id())
}
