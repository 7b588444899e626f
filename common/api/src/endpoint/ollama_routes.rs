//! Handlers of Ollama's API, below `/api`.

mod embed;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{HeaderValue, Response, StatusCode, header};
use axum::routing::{MethodFilter, MethodRouter, get, on};
use pomona_common::{Class, Failure, ModelRecord};
use serde_json::{Map, Value, json};

use crate::access::Caller;
use crate::backend::default_model::find_model_for;
use crate::backend::{Backend, caller_id, origin_of};
use crate::http::error::{Dialect, ErrorReply, Refusal, json_response};
use crate::pipeline::posted::{Posted, post_route};
use crate::protocols::handlers::complete;
use crate::protocols::ollama::{self, empty_answer, models};
use crate::request::body::{RequestBody, read_small};
use crate::request::completion::{Endpoint, Protocol};
use crate::request::fields::{asks, object, unsupported};
use crate::vectors::{self, Call};

/// The release of Ollama whose API this is. Clients compare it with a minimum, so it cannot be Pomona's.
const VERSION: &str = "0.24.0";
/// Longest body that is checked for having no input, and so is parsed twice.
const EMPTY_REQUEST_BYTES: usize = 2048;
/// Longest wait for an unload, so that the client's next request does not meet it. A model that answers goes later.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(5);
const UNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

const PULL: &str = "use `pomona model pull OWNER/MODEL`, or `pomona model pull ollama:NAME` for a model that \
                    Ollama has on this machine. `pomona models` lists what this cluster serves";
const CREATE: &str =
    "use `pomona model pull FILE --name NAME`, and `pomona model sampling` for its parameters";
/// Routes that manage models, with the command to use instead.
const REFUSED: [(MethodFilter, &str, &str); 5] = [
    (MethodFilter::POST, "/api/push", "use `pomona pull MODEL --node NODE` to copy one to another machine"),
    (MethodFilter::POST, "/api/create", CREATE),
    (MethodFilter::POST, "/api/blobs/{*id}", CREATE),
    (MethodFilter::POST, "/api/copy", "use `pomona model alias NAME MODEL`"),
    (MethodFilter::DELETE, "/api/delete", "use `pomona model remove MODEL`"),
];

/// The routes that run a model.
#[derive(Debug, Clone, Copy)]
enum Route {
    Chat,
    Generate,
    Embed,
    Embeddings,
}

pub(crate) fn routes<B: Backend>() -> Router<Arc<B>> {
    let version = || async { json_response(StatusCode::OK, &json!({ "version": VERSION })) };
    let router = Router::new()
        .route("/api/version", get(version))
        .route("/api/tags", get(tags::<B>))
        .route("/api/ps", get(loaded::<B>))
        .route("/api/show", post_route(Dialect::Ollama, show::<B>))
        .route("/api/pull", post_route(Dialect::Ollama, pull::<B>))
        .route("/api/chat", running::<B>(Route::Chat))
        .route("/api/generate", running::<B>(Route::Generate))
        .route("/api/embed", running::<B>(Route::Embed))
        .route("/api/embeddings", running::<B>(Route::Embeddings));
    REFUSED.into_iter().fold(router, |router, (method, path, remedy)| {
        router.route(path, on(method, move |body: Body| refuse(body, remedy)))
    })
}

async fn tags<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    let list = models::tags(&*backend, &caller);
    json_response(StatusCode::OK, &list)
}

async fn loaded<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    json_response(StatusCode::OK, &models::loaded(&*backend, &caller))
}

fn running<B: Backend>(route: Route) -> MethodRouter<Arc<B>> {
    post_route(Dialect::Ollama, move |posted: Posted<B>, body| run(route, posted, body))
}

async fn run<B: Backend>(route: Route, posted: Posted<B>, body: RequestBody) -> Response<Body> {
    let (backend, caller, headers) = (&posted.backend, &posted.caller, &posted.headers);
    let fields = body.peek(EMPTY_REQUEST_BYTES).and_then(|bytes| object(bytes).ok());
    if let Some((model, answer)) = fields.and_then(|fields| answer_without_work(route, &fields)) {
        let outcome = match (authorize(&**backend, caller, &model), route) {
            (Ok(record), Route::Chat | Route::Generate) if caller.is_direct => {
                unload(&**backend, &record).await
            }
            // Tools on other machines send this after their work, and must not fail for memory that is not theirs.
            (outcome, _) => outcome.map(drop),
        };
        return respond(outcome.map(|()| answer));
    }
    let endpoint = |protocol| Endpoint { protocol, class: None };
    let call = |route| Call::of(&posted, route, Dialect::Ollama);
    match route {
        Route::Chat => complete(backend, endpoint(Protocol::OllamaChat), caller, headers, body).await,
        Route::Generate => complete(backend, endpoint(Protocol::OllamaGenerate), caller, headers, body).await,
        Route::Embed => vectors::embed(backend, call("/api/embed"), body, embed::parse).await,
        Route::Embeddings => {
            let call = call("/api/embeddings");
            vectors::embed(backend, call, body, embed::parse_single).await
        }
    }
}

/// Unloads a model for a client on this machine.
async fn unload<B: Backend>(backend: &B, record: &ModelRecord) -> Result<(), Refusal> {
    let model = &record.name;
    let is_loaded = || backend.loaded(backend.own_node()).contains(model);
    let outcome = if !record.digests.is_adopted() {
        backend.unload(model).await
    } else if is_loaded() {
        Err("it is in the memory of an adopted server; unload it with that server's own command".to_owned())
    } else {
        Ok(())
    };
    outcome.map_err(|why| unsupported("keep_alive", &format!("`{model}` stays loaded: {why}")))?;
    let began = tokio::time::Instant::now();
    while is_loaded() && began.elapsed() < UNLOAD_TIMEOUT {
        tokio::time::sleep(UNLOAD_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The model and the answer of a request to unload, or to embed nothing.
fn answer_without_work(route: Route, fields: &Map<String, Value>) -> Option<(String, Value)> {
    let inputs = ["messages", "prompt", "suffix", "images", "input"];
    if inputs.into_iter().any(|name| asks(fields, name)) {
        return None;
    }
    let model = ollama::model(fields).ok()?;
    let is_unload = match fields.get("keep_alive") {
        Some(Value::String(time)) => time.trim_end_matches(char::is_alphabetic).parse::<f64>() == Ok(0.0),
        time => time.and_then(Value::as_f64) == Some(0.0),
    };
    let answer = match route {
        Route::Chat | Route::Generate if !is_unload => return None,
        Route::Chat => empty_answer(true, &model, "unload"),
        Route::Generate => empty_answer(false, &model, "unload"),
        Route::Embed => json!({
            "model": model,
            "embeddings": [],
            "total_duration": 0,
            "load_duration": 0,
            "prompt_eval_count": 0,
        }),
        Route::Embeddings => json!({ "embedding": [] }),
    };
    Some((model, answer))
}

async fn show<B: Backend>(posted: Posted<B>, body: RequestBody) -> Response<Body> {
    let Posted { backend, caller, .. } = posted;
    let shown = async {
        let (name, _) = body.parse(models::parse_show).await?;
        let record = authorize(&*backend, &caller, &name)?;
        // It may wait for a tokenizer.
        let _permit = backend.ingress_stats().permit(Class::Background, caller_id(&*backend, &caller))?;
        Ok::<_, Refusal>(models::show(&*backend, &record, origin_of(&*backend, &caller)).await)
    };
    respond(shown.await)
}

/// Succeeds for a model that is served, and downloads nothing. Clients pull a name that `/api/tags` spells otherwise.
async fn pull<B: Backend>(posted: Posted<B>, body: RequestBody) -> Response<Body> {
    let (name, is_streamed) = match body.parse(models::parse_pull).await {
        Ok((parsed, _)) => parsed,
        Err(failure) => return respond(Err(failure.into())),
    };
    let success = json!({ "status": "success" });
    match authorize(&*posted.backend, &posted.caller, &name) {
        Ok(_) if is_streamed => {
            let mut response = Response::new(Body::from(format!("{success}\n")));
            let kind = HeaderValue::from_static("application/x-ndjson");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            response
        }
        Ok(_) => respond(Ok(success)),
        Err(Refusal::Failed(Failure::UnknownModel { .. })) => not_managed(PULL),
        Err(refusal) => respond(Err(refusal)),
    }
}

async fn refuse(body: Body, remedy: &'static str) -> Response<Body> {
    // A client that is still writing would not see the answer.
    read_small(body).await;
    not_managed(remedy)
}

fn not_managed(remedy: &str) -> Response<Body> {
    let text = format!("Pomona does not manage models through Ollama's API: {remedy}");
    respond(Err(unsupported("", &text).into()))
}

fn authorize<B: Backend>(backend: &B, caller: &Caller, name: &str) -> Result<ModelRecord, Refusal> {
    let (record, _) = find_model_for(backend, caller, name)?;
    caller.may_ask(&record.name)?;
    Ok(record)
}

fn respond(answer: Result<Value, Refusal>) -> Response<Body> {
    match answer {
        Ok(body) => json_response(StatusCode::OK, &body),
        Err(refusal) => ErrorReply::from(&refusal).respond(Dialect::Ollama),
    }
}
