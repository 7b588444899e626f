//! Fill-in-the-middle prompts: the text before and after a cursor, and other files, between a model's marks.

mod marks;
#[cfg(test)]
mod tests;
mod window;

use crate::{ModelText, TextError};
pub use marks::has_fill_marks;
use marks::{Marks, Order};
use window::Window;

/// Names of the project and of the current file. Editors send neither; these are llama-server's.
const PROJECT_NAME: &str = "myproject\n";
const CURRENT_FILE_NAME: &str = "filename\n";
/// Bytes that are read for each token that may be kept. Code has about four.
const MAX_TOKEN_BYTES: usize = 16;

/// A gap in a text, for a model to fill.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fill {
    pub prefix: String,
    pub suffix: String,
    /// An editor's context, as llama.cpp's `/infill` has it. Only prompts with one are shortened.
    pub context: Option<EditorContext>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EditorContext {
    /// The cursor's line up to the cursor. It follows the prefix.
    pub line: String,
    /// Excerpts of other files, the oldest first.
    pub files: Vec<ContextFile>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContextFile {
    pub name: String,
    pub text: String,
}

impl Fill {
    pub fn new(prefix: String, suffix: String) -> Self {
        Self { prefix, suffix, context: None }
    }

    /// All its texts.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        let context = self.context.iter().flat_map(|context| {
            let files = context.files.iter().flat_map(|file| [&file.name, &file.text]);
            files.chain([&context.line])
        });
        context.chain([&self.prefix, &self.suffix]).map(String::as_str)
    }

    /// Length of all its texts.
    pub fn bytes(&self) -> usize {
        self.texts().map(str::len).sum()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedFill {
    pub ids: Vec<u32>,
    /// Whether text was left out.
    pub is_truncated: bool,
}

/// Tokens of a prompt's parts, without the three marks of the gap.
#[derive(Default)]
struct Parts {
    files: Vec<u32>,
    prefix: Vec<u32>,
    suffix: Vec<u32>,
    is_truncated: bool,
}

impl ModelText {
    /// Whether the vocabulary has the marks of a known family. That does not prove that the model was trained on them.
    pub fn can_fill(&self) -> bool {
        Marks::find(&self.tokenizer, "").is_some()
    }

    /// Tokens that end a filled gap, beside [`ModelText::stop_tokens`].
    pub fn fill_end_tokens(&self) -> Vec<u32> {
        marks::ends(&self.tokenizer)
    }

    /// The special token with exactly this text.
    pub fn special_token(&self, text: &str) -> Option<u32> {
        let id = self.tokenizer.token_to_id(text);
        id.filter(|id| self.tokenizer.is_special(*id))
    }

    /// Encodes a prompt for the model of this name and `context`, in tokens; `None` if the model has no marks.
    ///
    /// # Errors
    /// The tokenizer refuses a text.
    pub fn encode_fill(
        &self,
        fill: &Fill,
        name: &str,
        context: u32,
    ) -> Result<Option<EncodedFill>, TextError> {
        let Some(marks) = Marks::find(&self.tokenizer, name) else {
            return Ok(None);
        };
        let encoder = PlainEncoder::new(self)?;
        let parts = match &fill.context {
            Some(editor) => shortened(&encoder, &marks, (fill, editor), Window::of(context))?,
            None => Parts {
                prefix: encoder.start(&fill.prefix)?,
                suffix: encoder.continuation(&fill.suffix)?,
                ..Parts::default()
            },
        };
        let bos = self.tokenizer.token_to_id(&self.bundle.bos_token);
        let first = self.encode_prompt("")?.first().copied();
        let mut ids = Vec::from_iter(first.filter(|first| Some(*first) == bos));
        ids.extend(parts.files);
        let (prefix, suffix) = ((marks.prefix, parts.prefix), (marks.suffix, parts.suffix));
        let sides = match marks.order {
            Order::PrefixFirst => [prefix, suffix],
            Order::SuffixFirst => [suffix, prefix],
        };
        for (mark, side) in sides {
            ids.push(mark);
            ids.extend(side);
        }
        ids.extend(marks.middle);
        let is_truncated = parts.is_truncated;
        Ok(Some(EncodedFill { ids, is_truncated }))
    }
}

/// Encodes the part of an editor's prompt that fits the window.
fn shortened(
    encoder: &PlainEncoder<'_>,
    marks: &Marks,
    (fill, editor): (&Fill, &EditorContext),
    window: Window,
) -> Result<Parts, TextError> {
    let line_text = last_bytes(&editor.line, (window.prefix + window.suffix) * MAX_TOKEN_BYTES);
    let prefix_text = last_bytes(&fill.prefix, window.prefix * MAX_TOKEN_BYTES);
    let suffix_text = &fill.suffix[..fill.suffix.floor_char_boundary(window.suffix * MAX_TOKEN_BYTES)];
    let line = encoder.continuation(line_text)?;
    // The line takes its tokens from the suffix, so that typing does not move the beginning of the prefix.
    let borrowed = line.len().min(window.suffix);
    let mut prefix = [encoder.start(prefix_text)?, line].concat();
    let mut suffix = encoder.continuation(suffix_text)?;
    let (start, suffix_tokens) = (window.start(&prefix, borrowed), window.suffix - borrowed);
    let (files, has_all_files) = files(encoder, marks, &editor.files, window.files)?;
    let read = line_text.len() + prefix_text.len() + suffix_text.len();
    let is_read = read == editor.line.len() + fill.prefix.len() + fill.suffix.len();
    let is_truncated = start > 0 || suffix.len() > suffix_tokens || !is_read || !has_all_files;
    suffix.truncate(suffix_tokens);
    Ok(Parts { files, prefix: prefix.split_off(start), suffix, is_truncated })
}

/// Encodes the newest files that fit `room` tokens, and the names around them. Also returns whether all fit.
fn files(
    encoder: &PlainEncoder<'_>,
    marks: &Marks,
    files: &[ContextFile],
    mut room: usize,
) -> Result<(Vec<u32>, bool), TextError> {
    let heading = |mark: Option<u32>, name: &str| match mark {
        Some(mark) => encoder.continuation(name).map(|name| [vec![mark], name].concat()),
        None => Ok(Vec::new()),
    };
    let mut kept = Vec::new();
    for file in files.iter().rev() {
        if file.name.len() + file.text.len() > room * MAX_TOKEN_BYTES {
            break;
        }
        let mut ids = heading(marks.file, &format!("{}\n", file.name))?;
        ids.extend(encoder.continuation(&file.text)?);
        if marks.file.is_none() {
            ids.extend(encoder.continuation("\n\n")?);
        }
        let Some(left) = room.checked_sub(ids.len()) else {
            break;
        };
        room = left;
        kept.push(ids);
    }
    let has_all = kept.len() == files.len();
    let mut ids = heading(marks.repository, PROJECT_NAME)?;
    ids.extend(kept.into_iter().rev().flatten());
    ids.extend(heading(marks.file, CURRENT_FILE_NAME)?);
    Ok((ids, has_all))
}

fn last_bytes(text: &str, bytes: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes))..]
}

/// Encodes source files, in which the names of marks and of special tokens are text.
struct PlainEncoder<'a> {
    text: &'a ModelText,
    /// Qwen's marks are added tokens that are not flagged as special.
    ends: Vec<u32>,
    /// Tokens of a line break alone: several, if the tokenizer puts a space before each text.
    line_break: Vec<u32>,
}

impl<'a> PlainEncoder<'a> {
    fn new(text: &'a ModelText) -> Result<Self, TextError> {
        Ok(Self {
            text,
            ends: [&text.fill_end_tokens()[..], text.stop_tokens()].concat(),
            line_break: text.tokenizer.encode("\n")?,
        })
    }

    /// Encodes the beginning of a text.
    fn start(&self, text: &str) -> Result<Vec<u32>, TextError> {
        let tokenizer = &self.text.tokenizer;
        let is_control = |id: &u32| tokenizer.is_special(*id) || self.ends.contains(id);
        // Other added tokens, such as runs of spaces, are ordinary text.
        let ids = tokenizer.encode(text)?;
        if !ids.iter().any(is_control) {
            return Ok(ids);
        }
        let mut ids = tokenizer.encode_without_added(text)?;
        // A unigram model has the marks among its own pieces.
        ids.retain(|id| !is_control(id));
        Ok(ids)
    }

    /// Encodes a text without the space that SentencePiece models put before it.
    fn continuation(&self, text: &str) -> Result<Vec<u32>, TextError> {
        if self.line_break.len() > 1
            && let Some(ids) = self.start(&format!("\n{text}"))?.strip_prefix(&self.line_break[..])
        {
            return Ok(ids.to_vec());
        }
        self.start(text)
    }
}
