//! Translations of the clients' protocols. Each parses a body into a `CompletionRequest`, and has a `Format` that
//! writes the answers. `handlers` connects them to the pipeline.

pub(crate) mod adopted_embeddings;
pub(crate) mod chat;
pub(crate) mod handlers;
mod infill;
mod llama_sampling;
pub(crate) mod messages;
pub(crate) mod ollama;
pub(crate) mod responses;
