//! Finds calls among text, and drives the reader of each one's format.

use std::sync::Arc;

use serde_json::Value;

use super::cursor::{Cursor, Halt};
use super::draft::Draft;
use super::envelope::{Envelope, Evidence, FENCE, GRANITE_LIST, NEMOTRON_LIST};
use super::json::{self, JsonReader};
use super::part::{Part, Trimmer, append};
use super::tags::{ATEM, CLOSE, Dialect, FUNCTION, GLM, MINIMAX, OPEN, QWEN, Tagged};
use super::{gemma, mistral, python};

/// What precedes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Opening {
    ToolCall,
    /// `<function=` without `<tool_call>` before it.
    Function,
    /// The outer tag of a dialect with `invoke` tags.
    Invoke(&'static Dialect),
    Gemma,
    Mistral,
    Python,
    /// A mark before a list of JSON objects.
    List,
    /// The beginning of the answer.
    Nothing,
}

const OPENINGS: [(&str, Opening); 9] = [
    (OPEN, Opening::ToolCall),
    (FUNCTION, Opening::Function),
    (MINIMAX.outer[0], Opening::Invoke(&MINIMAX)),
    (ATEM.outer[0], Opening::Invoke(&ATEM)),
    (gemma::OPEN, Opening::Gemma),
    (mistral::CALLS, Opening::Mistral),
    (python::OPEN, Opening::Python),
    (GRANITE_LIST, Opening::List),
    (NEMOTRON_LIST[0], Opening::List),
];

/// Tags behind the last of some calls.
const CLOSINGS: [&str; 6] =
    [CLOSE, MINIMAX.outer[1], ATEM.outer[1], gemma::CLOSE, python::CLOSE, NEMOTRON_LIST[1]];

impl Opening {
    fn tags(self) -> Option<[&'static str; 2]> {
        match self {
            Opening::ToolCall => Some(QWEN.outer),
            Opening::Function => Some(QWEN.call),
            Opening::Invoke(dialect) => Some(dialect.outer),
            Opening::Python => Some([python::OPEN, python::CLOSE]),
            Opening::Gemma => Some([gemma::OPEN, gemma::CLOSE]),
            Opening::Mistral | Opening::List | Opening::Nothing => None,
        }
    }
}

#[derive(Debug)]
enum State {
    /// Nothing but white space has arrived.
    Start,
    Text,
    /// Behind an opening, before the format is known.
    Header,
    Envelope(Envelope),
    Tagged(Tagged),
    /// In arguments that are the rest of the call.
    Arguments(JsonReader),
    AfterCall,
    /// In the rest of a broken call, within this many opening tags. Calls that its arguments quote are text.
    Broken(usize),
}

/// Separates calls from text while an answer arrives.
#[derive(Debug)]
pub(crate) struct CallReader {
    tools: Arc<[Value]>,
    state: State,
    opening: Opening,
    /// The evidence for an object at the beginning of the answer.
    unmarked: Evidence,
    draft: Draft,
    /// Received, but not read yet.
    unread: String,
    /// The text of the current call, in case it is none.
    markup: String,
    /// White space next to calls is dropped.
    trimmer: Trimmer,
    /// Bytes that were read.
    position: usize,
    /// The position behind the last text that was returned.
    text_end: usize,
}

impl CallReader {
    /// A reader for an answer to a request with these tools.
    pub(crate) fn new(tools: Arc<[Value]>) -> Self {
        Self {
            draft: Draft::new(tools.clone()),
            tools,
            state: State::Start,
            opening: Opening::Nothing,
            unmarked: Evidence::Bare,
            unread: String::new(),
            markup: String::new(),
            trimmer: Trimmer::default(),
            position: 0,
            text_end: 0,
        }
    }

    /// A reader for an answer that may be JSON of the client's own schema.
    pub(crate) fn beside_typed_answer(tools: Arc<[Value]>) -> Self {
        Self { unmarked: Evidence::Typed, ..Self::new(tools) }
    }

    /// A reader that takes JSON as a call only behind a tag.
    pub(crate) fn of_marked_calls(tools: Arc<[Value]>) -> Self {
        Self { state: State::Text, ..Self::new(tools) }
    }

    /// A reader for a text that is the arguments of this tool.
    pub(crate) fn of_arguments(tools: Arc<[Value]>, name: &str) -> Self {
        let mut reader = Self::of_marked_calls(tools);
        if reader.draft.set_name(name).is_ok() {
            reader.state = State::Arguments(JsonReader::default());
        }
        reader
    }

    #[cfg(test)]
    pub(super) fn unread_bytes(&self) -> usize {
        self.unread.len()
    }

    pub(super) fn text_end(&self) -> usize {
        self.text_end
    }

    pub(crate) fn push(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.unread.push_str(text);
        self.read(false, parts);
    }

    /// Ends an answer that the model ended.
    pub(crate) fn finish(&mut self, parts: &mut Vec<Part>) {
        self.read(true, parts);
        append(parts, Part::Text(self.trimmer.finish()));
    }

    /// Ends an answer that was cut. Half a call is dropped.
    pub(crate) fn cut(&mut self, parts: &mut Vec<Part>) {
        let is_half_call = match &self.state {
            State::Broken(_) => false,
            // A single `<` or `[` is more often text than a tag.
            State::Start | State::Text => self.unread.len() > 1 && self.unread.starts_with(['<', '[']),
            State::AfterCall => true,
            State::Header => self.opening != Opening::Nothing,
            State::Envelope(envelope) if envelope.evidence != Evidence::Marked && !self.draft.is_known() => {
                self.fail(parts);
                false
            }
            State::Envelope(envelope) if !envelope.may_end() => true,
            State::Envelope(_) | State::Arguments(_) => {
                // What is unread may be half a closing tag.
                self.unread.truncate(self.unread.find('<').unwrap_or(self.unread.len()));
                !(self.draft.is_closed() && self.draft.has_name() && !self.unread.contains(','))
            }
            State::Tagged(tagged) => {
                let length = tagged.closing_length(&self.unread);
                self.unread.truncate(length.unwrap_or_default());
                length.is_none()
            }
        };
        if !is_half_call {
            return self.finish(parts);
        }
        self.draft.abort(parts);
        self.draft = Draft::default();
        self.unread.clear();
        self.state = State::Text;
    }

    fn is_in_call(&self) -> bool {
        matches!(self.state, State::Header | State::Envelope(_) | State::Tagged(_) | State::Arguments(_))
    }

    fn read(&mut self, is_last: bool, parts: &mut Vec<Part>) {
        let unread = std::mem::take(&mut self.unread);
        let mut rest = unread.as_str();
        while !rest.is_empty() || (is_last && self.is_in_call()) {
            let mut text = Cursor { rest, is_last };
            match self.step(&mut text, parts) {
                Ok(is_text) => {
                    let read = &rest[..rest.len() - text.rest.len()];
                    self.position += read.len();
                    rest = text.rest;
                    if is_text {
                        self.add_text(read, parts);
                    } else if self.is_in_call() {
                        self.markup.push_str(read);
                        self.draft.stream(parts);
                    }
                }
                Err(Halt::Broken) => self.fail(parts),
                Err(Halt::More) => break,
            }
        }
        self.unread = rest.to_owned();
    }

    /// Makes one step, and returns whether what it has read is text.
    fn step(&mut self, text: &mut Cursor<'_>, parts: &mut Vec<Part>) -> Result<bool, Halt> {
        let is_complete = match &mut self.state {
            State::Start if text.skip_space()? => return Ok(true),
            State::Start => {
                let is_json = !text.sees(mistral::CALLS)? && text.sees_any(&["{", "[", FENCE])?;
                self.state = if is_json { State::Header } else { State::Text };
                false
            }
            State::Text => return self.scan(text),
            // No argument holds this special token.
            State::Broken(_) if text.sees(mistral::CALLS)? => return self.scan(text),
            State::Broken(depth) => {
                match self.opening.tags() {
                    Some([_, close]) if text.eat(close)? => *depth -= 1,
                    Some([open, _]) if text.eat(open)? => *depth += 1,
                    _ => text.take().map(drop)?,
                }
                if *depth == 0 {
                    self.state = State::Text;
                }
                return Ok(true);
            }
            State::AfterCall => self.after_call(text).map(|()| false)?,
            State::Header if text.skip_space()? => false,
            State::Header => {
                self.state = self.header(text)?;
                false
            }
            State::Envelope(envelope) => envelope.step(text, &mut self.draft)?,
            State::Tagged(tagged) => tagged.step(text, &mut self.draft)?,
            State::Arguments(reader) => json::arguments(reader, text, &mut self.draft)?,
        };
        if is_complete {
            self.draft.complete(parts)?;
            self.draft = Draft::new(self.tools.clone());
            self.markup.clear();
            self.trimmer.trim();
            self.state = State::AfterCall;
        }
        Ok(false)
    }

    /// Reads an opening, or a character of text.
    fn scan(&mut self, text: &mut Cursor<'_>) -> Result<bool, Halt> {
        for (tag, opening) in OPENINGS {
            if text.eat(tag)? {
                (self.state, self.opening) = (State::Header, opening);
                return Ok(false);
            }
        }
        text.take().map(|_| true)
    }

    /// Chooses the format, and reads up to the arguments where the name precedes them.
    fn header(&mut self, text: &mut Cursor<'_>) -> Result<State, Halt> {
        let draft = &mut self.draft;
        let mut json = *text;
        let is_fenced = json.eat(FENCE)?;
        if is_fenced {
            json.eat("json")?;
        }
        json.eat_after_blank("[")?;
        if self.opening != Opening::Function && json.eat_after_blank("{")? {
            *text = json;
            return Ok(State::Envelope(Envelope::new(match self.opening {
                Opening::Nothing if is_fenced => Evidence::Fenced,
                Opening::Nothing => self.unmarked,
                _ => Evidence::Marked,
            })));
        }
        match self.opening {
            Opening::Function => Tagged::begin(&QWEN, false, text, draft).map(State::Tagged),
            Opening::ToolCall => {
                let dialect = if text.eat(FUNCTION)? { &QWEN } else { &GLM };
                Tagged::begin(dialect, true, text, draft).map(State::Tagged)
            }
            Opening::Invoke(dialect) => {
                text.expect(dialect.call[0])?;
                Tagged::begin(dialect, true, text, draft).map(State::Tagged)
            }
            Opening::Gemma => {
                draft.set_name(gemma::header(text)?)?;
                Ok(State::Arguments(JsonReader::with_bare_strings()))
            }
            Opening::Mistral => {
                draft.set_name(mistral::header(text)?)?;
                Ok(State::Arguments(JsonReader::default()))
            }
            Opening::Python => {
                draft.set_name(python::header(text)?)?;
                JsonReader::of_keywords(draft).map(State::Arguments)
            }
            Opening::List | Opening::Nothing => Err(Halt::Broken),
        }
    }

    /// Skips separators and closing tags, up to the next call or text.
    fn after_call(&mut self, text: &mut Cursor<'_>) -> Result<(), Halt> {
        for close in CLOSINGS {
            if text.eat(close)? {
                self.state = State::Text;
                return Ok(());
            }
        }
        let next_call: &[&str] = match self.opening {
            Opening::ToolCall => &["{", FUNCTION],
            Opening::Invoke(dialect) => &dialect.call[..1],
            // Any word may be the next name.
            Opening::Python => &[""],
            Opening::Gemma => &[gemma::CALL],
            Opening::Mistral | Opening::List | Opening::Nothing => &["{"],
            Opening::Function => &[],
        };
        // Llama separates calls by semicolons, and small models close a bracket too many.
        if text.peek()?.is_some_and(|next| next.is_whitespace() || ";,}]".contains(next)) {
            text.take()?;
        } else if text.sees_any(next_call)? {
            self.state = State::Header;
        } else if !(self.opening == Opening::ToolCall && text.eat(FENCE)?) {
            self.state = State::Text;
        }
        Ok(())
    }

    /// Returns what was read of the current call as text.
    fn fail(&mut self, parts: &mut Vec<Part>) {
        let draft = std::mem::replace(&mut self.draft, Draft::new(self.tools.clone()));
        draft.abort(parts);
        let markup = std::mem::take(&mut self.markup);
        self.add_text(&markup, parts);
        let is_call = match self.opening {
            Opening::Nothing => draft.is_known(),
            _ => draft.has_name() || !draft.json().is_empty(),
        };
        self.state = if is_call { State::Broken(1) } else { State::Text };
    }

    fn add_text(&mut self, text: &str, parts: &mut Vec<Part>) {
        let trimmed = self.trimmer.push(text);
        if !trimmed.is_empty() {
            self.text_end = self.position - (text.len() - text.trim_end().len());
            append(parts, Part::Text(trimmed));
        }
    }
}
