//! JSON as models write it: with raw control characters, trailing commas, keys without quotes, Python's literals, or
//! Gemma's quotes.

use serde_json::{Number, Value};

use super::cursor::{Cursor, Halt, require};
use super::draft::Draft;

/// Gemma's token at both ends of a string. Nothing is escaped between them.
pub(super) const TOKEN_QUOTE: &str = "<|\"|>";
const QUOTES: [&str; 3] = ["\"", "'", TOKEN_QUOTE];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Value,
    Key,
    Colon,
    /// Behind a value.
    Comma,
    Quoted {
        quote: &'static str,
        is_key: bool,
    },
    Bare {
        is_key: bool,
    },
}

/// Reads one value into a draft.
#[derive(Debug, Default)]
pub(super) struct JsonReader {
    state: State,
    /// The closing bracket of each open container, and whether it has had a comma.
    open: Vec<(char, bool)>,
    /// The key or unquoted value that is being read.
    token: String,
    /// Whether strings may lack quotes, as in Gemma's calls.
    has_bare_strings: bool,
    /// Whether the outermost object is Python's keyword arguments.
    has_keywords: bool,
    follows_bare_string: bool,
    follows_token_quote: bool,
    /// Whether the current string has an escape other than a quote's, and a backslash that is no escape.
    has_escape: bool,
    has_stray_backslash: bool,
}

impl JsonReader {
    pub(super) fn with_bare_strings() -> Self {
        Self { has_bare_strings: true, ..Self::default() }
    }

    /// Reads `key=value, key=value)` as an object.
    pub(super) fn of_keywords(draft: &mut Draft) -> Result<Self, Halt> {
        draft.open(true)?;
        Ok(Self { state: State::Key, open: vec![(')', true)], has_keywords: true, ..Self::default() })
    }

    /// The character behind a key, if the innermost container has keys.
    fn key_end(&self) -> Option<&'static str> {
        match self.open.as_slice() {
            [_] if self.has_keywords => Some("="),
            [.., ('}', _)] => Some(":"),
            _ => None,
        }
    }

    /// Makes one step, and returns whether the value is complete.
    pub(super) fn step(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<bool, Halt> {
        let state = self.state;
        match state {
            State::Quoted { quote, is_key } => self.quoted(quote, is_key, text, draft)?,
            State::Bare { is_key } => self.bare(is_key, text, draft)?,
            _ if text.skip_space()? => {}
            State::Colon => {
                text.expect(self.key_end().ok_or(Halt::Broken)?)?;
                self.key(draft)?;
            }
            _ if self.close(text, draft)? => {}
            State::Comma => {
                require(text.eat(",")? || self.follows_token_quote)?;
                let (_, has_comma) = self.open.last_mut().ok_or(Halt::Broken)?;
                *has_comma = true;
                self.state = if self.key_end().is_some() { State::Key } else { State::Value };
            }
            State::Key | State::Value => self.begin(text, draft)?,
        }
        Ok(self.state == State::Comma && self.open.is_empty())
    }

    fn close(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<bool, Halt> {
        let next = text.peek()?;
        let Some(&(bracket, has_comma)) = self.open.last().filter(|(bracket, _)| next == Some(*bracket))
        else {
            return Ok(false);
        };
        require(self.key_end().is_none() || self.state != State::Value)?;
        // `(1)` is no tuple.
        require(bracket != ')' || has_comma || self.state == State::Value)?;
        text.take()?;
        draft.close()?;
        self.open.pop();
        (self.follows_bare_string, self.follows_token_quote) = (false, false);
        self.state = State::Comma;
        Ok(true)
    }

    fn begin(&mut self, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<(), Halt> {
        let is_key = self.state == State::Key;
        for quote in QUOTES {
            if text.eat(quote)? {
                if !is_key {
                    draft.open_string();
                }
                (self.has_escape, self.has_stray_backslash) = (false, false);
                self.follows_bare_string = false;
                self.state = State::Quoted { quote, is_key };
                return Ok(());
            }
        }
        let bracket = match text.peek()? {
            Some('{') if !is_key => '}',
            Some('[') if !is_key => ']',
            Some('(') if !is_key => ')',
            _ => {
                self.follows_token_quote = false;
                self.state = State::Bare { is_key };
                return Ok(());
            }
        };
        text.take()?;
        draft.open(bracket == '}')?;
        self.open.push((bracket, false));
        self.follows_bare_string = false;
        self.state = if bracket == '}' { State::Key } else { State::Value };
        Ok(())
    }

    fn key(&mut self, draft: &mut Draft) -> Result<(), Halt> {
        let key = std::mem::take(&mut self.token);
        // In `{text:ripe, see: row 4}` the comma may be a part of the text.
        if std::mem::take(&mut self.follows_bare_string) {
            require(draft.container_types().declares(&key) != Some(false))?;
        }
        self.state = State::Value;
        draft.key(&key)
    }

    fn quoted(
        &mut self,
        quote: &str,
        is_key: bool,
        text: &mut Cursor<'_>,
        draft: &mut Draft,
    ) -> Result<(), Halt> {
        if text.eat(quote)? {
            if !is_key {
                draft.close_string();
            }
            self.follows_token_quote = quote == TOKEN_QUOTE;
            self.state = if is_key { State::Colon } else { State::Comma };
            return Ok(());
        }
        let character = match text.take()? {
            '\\' if quote != TOKEN_QUOTE => self.escape(quote == "'" || self.has_keywords, text)?,
            character => character,
        };
        if is_key {
            self.token.push(character)
        } else {
            draft.character(character)
        }
        Ok(())
    }

    /// Reads what follows a backslash. One that escapes nothing stays, as in the pattern `\d+`.
    fn escape(&mut self, is_python: bool, text: &mut Cursor<'_>) -> Result<char, Halt> {
        let mut ahead = *text;
        let letter = ahead.take()?;
        let character = match letter {
            '"' | '\\' => Some(letter),
            '\'' if is_python => Some(letter),
            // The shell's `'it'\''s'` needs the backslash, and `it\'s` does not.
            '\'' => return Err(Halt::Broken),
            '/' if !is_python => Some(letter),
            'u' => Some(unicode(&mut ahead)?),
            'x' if is_python => Some(char::from_u32(hex(&mut ahead, 2)?).ok_or(Halt::Broken)?),
            'U' if is_python => Some(char::from_u32(hex(&mut ahead, 8)?).ok_or(Halt::Broken)?),
            'a' | 'v' | 'N' | '0'..='7' | '\n' if is_python => return Err(Halt::Broken),
            'n' => Some('\n'),
            't' => Some('\t'),
            'r' => Some('\r'),
            'b' => Some('\u{8}'),
            'f' => Some('\u{c}'),
            _ => None,
        };
        self.has_escape |= character.is_some() && !matches!(letter, '"' | '\'');
        self.has_stray_backslash |= character.is_none();
        // In `C:\docs\new` and `\\server\share` the other backslashes are no escapes either.
        require(!(self.has_escape && self.has_stray_backslash))?;
        let Some(character) = character else {
            return Ok('\\');
        };
        *text = ahead;
        Ok(character)
    }

    fn bare(&mut self, is_key: bool, text: &mut Cursor<'_>, draft: &mut Draft) -> Result<(), Halt> {
        let bracket = self.open.last().map(|(bracket, _)| *bracket);
        let key_end = self.key_end().unwrap_or_default();
        let is_end =
            |next: char| if is_key { key_end.contains(next) } else { next == ',' || Some(next) == bracket };
        if text.peek()?.is_some_and(|next| !is_end(next)) {
            let next = text.take()?;
            let is_plain = next.is_alphanumeric() || next.is_whitespace() || "_-+.$".contains(next);
            require(is_plain || (self.has_bare_strings && !",{}[]<\"".contains(next)))?;
            self.token.push(next);
            return Ok(());
        }
        let token = std::mem::take(&mut self.token);
        let token = token.trim_end();
        require(!token.is_empty())?;
        if is_key {
            require(!token.contains('\n') && (self.has_bare_strings || !token.contains(' ')))?;
            token.clone_into(&mut self.token);
            self.state = State::Colon;
            return Ok(());
        }
        let is_text = |json: &str| {
            let value = serde_json::from_str(json).unwrap_or_default();
            self.has_bare_strings
                && !(token == "null" && draft.value_types().is_only_text())
                && draft.value_types().prefers_text(json, &value)
        };
        match literal(token).filter(|json| !is_text(json)) {
            Some(json) => draft.value(json),
            None => {
                // In `{path:a.rs lines:3}` a comma may be missing.
                let mut later_words = token.split_whitespace().skip(1);
                require(self.has_bare_strings && !later_words.any(|word| word.contains(':')))?;
                draft.string(token);
                self.follows_bare_string = true;
            }
        }
        self.state = State::Comma;
        Ok(())
    }
}

/// The JSON of a number or constant.
fn literal(token: &str) -> Option<&str> {
    match token {
        "true" | "True" => Some("true"),
        "false" | "False" => Some("false"),
        "null" | "None" => Some("null"),
        _ => token.parse::<Number>().is_ok().then_some(token),
    }
}

fn hex(text: &mut Cursor<'_>, digits: usize) -> Result<u32, Halt> {
    (0..digits).try_fold(0, |code, _| Ok(code << 4 | text.take()?.to_digit(16).ok_or(Halt::Broken)?))
}

/// Reads the digits of `\u`, and the second half of a surrogate pair.
fn unicode(text: &mut Cursor<'_>) -> Result<char, Halt> {
    let mut units = vec![hex(text, 4)? as u16];
    if (0xd800..0xdc00).contains(&units[0]) {
        text.expect("\\u")?;
        units.push(hex(text, 4)? as u16);
    }
    char::decode_utf16(units).next().and_then(Result::ok).ok_or(Halt::Broken)
}

/// Reads a complete text that holds one value and nothing else.
pub(super) fn read_into(text: &str, draft: &mut Draft) -> Result<(), Halt> {
    let mut text = Cursor { rest: text, is_last: true };
    let mut reader = JsonReader::default();
    while !reader.step(&mut text, draft)? {}
    require(text.rest.trim().is_empty())
}

/// As [`read_into`]; returns the value with its JSON.
pub(super) fn read(text: &str) -> Option<(Value, String)> {
    let mut draft = Draft::default();
    read_into(text, &mut draft).ok()?;
    Some((serde_json::from_str(draft.json()).ok()?, draft.json().to_owned()))
}

/// Reads arguments that are the rest of a call, and returns whether the call is complete.
pub(super) fn arguments(
    reader: &mut JsonReader,
    text: &mut Cursor<'_>,
    draft: &mut Draft,
) -> Result<bool, Halt> {
    if draft.is_closed() {
        return require_end(*text).map(|()| true);
    }
    if draft.json().is_empty() {
        match text.peek()? {
            None => return read_into("{}", draft).map(|()| true),
            Some(next) => require(next == '{' || next.is_whitespace())?,
        }
    }
    reader.step(text, draft).map(|_| false)
}

/// Fails if a string or member follows the last brace: that brace came too early, and a part of the arguments is missing.
pub(super) fn require_end(mut text: Cursor<'_>) -> Result<(), Halt> {
    let skipped = text.take_while(|next| next.is_whitespace() || ",}]".contains(next))?;
    let is_new_paragraph = skipped.contains('\n') && !skipped.contains(',');
    let is_quoted = text.sees_any(&QUOTES)?;
    let key = text.take_while(|next| next.is_alphanumeric() || next == '_')?;
    let is_member = skipped.contains(',') && key != "call" && text.sees(":")?;
    require(is_new_paragraph || !(is_quoted || is_member))
}
