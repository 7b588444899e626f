//! The three sides of the comparison, and one round of each workload on them.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use parking_lot::Mutex;
use pomona_rig::servers::Server;
use pomona_rig::{Process, http};
use serde_json::{Value, json};

use super::cases::{Side, Workload};
use super::folder::Folder;
use super::summary::logit_difference;
use super::tuning;
use crate::commands::output;
use crate::load::{self, Answer};

const ANSWER_TOKENS: usize = 128;
/// New tokens of the next turn, as of a tool's result.
const NEXT_TURN_TOKENS: usize = 300;
const SHORT_PROMPT_TOKENS: usize = 40;
/// Tokens of a cold prompt that may come from a cache: the template's header, and a first word by chance.
const MAX_CACHED_TOKENS: u64 = 32;
/// More than one prefill chunk of either side.
const WARM_UP_TOKENS: usize = 2200;
const WARM_UP_ANSWER_TOKENS: usize = 8;
/// More than Gemma's sliding window.
const LOGITS_PROMPT_TOKENS: usize = 1200;
/// Covers loading the weights and compiling kernels, which takes CUDA over a minute for each quantised one.
const START_TIMEOUT: Duration = Duration::from_mins(6);
const STREAMS_TIMEOUT: Duration = Duration::from_secs(40);
const DECODE_TIMEOUT: Duration = Duration::from_secs(10);
/// `mlx_lm.server` gets this many times as long for a prompt: on an H200 it prefills recurrent layers at 390 tok/s.
const SERVER_PREFILL_FACTOR: u32 = 8;

/// The running process of one side, on one model.
pub(super) struct Session {
    side: Side,
    client: Client,
    is_warm: bool,
    are_streams_warm: bool,
    /// The state of Pomona's tuner before the first request; `None` for a peer.
    tuning: Option<String>,
    _process: Process,
}

enum Client {
    Http(Endpoint),
    Loop(Pipes),
}

impl Session {
    pub(super) fn start(
        folder: &Folder,
        model: &str,
        side: Side,
        tuning_wait: Duration,
    ) -> anyhow::Result<Self> {
        let started = SystemTime::now();
        let log = folder.log(model, side);
        let weights = folder.weights(model);
        let sampling = side.sampling_fields(model);
        let mut peer = folder.script("gpu_peer.py");
        let (client, process) = match side {
            Side::Pomona => {
                let mut process = Process::start(folder.pomona(model).arg("up"), &log)?;
                process.wait_for(&folder.ports.coordinator_url("/v1/ready"), START_TIMEOUT)?;
                let endpoint = Endpoint::new(folder.ports.coordinator_url("/v1"), model.to_owned(), sampling);
                (Client::Http(endpoint), process)
            }
            Side::Server => {
                peer.args(["server", "--model"]).arg(&weights);
                let server = Server::start_within(&mut peer, &log, "/health", START_TIMEOUT)?;
                let endpoint = Endpoint::new(server.url("/v1"), weights.display().to_string(), sampling);
                (Client::Http(endpoint), server.process)
            }
            Side::Loop => {
                peer.arg("loop").arg(&weights).stderr(File::create(&log)?);
                let mut process = Process::spawn(peer.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
                let pipes = Pipes {
                    input: process.child().stdin.take().context("no pipe")?,
                    output: BufReader::new(process.child().stdout.take().context("no pipe")?),
                    sampling,
                };
                (Client::Loop(pipes), process)
            }
        };
        // Before the warm-up, because a request puts trials off for a minute.
        let tuning = (side == Side::Pomona).then(|| tuning::wait(&folder.state(model), started, tuning_wait));
        Ok(Self { side, client, is_warm: false, are_streams_warm: false, tuning, _process: process })
    }

    /// Describes Pomona's variants, and its drafts since the last call. Random weights can repeat themselves, and drafts
    /// then make decoding faster than it is on real text.
    pub(super) fn take_note(&self) -> Option<String> {
        let (Client::Http(endpoint), Some(tuning)) = (&self.client, &self.tuning) else {
            return None;
        };
        let answers = endpoint.take_answers();
        let tokens: u64 = answers.iter().map(|answer| answer.tokens).sum();
        let accepted: u64 = answers.iter().map(|answer| answer.accepted_tokens).sum();
        Some(format!("{tuning}; {accepted} of {tokens} answer tokens were accepted drafts"))
    }

    /// Measures one round, after a warm-up if it is the first of its kind.
    pub(super) fn measure(
        &mut self,
        folder: &Folder,
        model: &str,
        workload: Workload,
        min_prefill_rate: u32,
    ) -> anyhow::Result<Vec<f64>> {
        self.warm_up(workload).context("warm-up")?;

        match (&mut self.client, workload) {
            (client, Workload::Context(tokens)) => {
                let timeout = request_timeout(self.side, tokens, min_prefill_rate);
                client.conversation(tokens, ANSWER_TOKENS, timeout)
            }
            (Client::Http(endpoint), Workload::Streams(streams)) => {
                Ok(vec![endpoint.streams(streams, ANSWER_TOKENS, STREAMS_TIMEOUT)?])
            }
            (Client::Loop(pipes), Workload::Logits) => Ok(vec![compare_logits(folder, model, pipes)?]),
            _ => bail!("this side cannot measure {}", workload.name()),
        }
    }

    fn warm_up(&mut self, workload: Workload) -> anyhow::Result<()> {
        if !self.is_warm && workload != Workload::Logits {
            self.client.conversation(WARM_UP_TOKENS, WARM_UP_ANSWER_TOKENS, START_TIMEOUT)?;
            if let Client::Http(endpoint) = &self.client {
                endpoint.take_answers();
            }
            self.is_warm = true;
        }

        if let (Client::Http(endpoint), Workload::Streams(streams)) = (&self.client, workload)
            && !self.are_streams_warm
        {
            endpoint.streams(streams, WARM_UP_ANSWER_TOKENS, START_TIMEOUT)?;
            endpoint.take_answers();
            self.are_streams_warm = true;
        }
        Ok(())
    }
}

fn request_timeout(side: Side, prompt_tokens: usize, min_prefill_rate: u32) -> Duration {
    let prefill = Duration::from_secs_f64(prompt_tokens as f64 / f64::from(min_prefill_rate));
    let factor = if side == Side::Server { SERVER_PREFILL_FACTOR } else { 1 };
    DECODE_TIMEOUT + prefill * factor
}

impl Client {
    fn conversation(&mut self, context: usize, tokens: usize, timeout: Duration) -> anyhow::Result<Vec<f64>> {
        match self {
            Self::Http(endpoint) => endpoint.conversation(context, tokens, timeout),
            Self::Loop(pipes) => {
                let request = json!({ "context": context, "tokens": tokens, "next_turn": NEXT_TURN_TOKENS, "sampling": pipes.sampling });
                let answer = pipes.ask(request, timeout)?;
                ["prefill_tok_s", "decode_tok_s", "next_turn_s"]
                    .iter()
                    .map(|field| answer[*field].as_f64().with_context(|| format!("no {field}")))
                    .collect()
            }
        }
    }
}

struct Endpoint {
    base: String,
    model: String,
    sampling: Value,
    answers: Mutex<Vec<Answer>>,
}

impl Endpoint {
    fn new(base: String, model: String, sampling: Value) -> Self {
        Self { base, model, sampling, answers: Mutex::new(Vec::new()) }
    }

    fn take_answers(&self) -> Vec<Answer> {
        std::mem::take(&mut *self.answers.lock())
    }

    fn ask(&self, messages: &[Value], tokens: usize, timeout: Duration) -> anyhow::Result<(Answer, String)> {
        let mut body = self.sampling.clone();
        body["model"] = json!(self.model);
        body["messages"] = json!(messages);
        body["max_tokens"] = json!(tokens);
        let (answer, text) = load::chat(&http::agent_with_timeout(timeout), &self.base, body)
            .with_context(|| format!("request with a timeout of {} s", timeout.as_secs()))?;
        ensure!(answer.tokens == tokens as u64, "the answer has {} of {tokens} tokens", answer.tokens);
        self.answers.lock().push(answer);
        Ok((answer, text))
    }

    fn conversation(&self, context: usize, tokens: usize, timeout: Duration) -> anyhow::Result<Vec<f64>> {
        let mut messages = vec![user_message(context)];
        let (first, text) = self.ask(&messages, tokens, timeout)?;
        ensure!(
            first.cached_tokens <= MAX_CACHED_TOKENS,
            "{} tokens of a cold prompt came from a cache",
            first.cached_tokens
        );
        messages.push(json!({ "role": "assistant", "content": text }));
        messages.push(user_message(NEXT_TURN_TOKENS));
        let (next, _) = self.ask(&messages, 1, timeout).context("next turn")?;
        Ok(vec![
            first.prompt_tokens as f64 / first.first_s,
            (tokens - 1) as f64 / (first.last_s - first.first_s),
            next.first_s,
        ])
    }

    /// Aggregate tokens a second, from the first request to the end of the last answer.
    fn streams(&self, streams: usize, tokens: usize, timeout: Duration) -> anyhow::Result<f64> {
        let began = Instant::now();
        std::thread::scope(|scope| -> anyhow::Result<()> {
            let mut clients = Vec::new();
            for _ in 0..streams {
                clients.push(scope.spawn(|| self.ask(&[user_message(SHORT_PROMPT_TOKENS)], tokens, timeout)));
                // mlx_lm.server accepts few connections at once.
                std::thread::sleep(Duration::from_millis(5));
            }
            for client in clients {
                client.join().map_err(|_| anyhow!("a client panicked"))??;
            }
            Ok(())
        })?;
        Ok((streams * tokens) as f64 / began.elapsed().as_secs_f64())
    }
}

/// Random words of three letters, one token each, so that no earlier prompt is a prefix.
fn user_message(tokens: usize) -> Value {
    let word = |_| {
        let letters = load::nonce().to_le_bytes().into_iter().take(3);
        letters.map(|byte| char::from(b'a' + byte % 26)).collect::<String>()
    };
    json!({ "role": "user", "content": (0..tokens).map(word).collect::<Vec<_>>().join(" ") })
}

/// The line protocol of `gpu_peer.py loop`, which ends itself at a timeout.
struct Pipes {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    sampling: Value,
}

impl Pipes {
    fn ask(&mut self, mut request: Value, timeout: Duration) -> anyhow::Result<Value> {
        request["timeout_s"] = json!(timeout.as_secs_f64());
        self.input.write_all(format!("{request}\n").as_bytes())?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        ensure!(!line.is_empty(), "the loop crashed or exceeded its timeout of {} s", timeout.as_secs());
        serde_json::from_str(&line).context("the loop's answer is not JSON")
    }
}

fn compare_logits(folder: &Folder, model: &str, pipes: &mut Pipes) -> anyhow::Result<f64> {
    let tokens: Vec<usize> = (0..LOGITS_PROMPT_TOKENS).map(|nth| 1000 + nth * 7919 % 17_000).collect();
    let list: Vec<String> = tokens.iter().map(ToString::to_string).collect();
    let mut engine = folder.engine(START_TIMEOUT.as_secs());
    engine.args(["greedy", "--count", "1", "--chunk", "512", "--tokens", &list.join(",")]);
    engine.arg("--model").arg(folder.weights(model));
    let mut ours: Value = serde_json::from_str(&output("pomona-engine", &mut engine)?)?;
    let mut theirs = pipes.ask(json!({ "logits_of": tokens }), START_TIMEOUT)?;
    let ours: Vec<f64> = serde_json::from_value(ours["logits"].take()).context("Pomona's logits")?;
    let theirs: Vec<f64> = serde_json::from_value(theirs["logits"].take()).context("mlx-lm's logits")?;
    logit_difference(&ours, &theirs)
}
