//! Answers of `/api/chat` and `/api/generate`: one object, or one on each line of a stream.

use pomona_text::Call;
use serde_json::{Value, json};

use super::{context, timestamp};
use crate::http::error::{Dialect, ErrorReply};
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::answers::{Answers, Ending, Event, Scored};
use crate::pipeline::respond::{Format, WholeAnswer};
use crate::pipeline::running::Running;
use crate::protocols::chat::chat_logprobs;
use crate::request::conversation::as_object;

#[derive(Debug)]
pub(crate) struct OllamaFormat {
    is_chat: bool,
    /// Whether the request only loads the model, so that its token is dropped.
    is_load: bool,
    /// Number of the call whose arguments are arriving. Calls are sent whole.
    open_call: usize,
    /// The text that was streamed, where the last line has a context.
    streamed: String,
    ending: Ending,
}

/// The parts of an answer, or of one line of it.
#[derive(Debug, Default)]
struct Parts {
    text: String,
    thinking: String,
    calls: Vec<Value>,
}

impl Format for OllamaFormat {
    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let running = &answers.running;
        let Some(answer) = choices.first().filter(|_| !self.is_load) else {
            return empty_answer(self.is_chat, &running.request.model, "load");
        };
        let calls = answer.calls().into_iter();
        let parts = Parts {
            text: answer.text(),
            thinking: answer.reasoning(),
            calls: calls.map(|(nth, call)| call_json(running, nth, call)).collect(),
        };
        finish(self.object(running, parts, &answer.logprobs), answers, &answer.text(), &answer.ending)
    }

    fn begin(&mut self, _: &Running) -> String {
        String::new()
    }

    fn event(&mut self, answers: &Answers, event: Event) -> String {
        let running = &answers.running;
        let line = match event {
            Event::More { deltas, logprobs, .. } => {
                let parts = self.parts(running, deltas);
                if parts.text.is_empty()
                    && parts.thinking.is_empty()
                    && parts.calls.is_empty()
                    && logprobs.is_empty()
                {
                    return String::new();
                }
                if running.request.returns_context {
                    self.streamed.push_str(&parts.text);
                }
                self.object(running, parts, &logprobs)
            }
            Event::End(_, ending) => {
                self.ending = ending;
                return String::new();
            }
            Event::Complete => {
                let body = self.object(running, Parts::default(), &[]);
                finish(body, answers, &self.streamed, &self.ending)
            }
            // Go's client fails on an empty line.
            Event::KeepAlive => self.object(running, Parts::default(), &[]),
            Event::Failed(failure) => ErrorReply::from(&failure).body(Dialect::Ollama),
        };
        format!("{line}\n")
    }
}

impl OllamaFormat {
    pub(super) fn new(is_chat: bool) -> Self {
        Self { is_chat, is_load: false, open_call: 0, streamed: String::new(), ending: Ending::Stop }
    }

    pub(super) fn load(is_chat: bool) -> Self {
        Self { is_load: true, ..Self::new(is_chat) }
    }

    fn parts(&mut self, running: &Running, deltas: Vec<Delta>) -> Parts {
        let mut parts = Parts::default();
        for delta in deltas {
            match delta {
                Delta::Piece(Piece::Text(text)) => parts.text.push_str(&text),
                Delta::Piece(Piece::Reasoning(text)) => parts.thinking.push_str(&text),
                Delta::Piece(Piece::Call(nth, call)) => parts.calls.push(call_json(running, nth, &call)),
                Delta::CallStart(nth, _) => self.open_call = nth,
                Delta::Arguments(..) => {}
                Delta::CallEnd(call) => parts.calls.push(call_json(running, self.open_call, &call)),
            }
        }
        parts
    }

    fn object(&self, running: &Running, parts: Parts, logprobs: &[Scored]) -> Value {
        let mut body = object(self.is_chat, &running.request.model, parts);
        if let Some(text) = running.text.as_ref().filter(|_| !logprobs.is_empty()) {
            body["logprobs"] = chat_logprobs(text, logprobs)["content"].take();
        }
        body
    }
}

/// The answer to a request that loads or unloads a model.
pub(crate) fn empty_answer(is_chat: bool, model: &str, reason: &str) -> Value {
    let mut body = object(is_chat, model, Parts::default());
    body["done"] = true.into();
    body["done_reason"] = reason.into();
    body
}

fn object(is_chat: bool, model: &str, parts: Parts) -> Value {
    let mut body = json!({ "model": model, "created_at": timestamp(pomona_clocks::wall_s()) });
    let message = if is_chat {
        body["message"] = json!({ "role": "assistant", "content": parts.text });
        &mut body["message"]
    } else {
        body["response"] = parts.text.into();
        &mut body
    };
    if !parts.thinking.is_empty() {
        message["thinking"] = parts.thinking.into();
    }
    if !parts.calls.is_empty() {
        message["tool_calls"] = parts.calls.into();
    }
    body["done"] = false.into();
    body
}

fn call_json(running: &Running, nth: usize, call: &Call) -> Value {
    json!({
        "id": running.call_id(0, nth),
        "function": { "index": nth, "name": call.name, "arguments": as_object(call.arguments.clone()) },
    })
}

/// Adds the reason, context, counts and durations of the last object.
fn finish(mut body: Value, answers: &Answers, text: &str, ending: &Ending) -> Value {
    let nanoseconds = |ms: f64| Value::from((ms * 1e6) as u64);
    body["done"] = true.into();
    body["done_reason"] = match ending {
        Ending::Length => "length".into(),
        Ending::Stop | Ending::StopString(_) | Ending::Calls => "stop".into(),
    };
    if let Some(context) = context::after(answers, text, ending) {
        body["context"] = context.into();
    }
    body["total_duration"] = (answers.running.began.elapsed().as_nanos() as u64).into();
    if let Some(accounting) = answers.accountings().first() {
        body["load_duration"] = nanoseconds(accounting.queue_ms);
        body["prompt_eval_count"] = accounting.prompt_tokens.into();
        body["prompt_eval_duration"] = nanoseconds(accounting.prefill_ms);
        body["eval_count"] = accounting.completion_tokens.into();
        body["eval_duration"] = nanoseconds(accounting.decode_ms);
    }
    answers.running.with_unseen_images(body)
}
