//! Answers as Anthropic's messages have them.

use serde_json::{Value, json};

use crate::http::error::{Dialect, ErrorReply};
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::answers::{Answers, Ending, Event};
use crate::pipeline::respond::{Format, WholeAnswer};
use crate::pipeline::running::Running;
use crate::request::tools::arguments_text;
use crate::telemetry::usage::total;

/// Writes the one answer of a request.
#[derive(Debug, Default)]
pub(crate) struct MessagesFormat {
    /// Number of the block that is open or comes next.
    index: usize,
    open: Option<Block>,
    end: Option<Ending>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Block {
    Thinking,
    Text,
    ToolUse,
}

impl Format for MessagesFormat {
    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let running = &answers.running;
        let Some(choice) = choices.first() else {
            return Value::Null;
        };
        let block = |piece: &Piece| match piece {
            Piece::Reasoning(text) => json!({ "type": "thinking", "thinking": text, "signature": "" }),
            Piece::Text(text) => json!({ "type": "text", "text": text }),
            Piece::Call(nth, call) => tool_use(running, *nth, &call.name, call.arguments.clone()),
        };
        let mut message = message(running);
        message["content"] = choice.pieces.iter().map(block).collect();
        let (reason, stop) = stop_reason(&choice.ending);
        message["stop_reason"] = reason.into();
        message["stop_sequence"] = stop;
        message["usage"] = usage(answers);
        message
    }

    fn begin(&mut self, running: &Running) -> String {
        let mut message = message(running);
        message["usage"] = running.with_unseen_images(json!({
            "input_tokens": running.prompt_tokens(),
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": 0,
            "output_tokens": 0,
        }));
        event("message_start", json!({ "message": message }))
    }

    fn event(&mut self, answers: &Answers, happened: Event) -> String {
        match happened {
            Event::More { deltas, .. } => {
                let deltas = deltas.into_iter();
                deltas.map(|delta| self.step(&answers.running, delta)).collect()
            }
            Event::End(_, ending) => {
                self.end = Some(ending);
                // Clients run a call when its block stops, so the block of one that was cut never does.
                self.open.take_if(|open| *open == Block::ToolUse);
                self.close()
            }
            Event::Complete => {
                let (reason, stop) = stop_reason(self.end.as_ref().unwrap_or(&Ending::Stop));
                let delta = json!({ "stop_reason": reason, "stop_sequence": stop });
                let last = event("message_delta", json!({ "delta": delta, "usage": usage(answers) }));
                last + &event("message_stop", json!({}))
            }
            Event::Failed(failure) => {
                let body = ErrorReply::from(&failure).body(Dialect::Anthropic);
                format!("event: error\ndata: {body}\n\n")
            }
            Event::KeepAlive => event("ping", json!({})),
        }
    }
}

impl MessagesFormat {
    fn step(&mut self, running: &Running, delta: Delta) -> String {
        match delta {
            Delta::Piece(Piece::Reasoning(text)) => {
                let start = json!({ "type": "thinking", "thinking": "", "signature": "" });
                let begun = self.open(Block::Thinking, &start);
                begun + &self.delta(json!({ "type": "thinking_delta", "thinking": text }))
            }
            Delta::Piece(Piece::Text(text)) => {
                let begun = self.open(Block::Text, &json!({ "type": "text", "text": "" }));
                begun + &self.delta(json!({ "type": "text_delta", "text": text }))
            }
            Delta::Piece(Piece::Call(nth, call)) => {
                let mut out = self.open(Block::ToolUse, &tool_use(running, nth, &call.name, json!({})));
                out.push_str(&self.arguments(&arguments_text(&call.arguments)));
                out + &self.close()
            }
            Delta::CallStart(nth, name) => {
                self.open(Block::ToolUse, &tool_use(running, nth, &name, json!({})))
            }
            Delta::Arguments(_, text) => self.arguments(&text),
            Delta::CallEnd(_) => self.close(),
        }
    }

    fn arguments(&self, text: &str) -> String {
        self.delta(json!({ "type": "input_json_delta", "partial_json": text }))
    }

    fn open(&mut self, block: Block, start: &Value) -> String {
        if self.open == Some(block) {
            return String::new();
        }
        let closed = self.close();
        self.open = Some(block);
        closed + &self.start(start)
    }

    fn close(&mut self) -> String {
        match self.open.take() {
            Some(_) => self.stop(),
            None => String::new(),
        }
    }

    fn start(&self, block: &Value) -> String {
        event("content_block_start", json!({ "index": self.index, "content_block": block }))
    }

    fn delta(&self, delta: Value) -> String {
        event("content_block_delta", json!({ "index": self.index, "delta": delta }))
    }

    fn stop(&mut self) -> String {
        self.index += 1;
        event("content_block_stop", json!({ "index": self.index - 1 }))
    }
}

fn event(name: &str, fields: Value) -> String {
    let mut data = json!({ "type": name });
    if let (Some(data), Value::Object(fields)) = (data.as_object_mut(), fields) {
        data.extend(fields);
    }
    format!("event: {name}\ndata: {data}\n\n")
}

fn message(running: &Running) -> Value {
    json!({
        "id": format!("msg_{}", running.id),
        "type": "message",
        "role": "assistant",
        "model": running.request.model,
        "content": [],
        "stop_reason": null,
        "stop_sequence": null,
    })
}

fn tool_use(running: &Running, nth: usize, name: &str, input: Value) -> Value {
    json!({
        "type": "tool_use",
        "id": format!("toolu_{}", running.call_id(0, nth)),
        "name": name,
        "input": input,
    })
}

fn stop_reason(ending: &Ending) -> (&'static str, Value) {
    match ending {
        Ending::Stop => ("end_turn", Value::Null),
        Ending::Calls => ("tool_use", Value::Null),
        Ending::StopString(stop) => ("stop_sequence", stop.as_str().into()),
        Ending::Length => ("max_tokens", Value::Null),
    }
}

/// Tokens from the cache are counted apart.
fn usage(answers: &Answers) -> Value {
    let total = total(1, &answers.accountings());
    answers.running.with_unseen_images(json!({
        "input_tokens": total.prompt.saturating_sub(total.cached),
        "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": total.cached,
        "output_tokens": total.answer,
    }))
}
