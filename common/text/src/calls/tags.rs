//! Calls with a tag for each argument. Values are not escaped, so the tool's schema gives their types, and a tag ends a
//! value only if the text behind it continues the call.

use super::cursor::{Cursor, Halt, require};
use super::draft::Draft;
use super::json::{self, JsonReader};

/// The usual tags around calls.
pub(crate) const OPEN: &str = "<tool_call>";
pub(crate) const CLOSE: &str = "</tool_call>";
/// Qwen's tags around one call.
pub(crate) const FUNCTION: &str = "<function=";
pub(crate) const FUNCTION_END: &str = "</function>";
/// GLM's tags around a key and its value.
pub(crate) const KEY_VALUE: [&str; 4] = ["<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"];
/// Muse-Glimmer's tag before calls.
pub(crate) const ATEM_CALLS: &str = "<atem:function_calls>";
/// A longer value is streamed, and has to be of the type that it begins as.
const SHORT_VALUE_BYTES: usize = 128;

/// The tags of a model family.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Dialect {
    /// Around one or more calls.
    pub(super) outer: [&'static str; 2],
    /// Around one call.
    pub(super) call: [&'static str; 2],
    key: [&'static str; 2],
    value: [&'static str; 2],
    /// Whether values stand on lines of their own.
    has_lines: bool,
}

pub(super) const QWEN: Dialect = Dialect {
    outer: [OPEN, CLOSE],
    call: [FUNCTION, FUNCTION_END],
    key: ["<parameter=", ">"],
    value: ["", "</parameter>"],
    has_lines: true,
};

pub(super) const MINIMAX: Dialect = Dialect {
    outer: ["<minimax:tool_call>", "</minimax:tool_call>"],
    call: ["<invoke name=", "</invoke>"],
    key: ["<parameter name=", ">"],
    value: ["", "</parameter>"],
    has_lines: false,
};

pub(super) const ATEM: Dialect = Dialect {
    outer: [ATEM_CALLS, "</atem:function_calls>"],
    call: ["<atem:invoke name=", "</atem:invoke>"],
    key: ["<atem:parameter name=", ">"],
    value: ["", "</atem:parameter>"],
    has_lines: false,
};

pub(super) const GLM: Dialect = Dialect {
    outer: [OPEN, CLOSE],
    call: [OPEN, CLOSE],
    key: [KEY_VALUE[0], KEY_VALUE[1]],
    value: [KEY_VALUE[2], KEY_VALUE[3]],
    has_lines: false,
};

impl Dialect {
    /// Reads the name that follows a call's opening tag.
    fn name<'a>(&self, text: &mut Cursor<'a>) -> Result<Option<&'a str>, Halt> {
        let has_own_tag = self.call != self.outer;
        let name = text.take_while(|next| !"<>\n".contains(next) && (has_own_tag || next != ' '))?;
        let is_name = if has_own_tag {
            text.eat(">")?
        } else {
            text.after_blank()?.sees_any(&[self.key[0], self.call[1]])?
        };
        Ok(is_name.then(|| unquoted(name)))
    }

    /// Reads the tags before a value, and returns its key.
    fn key<'a>(&self, text: &mut Cursor<'a>) -> Result<Option<&'a str>, Halt> {
        if !text.eat(self.key[0])? {
            return Ok(None);
        }
        let key = unquoted(text.take_while(|next| !"<>\n".contains(next))?);
        let is_key =
            text.eat(self.key[1])? && (self.value[0].is_empty() || text.eat_after_blank(self.value[0])?);
        Ok((is_key && !key.is_empty()).then_some(key))
    }
}

fn unquoted(name: &str) -> &str {
    name.trim().trim_matches(['"', '\''])
}

#[derive(Debug)]
enum State {
    /// Before an argument, or the end of the call.
    Between,
    BeforeValue,
    /// In a string that is streamed.
    Text,
    /// In a value whose type is decided at its end.
    Held(String),
    /// In an array or object that is streamed.
    Json(JsonReader),
    AfterJson,
}

/// Reads a call from behind its opening tag.
#[derive(Debug)]
pub(super) struct Tagged {
    dialect: &'static Dialect,
    /// Whether the outer opening tag was written. Qwen 3 Coder leaves it out at times.
    is_enclosed: bool,
    state: State,
    value: Scan,
}

/// What the current value has had so far.
#[derive(Debug, Default)]
struct Scan {
    begins_on_new_line: bool,
    is_at_line_start: bool,
    /// It is within a quoted call, whose tags are text.
    is_in_example: bool,
    has_outer_tag: bool,
    has_key_tag: bool,
    /// It holds a value's closing tag or a call's opening tag, so only its own closing tag can end it.
    needs_end_tag: bool,
}

impl Tagged {
    pub(super) fn begin(
        dialect: &'static Dialect,
        is_enclosed: bool,
        text: &mut Cursor<'_>,
        draft: &mut Draft,
    ) -> Result<Self, Halt> {
        let name = dialect.name(text)?.ok_or(Halt::Broken)?;
        let ahead = text.after_blank()?;
        let has_arguments = ahead.sees(dialect.key[0])?;
        // Otherwise a sentence mentions the tag.
        require(has_arguments || ahead.sees_any(&[dialect.call[1], dialect.outer[1]])?)?;
        draft.set_name(name)?;
        // Any word between the outer tags would be a call of GLM's.
        require(has_arguments || draft.is_known() || dialect.call != dialect.outer)?;
        draft.open(true)?;
        Ok(Self { dialect, is_enclosed, state: State::Between, value: Scan::default() })
    }

    /// The length of the unread text up to the call's closing tag, if that text closes the last value and the call.
    pub(super) fn closing_length(&self, unread: &str) -> Option<usize> {
        let rest = unread.trim_start().strip_prefix(self.dialect.value[1])?;
        let rest = rest.trim_start().strip_prefix(self.dialect.call[1])?;
        Some(unread.len() - rest.len())
    }

    /// Makes one step, and returns whether the call is complete.
    pub(super) fn step(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<bool, Halt> {
        let dialect = self.dialect;
        match &mut self.state {
            State::Between | State::AfterJson if text.skip_space()? => {}
            State::Between if text.sees(dialect.outer[1])? || text.eat(dialect.call[1])? => {
                return draft.close().map(|()| true);
            }
            State::Between => {
                draft.key(dialect.key(text)?.ok_or(Halt::Broken)?)?;
                self.state = State::BeforeValue;
            }
            State::BeforeValue => self.begin_value(text, draft)?,
            State::Json(reader) => {
                if reader.step(text, draft)? {
                    self.state = State::AfterJson;
                }
            }
            State::AfterJson => {
                text.eat(dialect.value[1])?;
                self.state = State::Between;
            }
            State::Text | State::Held(_) => self.scan(text, draft)?,
        }
        Ok(false)
    }

    fn begin_value(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<(), Halt> {
        let begins_on_new_line = self.dialect.has_lines && text.eat("\n")?;
        let types = draft.value_types();
        let is_container = text.after_blank()?.sees_any(&["[", "{"])?;
        self.state = if types.is_only_text() && types.is_free_text() {
            State::Text
        } else if self.is_short(*text)? {
            State::Held(String::new())
        } else if !is_container && types.is_free_text() {
            State::Text
        } else if is_container && !types.allows("string") && !types.is_unknown() {
            State::Json(JsonReader::default())
        } else {
            State::Held(String::new())
        };
        if matches!(self.state, State::Text) {
            draft.open_string();
        }
        self.value = Scan { begins_on_new_line, is_at_line_start: begins_on_new_line, ..Scan::default() };
        Ok(())
    }

    fn is_short(&self, mut text: Cursor<'_>) -> Result<bool, Halt> {
        let Dialect { outer, call, key, value, .. } = self.dialect;
        let length = text.rest.len();
        while length - text.rest.len() < SHORT_VALUE_BYTES {
            if text.peek()?.is_none() || text.sees_any(&[value[1], key[0], call[1], outer[1]])? {
                return Ok(true);
            }
            text.take()?;
        }
        Ok(false)
    }

    /// Reads a character of a value, or its end.
    fn scan(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<(), Halt> {
        if let Some(after) = self.value_end(*text, draft)? {
            *text = after;
            match std::mem::replace(&mut self.state, State::Between) {
                State::Held(value) => add_typed(&value, draft),
                _ => draft.close_string(),
            }
            return Ok(());
        }
        let before = text.rest;
        if !self.skip_quoted_tag(text)? {
            text.take()?;
        }
        let read = &before[..before.len() - text.rest.len()];
        self.value.is_at_line_start = read == "\n";
        match &mut self.state {
            State::Held(value) => value.push_str(read),
            _ => read.chars().for_each(|character| draft.character(character)),
        }
        Ok(())
    }

    /// Follows the calls that a value quotes, as a file about them does. Returns whether it has read a tag.
    fn skip_quoted_tag(&mut self, text: &mut Cursor<'_>) -> Result<bool, Halt> {
        let Dialect { outer, call, key, value, .. } = self.dialect;
        self.value.needs_end_tag |= call != outer && text.sees(call[0])?;
        let mut ahead = *text;
        if ahead.eat(call[0])? && self.dialect.name(&mut ahead)?.is_some() && ahead.eat_after_blank(key[0])? {
            self.value.is_in_example = true;
        } else if self.value.is_in_example && text.eat(call[1])? {
            self.value.is_in_example = false;
            return Ok(true);
        } else if text.sees(outer[0])? {
            self.value.has_outer_tag = true;
        } else if text.eat(outer[1])? {
            self.value.has_outer_tag = false;
            return Ok(true);
        } else if text.sees(key[0])? {
            self.value.has_key_tag = true;
        } else if text.sees(value[1])? {
            self.value.needs_end_tag = true;
        }
        Ok(false)
    }

    /// The position behind the value, if that ends here.
    fn value_end<'a>(&self, mut text: Cursor<'a>, draft: &Draft) -> Result<Option<Cursor<'a>>, Halt> {
        if self.value.is_in_example || !matches!(text.peek()?, Some('<' | '\n')) {
            return Ok(None);
        }
        let has_line_break = text.eat("\n")?;
        if text.eat(self.dialect.value[1])? {
            let is_end = (self.dialect.has_lines || !has_line_break) && self.continues_call(text, draft)?;
            return Ok(is_end.then_some(text));
        }
        let is_end = self.lacks_end_tag(text, has_line_break || self.value.is_at_line_start, draft)?;
        // The value may as well have ended at a tag that it holds.
        require(!(is_end && self.value.needs_end_tag))?;
        Ok(is_end.then_some(text))
    }

    /// Whether the text behind a value's closing tag belongs to the call.
    fn continues_call(&self, text: Cursor<'_>, draft: &Draft) -> Result<bool, Halt> {
        let Dialect { outer, call, key, .. } = self.dialect;
        let mut next = text.after_blank()?;
        if next.sees(key[0])? {
            let is_foreign = |key| draft.container_types().declares(key) == Some(false);
            Ok(!(self.value.has_key_tag && self.dialect.key(&mut next)?.is_none_or(is_foreign)))
        } else if next.eat(call[1])? {
            Ok(!self.is_enclosed || call == outer || next.ends_or_sees(&[outer[1], outer[0], call[0]])?)
        } else {
            self.ends_answer(next)
        }
    }

    /// Whether another of the tool's arguments, or the end of the call, is next although the value was not closed.
    fn lacks_end_tag(&self, text: Cursor<'_>, is_at_line_start: bool, draft: &Draft) -> Result<bool, Halt> {
        let Dialect { outer, call, .. } = self.dialect;
        let mut next = text;
        if let Some(key) = self.dialect.key(&mut next)? {
            let types = draft.container_types();
            let is_argument = if is_at_line_start {
                types.declares(key) != Some(false)
            } else {
                types.requires(key) && (!self.value.begins_on_new_line || next.sees("\n")?)
            };
            return Ok(is_argument && !draft.has_key(key));
        }
        let mut next = text;
        if call != outer && next.eat(call[1])? {
            // A call that follows directly may be a part of the value.

            Ok(next.ends_or_sees(&[])? || self.ends_answer(next.after_blank()?)?)
        } else {
            Ok(!self.value.has_outer_tag && self.ends_answer(next)?)
        }
    }

    /// Whether the outer closing tag is next, and no text but another call follows it.
    fn ends_answer(&self, mut text: Cursor<'_>) -> Result<bool, Halt> {
        let Dialect { outer, call, .. } = self.dialect;
        Ok(text.eat(outer[1])? && text.ends_or_sees(&[outer[0], call[0]])?)
    }
}

/// Adds a value with the type that the schema gives it. A text that is of no such type stays as it is.
fn add_typed(text: &str, draft: &mut Draft) {
    let types = draft.value_types();
    let is_json =
        || serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() || ["True", "False"].contains(&text);
    let read = json::read(text)
        .filter(|(value, _)| if types.is_unknown() { is_json() } else { !types.prefers_text(text, value) });
    match read {
        Some((_, json)) => draft.value(&json),
        None => draft.string(text),
    }
}
