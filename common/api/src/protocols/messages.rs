//! Anthropic's `/v1/messages`.

mod answer;
mod request;

pub(crate) use answer::MessagesFormat;
pub(crate) use request::parse;
