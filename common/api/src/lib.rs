//! The `/v1` surface as an axum router over a [`Backend`], which node and coordinator implement.
//!
//! Every protocol is a thin translation of one request and one stream of answers. A module imports only from those
//! below it in this table.
//!
//! | module | holds |
//! |---|---|
//! | `endpoint` | the router, and the cluster's page |
//! | `batch` | the Batch and Files APIs, and the lines of their jobs |
//! | `vectors` | embeddings and reranking |
//! | `protocols` | the translations of OpenAI's, Anthropic's, Ollama's and llama.cpp's APIs |
//! | `pipeline` | the steps of a request, from admission to its streamed answers |
//! | [`backend`] | the trait that node and coordinator implement |
//! | `telemetry` | counters, usage records and metrics |
//! | `access` | keys, operators and their limits |
//! | `request` | bodies, and the client's request that they become |
//! | `http` | the server, the route table and errors |
//!
//! Chats are normalised on the way:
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
pub mod backend;
mod batch;
mod endpoint;
mod http;
mod pipeline;
mod protocols;
mod request;
mod telemetry;
#[cfg(test)]
mod tests;
mod vectors;

use access::response_store::CallerStore;
use request::completion::Protocol;

/// Whether the body of a request can be understood: what `/v1` does with it before anything else.
///
/// # Errors
/// Why not, in the client's terms.
pub fn check_body(path: &str, body: &[u8]) -> Result<(), pomona_common::Failure> {
    let protocol = match path {
        "/v1/completions" => Protocol::Text,
        "/infill" => Protocol::Infill,
        "/v1/messages" => Protocol::Messages,
        "/v1/responses" => Protocol::Responses,
        "/api/chat" => Protocol::OllamaChat,
        "/api/generate" => Protocol::OllamaGenerate,
        "/v1/embeddings" => Protocol::Embeddings,
        "/v1/rerank" => return vectors::check_rerank(body),
        _ => Protocol::Chat,
    };
    protocols::handlers::parse(protocol, body, &CallerStore::default()).map(drop)
}

/// This program, to start it again. On Linux its path leads nowhere once an update has replaced it.
pub fn own_program() -> std::io::Result<std::path::PathBuf> {
    let path = std::env::current_exe()?;
    Ok(if cfg!(target_os = "linux") && !path.exists() { "/proc/self/exe".into() } else { path })
}

pub use access::key_models::KeyModels;
pub use access::operators::invite_operator;
pub use access::owner::{OWNER_HEADER, owner_secret};
pub use access::{Access, LineOptions, PendingCharge, Tenancy};
pub use backend::default_model::{default_model, usual_model};
pub use backend::fingerprint::fingerprint;
pub use backend::naming::{find_model, resolve_model, taken_name};
pub use backend::private_names::{former_model, hidden_private_model};
pub use backend::stop_handle::{StopHandle, StopSignal, stop_pair};
pub use backend::text_cache::TextCache;
pub use backend::{Backend, GenerationStream, NO_CLOUD_FOR_VECTORS, Suspension, sees};
pub use batch::lines::{LineOutcome, LineResult, check_line, may_use_model, run_line, run_line_with};
pub use batch::routes::{BatchCaller, batch_request, rented_endpoint};
pub use endpoint::page::publish_own_node;
pub use endpoint::router::router;
pub use http::error::{Dialect, ErrorReply, RetryCause, json_response};
pub use http::routes::{ROUTES, RouteRow};
pub use http::server::{HttpServer, listen};
pub use pipeline::fill::fill_body;
pub use pomona_keys::{Denied, PREFIX as KEY_PREFIX};
pub use protocols::ollama::timestamp;
pub use request::client::PROGRESS_HEADER;
pub use request::fields;
pub use request::lanes::TOKENIZER_THREADS;
pub use telemetry::caller_semaphore::{CallerPermit, CallerSemaphore};
pub use telemetry::health::{ClusterHealth, Member};
pub use telemetry::ingress_stats::{Budget, IngressStats};
pub use telemetry::reported::Reported;
pub use telemetry::usage::UsageLog;
