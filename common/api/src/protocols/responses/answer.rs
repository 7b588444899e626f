//! Answers as OpenAI's responses have them: a list of items, each with its events.

use pomona_text::Call;
use serde_json::{Map, Value, json};

use super::history::Recorder;
use super::object::{Item, Kind, finished, repeated, response, response_id, status_of};
use super::tools::{ClientTool, ClientTools, InputDecoder};
use crate::http::error::ErrorReply;
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::answers::{Answers, Ending, Event};
use crate::pipeline::respond::{Format, WholeAnswer};
use crate::pipeline::running::Running;
use crate::request::size::Size;
use crate::request::tools::arguments_text;

/// Writes the one answer of a request.
#[derive(Debug)]
pub(crate) struct ResponsesFormat {
    repeated: Value,
    repeated_size: Size,
    tools: ClientTools,
    recorder: Option<Recorder>,
    /// Id of a stream that has begun and is not stored yet.
    unstored: Option<String>,
    /// Number of the next event.
    sequence: u64,
    /// Items that are done.
    output: Vec<Value>,
    open: Option<Item>,
    /// Decodes the input of the open call of a custom tool.
    input: Option<InputDecoder>,
    end: Option<Ending>,
}

impl ResponsesFormat {
    pub(super) fn new(fields: Map<String, Value>, tools: ClientTools, recorder: Option<Recorder>) -> Self {
        let repeated = repeated(fields, recorder.is_some());
        Self {
            repeated_size: Size::of_value(&repeated),
            repeated,
            tools,
            recorder,
            unstored: None,
            sequence: 0,
            output: Vec::new(),
            open: None,
            input: None,
            end: None,
        }
    }

    /// What it holds of its request.
    pub(super) fn size(&self) -> Size {
        let pending_bytes = self.recorder.as_ref().map_or(0, Recorder::pending_bytes);
        Size { bytes: self.repeated_size.bytes + pending_bytes, ..self.repeated_size }
    }
}

/// A client that interrupts a stream may refer to what it has got.
impl Drop for ResponsesFormat {
    fn drop(&mut self) {
        self.store();
    }
}

impl Format for ResponsesFormat {
    fn accept(&mut self) -> Size {
        if let Some(recorder) = &mut self.recorder {
            recorder.store_input();
        }
        self.size()
    }

    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let running = &answers.running;
        let Some(choice) = choices.first() else {
            return Value::Null;
        };
        let item = |(index, piece): (usize, &Piece)| {
            let (mut item, text) = match piece {
                Piece::Reasoning(text) => (Item::of_text(running, index, Kind::Reasoning), text.clone()),
                Piece::Text(text) => (Item::of_text(running, index, Kind::Message), text.clone()),
                Piece::Call(nth, call) => {
                    let item = Item::of_call(running, &self.tools, *nth, &call.name);
                    let text = match item.kind {
                        Kind::Function => choice.arguments(*nth, call),
                        kind => call_text(kind, call),
                    };
                    (item, text)
                }
            };
            item.text = text;
            if item.kind.has_part() && index + 1 == choice.pieces.len() {
                item.to_json(status_of(&choice.ending))
            } else {
                item.to_json("completed")
            }
        };
        let output: Vec<Value> = choice.pieces.iter().enumerate().map(item).collect();
        if let Some(recorder) = &self.recorder {
            recorder.response(&response_id(running), &output);
        }
        finished(answers, &self.repeated, &output, &choice.ending)
    }

    fn begin(&mut self, running: &Running) -> String {
        self.unstored = Some(response_id(running));
        let response = response(running, &self.repeated, "in_progress", &[]);
        let created = self.emit("response.created", json!({ "response": response }));
        created + &self.emit("response.in_progress", json!({ "response": response }))
    }

    fn event(&mut self, answers: &Answers, happened: Event) -> String {
        let running = &answers.running;
        match happened {
            Event::More { deltas, .. } => {
                let deltas = deltas.into_iter();
                deltas.map(|delta| self.delta(running, delta)).collect()
            }
            Event::End(_, ending) => {
                // Clients run a call when its item is done, so one that was cut never is.
                self.open.take_if(|open| !open.kind.has_part());
                let status = status_of(&ending);
                self.end = Some(ending);
                self.close(status)
            }
            Event::Complete => {
                self.store();
                let ending = self.end.take().unwrap_or(Ending::Stop);
                let response = finished(answers, &self.repeated, &self.output, &ending);
                let name = format!("response.{}", status_of(&ending));
                self.emit(&name, json!({ "response": response }))
            }
            Event::Failed(failure) => {
                let error = ErrorReply::from(&failure);
                let mut response = response(running, &self.repeated, "failed", &self.output);
                response["error"] = json!({ "code": error.code, "message": error.message });
                self.emit("response.failed", json!({ "response": response }))
            }
            Event::KeepAlive => {
                // SDKs replace their snapshot with this one, and add the next delta to its open item.
                let mut output = self.output.clone();
                output.extend(self.open.as_ref().map(|open| open.to_json("in_progress")));
                let response = response(running, &self.repeated, "in_progress", &output);
                self.emit("response.in_progress", json!({ "response": response }))
            }
        }
    }
}

impl ResponsesFormat {
    fn delta(&mut self, running: &Running, delta: Delta) -> String {
        match delta {
            Delta::Piece(Piece::Reasoning(text)) => self.text(running, Kind::Reasoning, &text),
            Delta::Piece(Piece::Text(text)) => self.text(running, Kind::Message, &text),
            Delta::Piece(Piece::Call(nth, call)) => {
                self.start_call(running, nth, &call.name) + &self.end_call(&call)
            }
            Delta::CallStart(nth, name) => self.start_call(running, nth, &name),
            Delta::Arguments(_, json) => {
                let input = self.input.as_mut().map(|input| input.push(&json));
                self.append(&input.unwrap_or(json))
            }
            Delta::CallEnd(call) => self.end_call(&call),
        }
    }

    fn text(&mut self, running: &Running, kind: Kind, text: &str) -> String {
        let mut out = String::new();
        if self.open.as_ref().is_none_or(|open| open.kind != kind) {
            out = self.close("completed");
            out.push_str(&self.add(Item::of_text(running, self.output.len(), kind)));
        }
        out + &self.append(text)
    }

    fn start_call(&mut self, running: &Running, nth: usize, name: &str) -> String {
        let item = Item::of_call(running, &self.tools, nth, name);
        self.input = (item.kind == Kind::Custom).then(InputDecoder::default);
        self.close("completed") + &self.add(item)
    }

    fn end_call(&mut self, call: &Call) -> String {
        let Some(open) = &mut self.open else {
            return String::new();
        };
        let whole = call_text(open.kind, call);
        let out = match whole.strip_prefix(open.text.as_str()) {
            Some(rest) => self.append(rest),
            // Streamed arguments are whole, and differ only in their spelling.
            None if open.kind == Kind::Function => String::new(),
            None => {
                open.text = whole;
                String::new()
            }
        };
        out + &self.close("completed")
    }

    /// Opens an item.
    fn add(&mut self, item: Item) -> String {
        let mut added = item.to_json("in_progress");
        if item.kind.has_part() {
            added["content"] = json!([]);
        }
        let mut out = self.item_event("response.output_item.added", json!({ "item": added }));
        if item.kind.has_part() {
            let fields = json!({ "item_id": item.head["id"], "content_index": 0, "part": item.part() });
            out.push_str(&self.item_event("response.content_part.added", fields));
        }
        self.open = Some(item);
        out
    }

    /// Adds text to the open item.
    fn append(&mut self, text: &str) -> String {
        let Some(open) = self.open.as_mut().filter(|_| !text.is_empty()) else {
            return String::new();
        };
        open.text.push_str(text);
        let name = format!("{}.delta", open.kind.events().0);
        let mut fields = text_fields(open);
        fields["delta"] = text.into();
        self.item_event(&name, fields)
    }

    /// Ends the open item.
    fn close(&mut self, status: &str) -> String {
        let Some(open) = self.open.take() else {
            return String::new();
        };
        let (prefix, field) = open.kind.events();
        let mut fields = text_fields(&open);
        fields[field] = open.text.as_str().into();
        if !open.kind.has_part() {
            fields["name"] = open.head["name"].clone();
        }
        let mut out = self.item_event(&format!("{prefix}.done"), fields);
        if open.kind.has_part() {
            let fields = json!({ "item_id": open.head["id"], "content_index": 0, "part": open.part() });
            out.push_str(&self.item_event("response.content_part.done", fields));
        }
        let item = open.to_json(status);
        out.push_str(&self.item_event("response.output_item.done", json!({ "item": item })));
        if let Some(recorder) = &self.recorder {
            recorder.item(&item);
        }
        self.output.push(item);
        out
    }

    /// Stores a stream as far as it came, without half a call.
    fn store(&mut self) {
        let open = self.open.take().filter(|open| open.kind.has_part());
        self.output.extend(open.map(|open| open.to_json("incomplete")));
        if let (Some(recorder), Some(id)) = (&self.recorder, self.unstored.take()) {
            recorder.response(&id, &self.output);
        }
    }

    /// An event of the item that comes next in the output.
    fn item_event(&mut self, name: &str, mut fields: Value) -> String {
        fields["output_index"] = self.output.len().into();
        self.emit(name, fields)
    }

    fn emit(&mut self, name: &str, fields: Value) -> String {
        let mut data = json!({ "type": name, "sequence_number": self.sequence });
        self.sequence += 1;
        if let (Some(data), Value::Object(fields)) = (data.as_object_mut(), fields) {
            data.extend(fields);
        }
        format!("event: {name}\ndata: {data}\n\n")
    }
}

/// The fields that all events of an item's text have.
fn text_fields(item: &Item) -> Value {
    let mut fields = json!({ "item_id": item.head["id"] });
    if item.kind.has_part() {
        fields["content_index"] = 0.into();
    }
    if item.kind == Kind::Message {
        fields["logprobs"] = json!([]);
    }
    fields
}

fn call_text(kind: Kind, call: &Call) -> String {
    match kind {
        Kind::Custom => ClientTool::input(&call.arguments),
        _ => arguments_text(&call.arguments),
    }
}
