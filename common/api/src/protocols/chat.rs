//! OpenAI's `/v1/chat/completions` and `/v1/completions`.

mod answer;
mod cursor;
mod request;

pub(crate) use answer::{ChatFormat, chat_logprobs};
pub(crate) use request::{parse_chat, parse_text};
