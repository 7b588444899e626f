//! Connects the paths of the route table to their handlers, behind the checks that all of them share.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use pomona_common::{Class, limits};
use serde_json::json;
use tower_http::cors::{AllowHeaders, Any, CorsLayer};

use crate::access::Caller;
use crate::access::operators::{Operator, claimed_session};
use crate::access::owner::has_secret;
use crate::access::proxy_marks::is_direct;
use crate::backend::default_model::with_aliased_models;
use crate::backend::{Backend, origin_of};
use crate::batch;
use crate::batch::routes::base_url;
use crate::endpoint::{model_list, ollama_routes, page};
use crate::http::error::{Dialect, ErrorReply, json_response};
use crate::http::routes::{METRICS, is_open};
use crate::http::server::OverTls;
use crate::pipeline::posted::{Posted, post_route};
use crate::protocols::handlers::{complete, count_tokens};
use crate::request::body::RequestBody;
use crate::request::completion::{Endpoint, Protocol};
use crate::telemetry::{engine_stats, metrics};

/// The routes over a backend, for the machine with this state folder. The page calls `admin`, the admin API.
pub fn router<B: Backend>(backend: Arc<B>, state: &std::path::Path, admin: Router) -> Router {
    let of_classes = Class::ALL.into_iter().fold(Router::new(), |router, class| {
        router
            .nest(&format!("/{class}/v1"), answering(state).layer(Extension(class)))
            .merge(other_rerank_routes(&format!("/{class}")).layer(Extension(class)))
    });
    let cors = cors(backend.access().origins());
    let router = Router::new()
        .route("/healthz", get(|| async { "ok" }))
        // Load generators look there first.
        .route("/health", get(|| async { "ok" }))
        .route(METRICS, get(metrics_text::<B>))
        .route("/v1/ready", get(ready::<B>))
        .route("/v1/batch/stats", get(batch_stats::<B>))
        .route("/infill", generating::<B>(Protocol::Infill))
        .nest("/v1", answering(state))
        .merge(of_classes)
        .merge(other_rerank_routes(""))
        .merge(ollama_routes::routes())
        // A client that posts here lacks the path of the API.
        .route("/", get(page::index).fallback(not_found))
        .merge(page::routes(backend.clone(), state, admin))
        .method_not_allowed_fallback(|uri: Uri| async move {
            let status = StatusCode::METHOD_NOT_ALLOWED;
            plain(&uri, status, "method_not_allowed", "method not allowed for this path")
        })
        .fallback(not_found)
        .layer(middleware::from_fn_with_state((backend.clone(), state.into()), identify::<B>))
        .layer(middleware::from_fn_with_state(backend.clone(), guard::<B>))
        .with_state(backend);
    match cors {
        Some(cors) => router.layer(cors),
        None => router,
    }
}

/// CORS headers for web pages of these origins.
fn cors(origins: &[String]) -> Option<CorsLayer> {
    let allowed: Vec<HeaderValue> = origins.iter().filter_map(|origin| origin.parse().ok()).collect();
    let cors = CorsLayer::new()
        .allow_origin(allowed)
        .allow_methods([Method::GET, Method::POST, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any);
    (!origins.is_empty()).then_some(cors)
}

/// Routes for clients that want answers. They are repeated below `/batch/v1` and the like for one class each, for
/// programs that can set an address but no headers or tier.
fn answering<B: Backend>(state: &std::path::Path) -> Router<Arc<B>> {
    Router::new()
        .route("/models", get(model_list::list::<B>))
        .route("/models/{*id}", get(model_list::one::<B>))
        .route("/chat/completions", generating::<B>(Protocol::Chat))
        .route("/completions", generating::<B>(Protocol::Text))
        .route("/embeddings", crate::vectors::embeddings_route::<B>())
        .route("/rerank", crate::vectors::rerank_route::<B>())
        .route("/responses", generating::<B>(Protocol::Responses))
        .route("/messages", generating::<B>(Protocol::Messages))
        .route("/messages/count_tokens", post_route(Dialect::Anthropic, count::<B>))
        .merge(batch::routes::routes::<B>(state))
}

/// The paths of Cohere's current API and of Text Embeddings Inference, below a prefix.
fn other_rerank_routes<B: Backend>(prefix: &str) -> Router<Arc<B>> {
    Router::new()
        .route(&format!("{prefix}/v2/rerank"), crate::vectors::rerank_v2_route::<B>())
        .route(&format!("{prefix}/rerank"), crate::vectors::rerank_route::<B>())
}

fn generating<B: Backend>(protocol: Protocol) -> MethodRouter<Arc<B>> {
    post_route(protocol.dialect(), move |posted: Posted<B>, body| async move {
        let endpoint = Endpoint { protocol, class: posted.class };
        complete(&posted.backend, endpoint, &posted.caller, &posted.headers, body).await
    })
}

async fn count<B: Backend>(posted: Posted<B>, body: RequestBody) -> Response<Body> {
    count_tokens(&posted.backend, &posted.caller, &posted.headers, body).await
}

async fn not_found(headers: HeaderMap, uri: Uri, tls: Option<Extension<OverTls>>) -> Response<Body> {
    // Usually the client has half of the base URL.
    let base = base_url(&headers, tls.is_some());
    let text = format!(
        "no such path: the base URL for OpenAI's clients is {base}/v1, for Anthropic's and Ollama's {base}"
    );
    plain(&uri, StatusCode::NOT_FOUND, "not_found", &text)
}

/// A response for what no route answers.
fn plain(uri: &Uri, status: StatusCode, code: &'static str, message: &str) -> Response<Body> {
    ErrorReply::new(status, code, message).respond(Dialect::of_path(uri.path()))
}

/// Authenticates the caller before anything else is read. Open paths need no key.
async fn identify<B: Backend>(
    State((backend, state)): State<(Arc<B>, Arc<std::path::Path>)>,
    mut request: Request,
    next: Next,
) -> Response<Body> {
    let operator = match claimed_session(&state, &request) {
        Ok(Some(file)) => Operator::of_session(file).await.map(Some),
        unread => unread.map(|_| None),
    };
    let may_be_owner = is_direct(&request) && backend.access().is_required();
    let claims = may_be_owner.then(|| backend.access().claims_of_owner(request.headers()));
    let is_owner = has_secret(state, claims.unwrap_or_default()).await;
    let path = request.uri().path();
    if let Some(suspension) = backend.suspension().filter(|_| !matches!(path, "/healthz" | "/health")) {
        let text = format!("{suspension}: ask your operator for the team's new URL");
        return plain(request.uri(), StatusCode::SERVICE_UNAVAILABLE, suspension.code(), &text);
    }

    let operator = match operator {
        Ok(operator) => operator,
        // A page whose session has ended signs in again.
        Err(_) if is_open(path) => None,
        Err(refusal) => return refusal.into_response(),
    };
    let caller = if operator.is_some() || is_owner || is_open(path) {
        Ok(Caller::default())
    } else {
        backend.access().caller_of(path, request.headers())
    };
    let caller = caller.and_then(|caller| {
        if path == METRICS {
            backend.access().may_see_metrics(&caller)?;
        }
        Ok(caller)
    });
    match caller {
        Ok(caller) => {
            let mut caller = with_aliased_models(&*backend, caller);
            caller.is_direct = is_direct(&request);
            request.extensions_mut().insert(caller);
            request.extensions_mut().insert(operator);
            next.run(request).await
        }
        Err(denied) => ErrorReply::from(&denied).respond(Dialect::of_path(request.uri().path())),
    }
}

/// Names of this machine, also as containers on it know it. No page can be served under them from elsewhere.
const OWN_HOSTS: [&str; 7] = [
    "localhost",
    "127.0.0.1",
    "[::1]",
    "0.0.0.0",
    "host.docker.internal",
    "host.containers.internal",
    "host.lima.internal",
];

/// A host without its port.
fn host_name(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    }
}

/// Whether an `Origin` is a web page of another machine. Any page can make it `null`; applications have other schemes.
fn is_foreign_page(origin: &str) -> bool {
    match origin.split_once("://") {
        Some(("http" | "https", host)) => {
            let name = host_name(host);
            !OWN_HOSTS.contains(&name) && name.rsplit('.').next() != Some("localhost")
        }
        _ => origin == "null",
    }
}

/// Keeps browsers' pages of other sites away: a cross-site request is refused, and the `Host` must be this
/// machine where no key is needed (DNS rebinding, CVE-2024-28224). A page that forges a proxy's mark passes
/// that check only by needing a key.
async fn guard<B: Backend>(State(backend): State<Arc<B>>, request: Request, next: Next) -> Response<Body> {
    let headers = request.headers();
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let name = host_name(text("host").unwrap_or_default());
    let is_here = name.is_empty() || OWN_HOSTS.contains(&name);
    let needs_key = backend.access().needs_key(headers);
    if !is_here && !needs_key {
        return plain(
            request.uri(),
            StatusCode::FORBIDDEN,
            "host_not_allowed",
            "this endpoint accepts only localhost unless it asks for API keys: create one with `pomona key create NAME`. \
             At a node's own port, also have the proxy or tunnel send `X-Forwarded-For`, or run `pomona config set \
             security.require_keys true` and restart; without a proxy, run `pomona listen --http`",
        );
    }
    let is_allowed = |origin: &str| backend.access().origins().iter().any(|allowed| allowed == origin);
    let is_link_to_page = request.method() == Method::GET && request.uri().path() == "/";
    let is_cross_site = match text("sec-fetch-site") {
        Some(site) => site == "cross-site",
        // Browsers omit it over plain HTTP to hosts such as 0.0.0.0. A required key already keeps pages out.
        None => !needs_key && text("origin").is_some_and(is_foreign_page),
    };
    if !is_link_to_page && is_cross_site && !text("origin").is_some_and(is_allowed) {
        return plain(
            request.uri(),
            StatusCode::FORBIDDEN,
            "cross_site",
            "cross-origin request refused: add the page's origin to `http.origins`",
        );
    }
    if request.uri().to_string().len() > limits::URI_BYTES {
        return plain(
            request.uri(),
            StatusCode::URI_TOO_LONG,
            "uri_too_long",
            "the request target is too long",
        );
    }
    next.run(request).await
}

async fn ready<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    let origin = origin_of(&*backend, &caller);
    let (mut failing, mut loaded) = (backend.not_ready(origin), backend.loaded(origin));
    loaded.retain(|model| caller.may_ask(model).is_ok());
    // The reason why a model is not loaded may name it.
    let mut hidden = backend.models();
    hidden.retain(|model| caller.may_ask(&model.name).is_err());
    for reason in &mut failing {
        if hidden.iter().any(|model| reason.contains(model.name.as_str())) {
            "no model is loaded yet".clone_into(reason);
        }
    }
    let status = if failing.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({ "ready": failing.is_empty(), "failing": failing, "loaded": loaded });
    json_response(status, &body)
}

async fn batch_stats<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    json_response(StatusCode::OK, &engine_stats::batch_stats(&backend.reports(), &caller))
}

async fn metrics_text<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    let origin = origin_of(&*backend, &caller);
    let text = metrics::render(metrics::Scrape {
        reports: &backend.reports(),
        ingress: backend.ingress_stats(),
        usage_lost: backend.usage().lost(),
        is_ready: backend.not_ready(origin).is_empty(),
        health: backend.health(origin),
    });

    let mut response = Response::new(Body::from(text));
    let kind = HeaderValue::from_static("text/plain; version=0.0.4");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
