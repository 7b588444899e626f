//! A tolerant, incremental reader of the tool calls in an answer.
//!
//! | file | format | families |
//! |---|---|---|
//! | `envelope` | `{"name": …, "arguments": …}` | Hermes, Qwen 3, SmolLM2, Llama 3, Granite |
//! | `tags` | a tag for each argument | Qwen 3 Coder, Qwen 3.5, Nemotron 3, GLM, Laguna, Flint, Ling, MiniMax, Muse-Glimmer |
//! | `mistral` | `[TOOL_CALLS]name[ARGS]{…}` | Mistral |
//! | `gemma` | `call:name{key:value}` | Gemma 4 |
//! | `python` | `[name(key=value)]` | LFM2 |
//!
//! Each format is a state machine whose steps look ahead by a bounded amount, and wait for text that is missing. So the
//! time is linear, and the result does not depend on how the text is split. A fault is repaired only where the text has
//! one reading; any other call is returned as text.

mod cursor;
mod draft;
pub(crate) mod envelope;
pub(crate) mod gemma;
mod json;
pub(crate) mod mistral;
mod part;
pub(crate) mod python;
mod reader;
mod schema;
pub(crate) mod tags;
mod unclosed;

pub(crate) use cursor::{Cursor, Halt};
pub use part::{Call, Part};
pub(crate) use part::{Trimmer, append};
pub(crate) use reader::CallReader;
pub(crate) use tags::{CLOSE, OPEN};
pub(crate) use unclosed::ReasoningCalls;

#[cfg(test)]
mod tests;
