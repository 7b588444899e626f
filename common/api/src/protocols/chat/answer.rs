//! Answers as OpenAI's chats and plain completions have them.

use pomona_common::Class;
use pomona_common::protocol::generation::TokenLogprob;
use pomona_text::{Call, ModelText};
use serde_json::{Value, json};

use super::cursor::{RawCalls, raw_text};
use crate::http::error::{Dialect, ErrorReply};
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::answers::{Answers, Event, Scored};
use crate::pipeline::respond::{Format, WholeAnswer};
use crate::pipeline::running::Running;
use crate::request::tools::arguments_text;
use crate::telemetry::usage::total;

/// Writes chats, or plain completions.
#[derive(Debug)]
pub(crate) struct ChatFormat {
    is_chat: bool,
    raw_calls: RawCalls,
    /// Number of answers that have had a chunk.
    opened: usize,
}

impl Format for ChatFormat {
    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let running = &answers.running;
        let choice = |(index, choice): (usize, &WholeAnswer)| {
            let mut body = json!({ "index": index });
            if self.is_chat {
                body["message"] = message(running, index, choice);
            } else {
                body["text"] = format!("{}{}", running.echo(index), choice.text()).into();
            }
            body["logprobs"] = match &running.text {
                // An answer without content still has the list.
                Some(text) if self.is_chat && running.request.sampling.top_logprobs.is_some() => {
                    chat_logprobs(text, &choice.logprobs)
                }
                _ => self.logprobs(running, &choice.logprobs),
            };
            if !self.is_chat {
                add_prompt_logprobs(&mut body, answers, index);
            }
            body["finish_reason"] = choice.ending.finish_reason().into();
            body
        };
        let mut body = self.head(running, false);
        body["choices"] = choices.iter().enumerate().map(choice).collect();
        if self.is_chat {
            add_prompt_logprobs(&mut body, answers, 0);
        }
        body["usage"] = usage(answers);
        body["pomona"] = accounting_json(answers);
        body
    }

    fn begin(&mut self, running: &Running) -> String {
        let count = running.prompts.len() * running.request.choices as usize;
        let echo =
            |index| self.data(running, index, &json!({ "content": running.echo(index) }), Value::Null, None);
        (0..count).filter(|index| !running.echo(*index).is_empty()).map(echo).collect()
    }

    fn event(&mut self, answers: &Answers, event: Event) -> String {
        let running = &answers.running;
        match event {
            Event::More { choice, deltas, logprobs } => {
                let mut logprobs = self.logprobs(running, &logprobs);
                let mut out = self.open(running, choice);
                for delta in deltas {
                    let delta = self.raw_calls.convert(&running.request.tools, choice, delta);
                    if let Some(delta) = delta_json(running, choice, delta) {
                        out.push_str(&self.data(running, choice, &delta, logprobs.take(), None));
                    }
                }
                if !logprobs.is_null() {
                    out.push_str(&self.data(running, choice, &json!({ "content": "" }), logprobs, None));
                }
                out
            }
            Event::End(choice, ending) => {
                let reason = Some(ending.finish_reason());
                self.open(running, choice) + &self.data(running, choice, &json!({}), Value::Null, reason)
            }
            Event::Complete if running.request.include_usage => {
                let mut last = self.chunk(running, &[]);
                last["usage"] = usage(answers);
                last["pomona"] = accounting_json(answers);
                format!("data: {last}\n\ndata: [DONE]\n\n")
            }
            Event::Complete => "data: [DONE]\n\n".to_owned(),
            Event::Failed(failure) => {
                let body = ErrorReply::from(&failure).body(Dialect::OpenAi);
                format!("data: {body}\n\ndata: [DONE]\n\n")
            }
            Event::KeepAlive => match answers.unfinished().filter(|_| self.is_chat) {
                // Load generators take the first chunk with a choice for the end of the prefill.
                Some(_) if running.request.include_usage => format!("data: {}\n\n", self.chunk(running, &[])),
                Some(choice) => self.data(running, choice, &json!({}), Value::Null, None),
                // Load generators take each chunk of a plain completion for a token.
                None => String::new(),
            },
        }
    }

    fn has_empty_event(&self) -> bool {
        self.is_chat
    }
}

impl ChatFormat {
    pub(crate) fn new(is_chat: bool) -> Self {
        Self { is_chat, raw_calls: RawCalls::default(), opened: 0 }
    }

    /// The first chunks of the answers up to this one, unless they were sent. They wait for a token, because clients time
    /// them. OpenAI's SDK keeps answers in a list, so each has to open before the next.
    fn open(&mut self, running: &Running, choice: usize) -> String {
        // A plain completion has no role, so its own text opens it.
        let unopened = self.opened..choice + usize::from(self.is_chat);
        self.opened = self.opened.max(choice + 1);

        let opening = json!({ "role": "assistant", "content": "" });
        unopened.map(|index| self.data(running, index, &opening, Value::Null, None)).collect()
    }

    fn data(
        &self,
        running: &Running,
        index: usize,
        delta: &Value,
        logprobs: Value,
        reason: Option<&str>,
    ) -> String {
        let mut choice = json!({ "index": index });
        if self.is_chat {
            choice["delta"] = delta.clone();
        } else {
            choice["text"] = delta["content"].as_str().unwrap_or_default().into();
        }
        choice["logprobs"] = logprobs;
        choice["finish_reason"] = reason.into();
        format!("data: {}\n\n", self.chunk(running, &[choice]))
    }

    fn chunk(&self, running: &Running, choices: &[Value]) -> Value {
        let mut body = self.head(running, true);
        body["choices"] = json!(choices);
        if running.request.include_usage {
            body["usage"] = Value::Null;
        }
        body
    }

    /// The fields that every object of an answer starts with.
    fn head(&self, running: &Running, is_chunk: bool) -> Value {
        let (prefix, object) = match (self.is_chat, is_chunk) {
            (true, false) => ("chatcmpl", "chat.completion"),
            (true, true) => ("chatcmpl", "chat.completion.chunk"),
            (false, _) => ("cmpl", "text_completion"),
        };
        let tier = match running.class {
            Class::Batch => "flex",
            Class::Interactive | Class::Background => "default",
        };
        let mut head = json!({
            "id": format!("{prefix}-{}", running.id),
            "object": object,
            "created": running.created_s,
            "model": running.model.name,
            "service_tier": tier,
        });
        if let Some(fingerprint) = running.tally.fingerprint(&running.source) {
            head["system_fingerprint"] = fingerprint.into();
        }
        head
    }

    fn logprobs(&self, running: &Running, logprobs: &[Scored]) -> Value {
        match &running.text {
            Some(text) if !logprobs.is_empty() && self.is_chat => chat_logprobs(text, logprobs),
            Some(text) if !logprobs.is_empty() => text_logprobs(text, logprobs),
            _ => Value::Null,
        }
    }
}

fn message(running: &Running, index: usize, choice: &WholeAnswer) -> Value {
    let (text, calls) = (choice.text(), choice.calls());
    let mut message = json!({ "role": "assistant", "content": text, "refusal": null });
    let reasoning = choice.reasoning();
    if !reasoning.is_empty() {
        message["reasoning_content"] = reasoning.into();
    }
    if !calls.is_empty() {
        let arguments = |nth: usize, call: &Call| {
            if running.request.tools.raw.contains(&call.name) {
                raw_text(call)
            } else {
                choice.arguments(nth, call)
            }
        };
        let calls = calls.into_iter();
        message["tool_calls"] = calls
            .map(|(nth, call)| call_json(running, index, nth, &call.name, &arguments(nth, call)))
            .collect();
        if text.is_empty() {
            message["content"] = Value::Null;
        }
    }
    message
}

fn delta_json(running: &Running, choice: usize, delta: Delta) -> Option<Value> {
    let (nth, mut call) = match delta {
        Delta::Piece(Piece::Reasoning(text)) => return Some(json!({ "reasoning_content": text })),
        Delta::Piece(Piece::Text(text)) => return Some(json!({ "content": text })),
        Delta::Piece(Piece::Call(nth, call)) => {
            let arguments = arguments_text(&call.arguments);
            (nth, call_json(running, choice, nth, &call.name, &arguments))
        }
        Delta::CallStart(nth, name) => (nth, call_json(running, choice, nth, &name, "")),
        Delta::Arguments(nth, text) => (nth, json!({ "function": { "arguments": text } })),
        Delta::CallEnd(_) => return None,
    };
    call["index"] = nth.into();
    Some(json!({ "tool_calls": [call] }))
}

fn call_json(running: &Running, choice: usize, nth: usize, name: &str, arguments: &str) -> Value {
    json!({
        "id": running.call_id(choice, nth),
        "type": "function",
        "function": { "name": name, "arguments": arguments },
    })
}

/// `usage` over all answers; each prompt is counted once.
fn usage(answers: &Answers) -> Value {
    let total = total(answers.running.request.choices, &answers.accountings());
    answers.running.with_unseen_images(json!({
        "prompt_tokens": total.prompt,
        "completion_tokens": total.answer,
        "total_tokens": total.prompt + total.answer,
        "prompt_tokens_details": { "cached_tokens": total.cached },
        "completion_tokens_details": { "reasoning_tokens": answers.reasoning_tokens() },
    }))
}

/// What the answers cost, one entry each, once all are complete.
fn accounting_json(answers: &Answers) -> Value {
    let mut entries = Vec::new();
    for (index, accounting) in answers.accountings().into_iter().enumerate() {
        let (mut entry, reuse) = (json!(accounting), answers.reuse(index));
        entry["disk_tokens"] = reuse.disk_tokens.into();
        entry["peer_tokens"] = reuse.peer_tokens.into();
        entry["drafted_tokens"] = reuse.drafted_tokens.into();
        entry["accepted_tokens"] = reuse.accepted_tokens.into();
        if let Some(cycle_tokens) = answers.cycle_tokens(index) {
            entry["ended_by"] = "loop_guard".into();
            entry["cycle_tokens"] = cycle_tokens.into();
        }
        entries.push(entry);
    }
    entries.into()
}

pub(crate) fn chat_logprobs(text: &ModelText, logprobs: &[Scored]) -> Value {
    let entry = |token: u32, logprob: f32| {
        let decoded = text.token_text(token);
        json!({ "token": decoded, "logprob": logprob, "bytes": text.token_bytes(token, &decoded) })
    };
    let item = |(token, logprob): &Scored| {
        let logprob = logprob.as_ref()?;
        let mut item = entry(*token, logprob.logprob);
        item["top_logprobs"] = logprob.top.iter().map(|(token, l)| entry(*token, *l)).collect();
        Some(item)
    };
    json!({ "content": logprobs.iter().filter_map(item).collect::<Vec<_>>(), "refusal": null })
}

fn text_logprobs(text: &ModelText, logprobs: &[Scored]) -> Value {
    let top = |(_, logprob): &Scored| -> Option<serde_json::Map<String, Value>> {
        let named = |(token, l): &(u32, f32)| (text.token_text(*token), json!(l));
        Some(logprob.as_ref()?.top.iter().map(named).collect())
    };
    let own = |(_, logprob): &Scored| Some(logprob.as_ref()?.logprob);
    json!({
        "tokens": logprobs.iter().map(|(token, _)| text.token_text(*token)).collect::<Vec<_>>(),
        "token_logprobs": logprobs.iter().map(own).collect::<Vec<_>>(),
        "top_logprobs": logprobs.iter().map(top).collect::<Vec<_>>(),
    })
}

/// vLLM's shape: null for the first token, and then an object by token id, whose first member is the prompt's own token.
fn add_prompt_logprobs(body: &mut Value, answers: &Answers, choice: usize) {
    let running = &answers.running;
    let Some(text) = running.text.as_ref().filter(|_| running.request.prompt_logprobs.is_some()) else {
        return;
    };
    let position = |(own, logprob): (&u32, &TokenLogprob)| {
        let member = |(token, value): (u32, f32)| {
            // Engines report no rank beyond the listed tokens.
            let rank = logprob.top.iter().position(|(other, _)| *other == token).map(|at| at + 1);
            (
                token.to_string(),
                json!({ "logprob": value, "rank": rank, "decoded_token": text.token_text(token) }),
            )
        };
        let tokens = [(*own, logprob.logprob)].into_iter().chain(logprob.top.iter().copied());
        Value::Object(tokens.map(member).collect())
    };
    let later = running.prompt(choice).ids.iter().skip(1).zip(answers.prompt_logprobs(choice));
    body["prompt_logprobs"] = [Value::Null].into_iter().chain(later.map(position)).collect();
}
