//! `/v1/models`: OpenAI's form, with the further fields that Anthropic's clients and Codex read.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, Path, State};
use axum::http::{HeaderMap, Response, StatusCode, Uri};
use pomona_common::policy::alias::DEFAULT_ALIAS;
use pomona_common::{ModelRecord, NodeId, codex};
use serde_json::{Value, json};

use crate::access::Caller;
use crate::backend::context_limit::usable_context;
use crate::backend::default_model::find_model_for;
use crate::backend::naming::listed;
use crate::backend::sees;
use crate::backend::{Backend, origin_of};
use crate::http::error::{Dialect, ErrorReply, json_response};
use crate::protocols::ollama::timestamp;

/// Every client of Anthropic's sends this header.
const ANTHROPIC_HEADER: &str = "anthropic-version";
/// Codex asks for its catalogue with this parameter.
const CODEX_PARAMETER: &str = "client_version=";

/// The models that the caller may ask for.
pub(super) async fn list<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Response<Body> {
    let mut models = listed(backend.models(), &backend.aliases());
    models.retain(|(_, model)| caller.may_ask(&model.name).is_ok());
    // An invited agent looks its model up here, also where the alias leads to none that its key may use.
    if backend.aliases().named(DEFAULT_ALIAS).is_some() && models.iter().all(|(id, _)| id != DEFAULT_ALIAS) {
        let chosen = find_model_for(&*backend, &caller, DEFAULT_ALIAS).ok();
        let allowed = chosen.filter(|(model, _)| caller.may_ask(&model.name).is_ok());
        models.extend(allowed.map(|(model, _)| (DEFAULT_ALIAS.to_owned(), model)));
    }

    let origin = origin_of(&*backend, &caller);
    let models: Vec<_> = models.iter().map(|listed| (listed, sees(&*backend, &listed.1))).collect();

    let data = models.iter().map(|((id, record), vision)| {
        for_client(model_json(&*backend, id, record, *vision, origin), record, &headers)
    });
    let mut list = json!({ "object": "list", "data": data.collect::<Vec<_>>() });
    if headers.contains_key(ANTHROPIC_HEADER) {
        list["has_more"] = false.into();
    }

    if uri.query().unwrap_or_default().split('&').any(|parameter| parameter.starts_with(CODEX_PARAMETER)) {
        let chats =
            models.iter().filter(|((_, record), _)| record.known_task().unwrap_or_default().is_chat());
        let entries = chats.map(|((id, record), vision)| {
            codex::catalogue_entry(id, usable_context(&*backend, record, origin), *vision)
        });
        list["models"] = entries.collect();
    }
    json_response(StatusCode::OK, &list)
}

pub(super) async fn one<B: Backend>(
    State(backend): State<Arc<B>>,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Response<Body> {
    let record = match find_model_for(&*backend, &caller, &id) {
        Ok((record, _)) => record,
        Err(failure) => return ErrorReply::from(&failure).respond(Dialect::OpenAi),
    };
    if let Err(denied) = caller.may_ask(&record.name) {
        return ErrorReply::from(&denied).respond(Dialect::OpenAi);
    }

    let vision = sees(&*backend, &record);
    let model = model_json(&*backend, &id, &record, vision, origin_of(&*backend, &caller));
    json_response(StatusCode::OK, &for_client(model, &record, &headers))
}

fn for_client(mut model: Value, record: &ModelRecord, headers: &HeaderMap) -> Value {
    if headers.contains_key(ANTHROPIC_HEADER) {
        model["type"] = "model".into();
        model["display_name"] = model["id"].clone();
        model["created_at"] = timestamp(record.created_s).into();
        model["lifecycle"] = "active".into();
        model["max_input_tokens"] = model["context_window"].clone();
    }
    model
}

pub(crate) fn model_json<B: Backend>(
    backend: &B,
    id: &str,
    record: &ModelRecord,
    vision: bool,
    origin: Option<NodeId>,
) -> Value {
    let mut listed = json!({
        "id": id,
        "object": "model",
        "created": record.created_s,
        "owned_by": "pomona",
        "context_window": usable_context(backend, record, origin),
        "trained_context_window": record.context,
        "task": record.known_task(),
        "vision": vision,
    });
    if id != record.name.as_str() {
        listed["alias_of"] = record.name.as_str().into();
    }
    if backend.is_declined(&record.name, origin) {
        listed["declined"] = true.into();
    }
    listed
}
