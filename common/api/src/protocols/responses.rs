//! OpenAI's `/v1/responses`.

mod answer;
mod history;
mod object;
mod request;
mod tools;

pub(crate) use request::{parse, stateless_conversation};
pub(crate) use tools::{ClientTool, InputDecoder, tools};
