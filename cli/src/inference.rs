//! Commands that use the models: a chat, a coding agent, a batch job.

pub(crate) mod batch;
pub(crate) mod chat;
mod choice;
pub(crate) mod launch;
