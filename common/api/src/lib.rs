//! The `/v1` surface as an axum router over a [`Backend`], which node and coordinator implement.
//!
//! OpenAI's chats, plain completions and responses, and Anthropic's messages, are thin translations of one request and one
//! stream of answers: `request` and `answers`.
//!
//! - Results of tools are sorted by their calls, since many templates do not name the call of a result.
//! - What clients change in every request is removed, and system messages stay where they were sent. So each turn
//!   begins with the prompt of the last one, and finds its KV cache.
//! - A template that refuses a conversation gets a simpler form of it.
//! - A schema or a required tool becomes a grammar, which is checked here and travels with the request.
//!
//! `tests/src/bin/scripted_engine.rs` is an engine that says the turns of a file: coding agents are tested with it.
#![forbid(unsafe_code)]

mod access;
mod admission;
mod answer_check;
mod answers;
mod as_text;
mod attribution;
pub mod backend;
mod batch_lines;
mod batch_routes;
mod body;
mod budget;
mod chat;
mod choice;
mod completions;
mod context_limit;
mod conversation;
mod deadline;
mod embeddings;
mod encode;
mod error;
pub mod fields;
mod fill;
mod infill;
mod ingress_stats;
mod labels;
mod lanes;
mod line_limits;
mod llama_sampling;
mod messages;
mod metrics;
mod model_task;
mod naming;
mod next_turn;
mod ollama;
mod ollama_routes;
mod operators;
mod output;
mod page;
mod pools;
mod posted;
mod prompt_size;
mod random;
mod reader;
mod reported;
mod request;
mod resolve;
mod respond;
mod response_store;
mod responses;
mod router;
mod routes;
mod running;
mod sampling_cache;
mod serve;
mod size;
mod stall;
mod start;
mod stats;
mod stop_handle;
#[cfg(test)]
mod tests;
mod text_cache;
mod tools;
mod usage;

/// Whether the body of a request can be understood: what `/v1` does with it before anything else.
///
/// # Errors
/// Why not, in the client's terms.
pub fn check_body(path: &str, body: &[u8]) -> Result<(), pomona_common::Failure> {
    let protocol = match path {
        "/v1/completions" => request::Protocol::Text,
        "/infill" => request::Protocol::Infill,
        "/v1/messages" => request::Protocol::Messages,
        "/v1/responses" => request::Protocol::Responses,
        "/api/chat" => request::Protocol::OllamaChat,
        "/api/generate" => request::Protocol::OllamaGenerate,
        "/v1/embeddings" => request::Protocol::Embeddings,
        "/v1/rerank" => return encode::check_rerank(body),
        _ => request::Protocol::Chat,
    };
    completions::parse(protocol, body, &response_store::CallerStore::default()).map(drop)
}

/// This program, to start it again. On Linux its path leads nowhere once an update has replaced it.
pub fn own_program() -> std::io::Result<std::path::PathBuf> {
    let path = std::env::current_exe()?;
    Ok(if cfg!(target_os = "linux") && !path.exists() {
        "/proc/self/exe".into()
    } else {
        path
    })
}

pub use access::{Access, LineOptions, PendingCharge, Tenancy};
pub use backend::{Backend, GenerationStream};
pub use batch_lines::{LineOutcome, LineResult, check_line, run_line, run_line_with};
pub use batch_routes::{BatchCaller, batch_request, rented_endpoint};
pub use error::{Dialect, ErrorReply, RetryCause, json_response};
pub use fill::fill_body;
pub use ingress_stats::{Budget, IngressStats};
pub use lanes::TOKENIZER_THREADS;
pub use naming::{find_model, resolve_model};
pub use ollama::timestamp;
pub use operators::invite_operator;
pub use page::publish_own_node;
pub use reported::Reported;
pub use router::router;
pub use routes::{ROUTES, RouteRow};
pub use sampling_cache::SamplingCache;
pub use serve::{HttpServer, listen};
pub use stop_handle::{StopHandle, StopSignal, stop_pair};
pub use text_cache::TextCache;
pub use usage::UsageLog;
