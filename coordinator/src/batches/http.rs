//! `/v1/files`, `/v1/batches` and `/v1/messages/batches`, served by any coordinator.
//!
//! `objects`, `paging`, `parameters` and `repeats` are pure translations; the other modules do the I/O.

mod call;
mod creation;
mod error;
mod files;
mod jobs;
mod objects;
mod paging;
mod parameters;
mod repeats;
#[cfg(test)]
mod samples;
mod upload;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::response::Response;
use pomona_api::BatchCaller;
use pomona_common::BatchDialect;

use crate::batches::blobs::Blobs;
use crate::endpoint::backend::CoordinatorBackend;
use call::{Call, Service};
use error::Error;

/// Serves requests that an endpoint has authenticated and matched to one of these routes.
pub(crate) fn router(backend: Arc<CoordinatorBackend>, blobs: Blobs) -> Router {
    let service = Arc::new(Service::new(backend, blobs));
    Router::new().fallback(handle).with_state(service)
}

async fn handle(
    State(service): State<Arc<Service>>,
    Extension(caller): Extension<BatchCaller>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    let (dialect, path) = match path.strip_prefix("/v1/messages/") {
        Some(rest) => (BatchDialect::Anthropic, rest),
        None => (BatchDialect::OpenAi, path.trim_prefix("/v1/")),
    };
    let owner = service.backend.replica.known().batch_owner(caller.owner);
    let call = Call {
        service,
        owner,
        base_url: caller.base_url,
        dialect,
        query: parameters::query(head.uri.query().unwrap_or_default()),
        headers: head.headers,
    };
    let outcome = Box::pin(route(&call, head.method.as_str(), path, body)).await;
    outcome.unwrap_or_else(|error| error.respond(dialect))
}

async fn route(call: &Call, method: &str, path: &str, body: Body) -> Result<Response, Error> {
    let is_openai = call.dialect == BatchDialect::OpenAi;
    let segments: Vec<_> = path.split('/').collect();
    match (method, segments.as_slice()) {
        ("POST", ["files"]) if is_openai => Box::pin(files::create(call, body)).await,
        ("GET" | "HEAD", ["files"]) if is_openai => files::list(call).await,
        ("GET" | "HEAD", ["files", id]) if is_openai => files::retrieve(call, id).await,
        ("GET" | "HEAD", ["files", id, "content"]) if is_openai => files::content(call, id).await,
        ("DELETE", ["files", id]) if is_openai => files::delete(call, id).await,
        ("POST", ["batches"]) if is_openai => Box::pin(creation::from_file(call, body)).await,
        ("POST", ["batches"]) => Box::pin(creation::from_body(call, body)).await,
        ("GET" | "HEAD", ["batches"]) => jobs::list(call).await,
        ("GET" | "HEAD", ["batches", id]) => jobs::retrieve(call, id).await,
        ("POST", ["batches", id, "cancel"]) => jobs::cancel(call, id).await,
        ("GET" | "HEAD", ["batches", id, "results"]) if !is_openai => jobs::results(call, id).await,
        ("DELETE", ["batches", id]) if !is_openai => jobs::delete(call, id).await,
        _ => Err(Error::not_found("no such path")),
    }
}
