//! The routes of the Batch and Files APIs. Every endpoint authenticates, and a coordinator's handlers answer.

use std::io;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::uri::{Authority, PathAndQuery};
use axum::http::{HeaderMap, Response, StatusCode};
use axum::middleware::{self, Next};
use axum::routing::{get, post};
use futures_util::{StreamExt, stream};
use pomona_common::policy::spending::IngressId;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::{BatchOwner, limits};

use crate::access::Caller;
use crate::access::operators::Operator;
use crate::access::owner::{OWNER_HEADER, has_secret};
use crate::backend::Backend;
use crate::http::error::{Dialect, ErrorReply};
use crate::http::server::OverTls;

/// They describe the body, or mark a repeated request. Credentials are not among them.
const FORWARDED_HEADERS: [&str; 5] =
    ["content-type", "content-length", "content-encoding", "idempotency-key", "x-stainless-retry-count"];

const LIST_NEEDS_KEY: &str = "without an API key, only this machine's owner lists files and jobs: run `pomona batch list` \
    as that user and without --url, or ask for one by its id. A program that lists its own needs a key from `pomona key create NAME`";

/// An extension of each request that a coordinator's handlers get.
#[derive(Debug, Clone)]
pub struct BatchCaller {
    pub owner: BatchOwner,
    /// The endpoint as the client addresses it, without `/v1`.
    pub base_url: String,
}

/// To be nested at `/v1`. `state` is the machine's state folder.
pub(crate) fn routes<B: Backend>(state: &Path) -> Router<Arc<B>> {
    let may_list = middleware::from_fn_with_state(Arc::from(state), may_list);
    let collection = || get(hand_over::<B>).route_layer(may_list.clone()).post(hand_over::<B>);
    Router::new()
        .route("/files", collection())
        .route("/files/{id}", get(hand_over::<B>).delete(hand_over::<B>))
        .route("/files/{id}/content", get(hand_over::<B>))
        .route("/batches", collection())
        .route("/batches/{id}", get(hand_over::<B>))
        .route("/batches/{id}/cancel", post(hand_over::<B>))
        .route("/messages/batches", collection())
        .route("/messages/batches/{id}", get(hand_over::<B>).delete(hand_over::<B>))
        .route("/messages/batches/{id}/cancel", post(hand_over::<B>))
        .route("/messages/batches/{id}/results", get(hand_over::<B>))
}

/// Ids are random, so only a list shows a caller without a key what other accounts have sent to this endpoint.
async fn may_list(
    State(state): State<Arc<Path>>,
    Extension(caller): Extension<Caller>,
    Extension(operator): Extension<Option<Operator>>,
    request: Request,
    next: Next,
) -> Response<Body> {
    let shown = request.headers().get(OWNER_HEADER).and_then(|value| Some(value.to_str().ok()?.to_owned()));
    if caller.key().is_some() || operator.is_some() || has_secret(state, Vec::from_iter(shown)).await {
        return next.run(request).await;
    }
    let dialect = Dialect::of_path(&format!("/v1{}", request.uri().path()));
    ErrorReply::new(StatusCode::FORBIDDEN, "list_needs_key", LIST_NEEDS_KEY).respond(dialect)
}

async fn hand_over<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let header = |name: &str| Some((name.to_owned(), head.headers.get(name)?.to_str().ok()?.to_owned()));
    let call = BatchCall {
        method: head.method.to_string(),
        // Nesting has removed `/v1` and the class before it.
        path: format!("/v1{}", head.uri.path_and_query().map_or("", PathAndQuery::as_str)),
        headers: FORWARDED_HEADERS.into_iter().filter_map(header).collect(),
        key: caller.key(),
        base_url: base_url(&head.headers, head.extensions.get::<OverTls>().is_some()),
    };
    let dialect = Dialect::of_path(&call.path);
    let response = backend.batch_api(call, with_idle_timeout(body)).await;
    response.unwrap_or_else(|error| error.respond(dialect))
}

/// The request for a coordinator's handlers, of a call that came to the endpoint `ingress`.
///
/// # Errors
/// The call is not valid HTTP.
pub fn batch_request(call: BatchCall, ingress: IngressId, body: Body) -> Result<Request, ErrorReply> {
    let caller = BatchCaller {
        owner: call.key.map_or(BatchOwner::Keyless(ingress), BatchOwner::Key),
        base_url: call.base_url,
    };
    let mut request = Request::builder().method(call.method.as_str()).uri(call.path).extension(caller);
    for (name, value) in call.headers {
        request = request.header(name, value);
    }
    let request = request.body(body);
    request.map_err(|error| ErrorReply::new(StatusCode::BAD_REQUEST, "invalid_value", error.to_string()))
}

/// The refusal for a rented node, which no coordinator trusts to name a key.
pub fn rented_endpoint() -> ErrorReply {
    let message = "a rented machine's endpoint does not serve batches or their files: use the endpoint of one of the team's own machines";
    ErrorReply::new(StatusCode::FORBIDDEN, "rented_endpoint", message)
}

/// Fails a body whose sender has gone silent.
fn with_idle_timeout(body: Body) -> Body {
    let parts = stream::try_unfold(body.into_data_stream(), |mut parts| async move {
        match tokio::time::timeout(limits::UPLOAD_IDLE_TIMEOUT, parts.next()).await {
            Ok(Some(Ok(part))) => Ok(Some((part, parts))),
            Ok(Some(Err(error))) => Err(io::Error::other(error)),
            Ok(None) => Ok(None),
            Err(_) => {
                let limit_s = limits::UPLOAD_IDLE_TIMEOUT.as_secs();
                Err(io::Error::other(format!("no data arrived for {limit_s} s")))
            }
        }
    });
    // Multipart parsers poll again after the end.
    Body::from_stream(parts.fuse())
}

/// The address that the client used, as a reverse proxy reports it. Forged headers mislead only their sender.
pub(crate) fn base_url(headers: &HeaderMap, is_tls: bool) -> String {
    // Each proxy appends its own element, so the first one is the client's.
    let first = |name: &str| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let forwarded = |wanted: &str| {
        let mut pairs = first("forwarded")?.split(';').filter_map(|pair| pair.trim().split_once('='));
        let (_, value) = pairs.find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
        Some(value.trim_matches('"'))
    };
    let scheme = forwarded("proto").or_else(|| first("x-forwarded-proto"));
    let is_https = is_tls || scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    let hosts = [forwarded("host"), first("x-forwarded-host"), first("host")];
    let host = hosts.into_iter().flatten().find(|host| host.parse::<Authority>().is_ok());
    let prefix = first("x-forwarded-prefix").filter(|prefix| prefix.starts_with('/'));
    format!(
        "{}://{}{}",
        if is_https { "https" } else { "http" },
        host.unwrap_or("HOST:PORT"),
        prefix.unwrap_or_default().trim_end_matches('/')
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_follows_tls_and_reverse_proxies() {
        for (lines, is_tls, expected) in [
            ("", false, "http://mini:7710"),
            ("", true, "https://mini:7710"),
            ("x-forwarded-proto: https, http", false, "https://mini:7710"),
            ("x-forwarded-host: ai.test, inner\nx-forwarded-prefix: /llm/", false, "http://ai.test/llm"),
            ("forwarded: for=a;Proto=https;host=\"ai.test:8443\", host=b", false, "https://ai.test:8443"),
            ("x-forwarded-host: not a host", false, "http://mini:7710"),
        ] {
            let pairs = lines.lines().filter_map(|line| line.split_once(": "));
            let headers: HeaderMap = pairs
                .chain([("host", "mini:7710")])
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect();
            assert_eq!(base_url(&headers, is_tls), expected, "{lines}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_fails_only_when_it_goes_silent() {
        let slow = stream::iter(0..10).then(|_| async {
            tokio::time::sleep(limits::UPLOAD_IDLE_TIMEOUT / 2).await;
            Ok::<_, io::Error>("a")
        });
        let body = with_idle_timeout(Body::from_stream(slow.chain(stream::pending())));
        let parts: Vec<bool> = body.into_data_stream().map(|part| part.is_ok()).collect().await;
        assert_eq!(parts, [vec![true; 10], vec![false]].concat());
    }
}
