//! Rules that all fill-in-the-middle requests share, whatever route they came by.

use pomona_common::failure::InvalidCode;
use pomona_common::{Class, ClassReason, Failure, ModelRecord, TextRequest};
use pomona_text::{EncodedFill, Fill, ModelText, has_fill_marks};
use serde_json::{Map, Value};

use crate::access::Caller;
use crate::backend::{Backend, origin_of};
use crate::http::error::Refusal;
use crate::pipeline::prompt_size::PromptSize;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::fields::{asks, out_of_range, text, wrong_type};

/// Highest temperature of a request that names none. Models' own defaults are made for chat.
pub(crate) const TEMPERATURE: f32 = 0.2;
/// Alias of the model for requests that name none.
const DEFAULT_ALIAS: &str = "infill";
/// Models whose tokenizers are searched for marks; fewer than the cache of tokenizers holds.
const MAX_CANDIDATES: usize = 8;

/// Takes `suffix` out of a plain completion, and adds it to each prompt. An empty one asks for nothing.
pub(crate) fn with_suffix(
    prompts: Vec<Prompt>,
    fields: &mut Map<String, Value>,
) -> Result<Vec<Prompt>, Failure> {
    if !asks(fields, "suffix") {
        return Ok(prompts);
    }
    let suffix = text(fields, "suffix")?.unwrap_or_default();
    fields.remove("suffix");
    if asks(fields, "echo") {
        return Err(out_of_range("echo", "false in a request with `suffix`"));
    }
    let fill = |prompt| match prompt {
        Prompt::Text(prefix) => Ok(Prompt::Fill(Fill::new(prefix, suffix.clone()))),
        _ => Err(wrong_type("prompt", "text in a request with `suffix`")),
    };
    prompts.into_iter().map(fill).collect()
}

/// Whether a request is an inline completion. Some editors write the marks into a plain prompt.
pub(crate) fn is_fill(request: &CompletionRequest) -> bool {
    match request.prompts.first() {
        Some(Prompt::Fill(_)) => true,
        Some(Prompt::Text(text)) => has_fill_marks(text),
        _ => false,
    }
}

/// The body of a request for an adopted server, if that fills in the middle.
pub fn fill_body(request: &TextRequest) -> Option<Map<String, Value>> {
    let body = request.body.as_deref().filter(|body| body.contains("\"suffix\":"))?;
    let body: Map<String, Value> = serde_json::from_str(body).ok()?;
    body.contains_key("suffix").then_some(body)
}

/// Whether a request only brings its prompt into the cache, for later keystrokes.
pub(crate) fn is_cache_fill(request: &CompletionRequest) -> bool {
    request.max_tokens == Some(0) && matches!(request.prompts.first(), Some(Prompt::Fill(_)))
}

/// Treats inline completions as an editor's requests, unless they name a class. A busy laptop keeps those.
pub(crate) fn class(
    request: &CompletionRequest,
    caller: &Caller,
    found: (Class, ClassReason),
) -> (Class, ClassReason) {
    let is_implicit = matches!(found.1, ClassReason::Default | ClassReason::Client);
    if is_implicit && is_cache_fill(request) && caller.may_be(Class::Background).is_ok() {
        (Class::Background, ClassReason::Client)
    } else if is_implicit && is_fill(request) {
        (found.0, ClassReason::Client)
    } else {
        found
    }
}

/// Tokenises a prompt, or refuses a model without marks.
pub(crate) fn encode(
    text: &ModelText,
    fill: &Fill,
    model: &ModelRecord,
    usable_context: u32,
) -> Result<EncodedFill, Refusal> {
    if fill.context.is_none() {
        PromptSize::new(model, usable_context, "prompt").check(text, &fill.prefix)?;
        PromptSize::new(model, usable_context, "suffix").check(text, &fill.suffix)?;
    }
    let encoded = text.encode_fill(fill, model.name.as_str(), usable_context);
    let encoded =
        encoded.map_err(|error| Failure::invalid("prompt", InvalidCode::InvalidValue, error.to_string()))?;
    encoded.ok_or_else(|| {
        let field = if fill.context.is_some() { "model" } else { "suffix" };
        let message = format!(
            "`{}` cannot fill in the middle, since its vocabulary has no marks for that: use a code model such as \
             Qwen2.5-Coder",
            model.name
        );
        Failure::invalid(field, InvalidCode::Unsupported, message).into()
    })
}

/// Chooses the model for an inline completion that names none, as llama.vim's.
pub(crate) async fn with_model<B: Backend>(
    backend: &B,
    caller: &Caller,
    mut request: CompletionRequest,
) -> Result<CompletionRequest, Failure> {
    let is_of_editor = matches!(request.prompts.first(), Some(Prompt::Fill(fill)) if fill.context.is_some());
    if is_of_editor && request.model.is_empty() {
        request.model = default_model(backend, caller).await?;
    }
    Ok(request)
}

/// The model of the alias, else the first one with marks: code models first, then loaded ones, then small ones.
async fn default_model<B: Backend>(backend: &B, caller: &Caller) -> Result<String, Failure> {
    let aliases = backend.aliases();
    if aliases.names().any(|(alias, _)| alias.as_str() == DEFAULT_ALIAS) {
        return Ok(DEFAULT_ALIAS.to_owned());
    }
    let is_named = |model: &ModelRecord, words: &[&str]| {
        let name = model.name.as_str().to_lowercase();
        words.iter().any(|word| name.contains(word))
    };
    let origin = origin_of(backend, caller);
    let (mut models, loaded) = (backend.models(), backend.loaded(origin));
    // The task of an adopted model is unknown.
    models.retain(|model| model.task().is_chat() && !is_named(model, &["embed", "rerank"]));
    models.retain(|model| caller.may_ask(&model.name).is_ok());
    models.sort_by_key(|model| {
        let is_for_code = is_named(model, &["code", "mellum"]);
        (
            backend.is_declined(&model.name, origin),
            !is_for_code,
            !loaded.contains(&model.name),
            model.weight_bytes,
        )
    });
    let mut unreadable = None;
    for model in models.into_iter().take(MAX_CANDIDATES) {
        let can_fill = if model.digests.is_adopted() {
            Ok(true)
        } else {
            backend.text(&model).await.map(|text| text.can_fill())
        };
        match can_fill {
            Ok(true) => return Ok(model.name.to_string()),
            Ok(false) => {}
            Err(failure) => unreadable = Some(failure),
        }
    }
    let message = "`model` is missing, and no model was found that can fill in the middle: pull a code model such as \
                   Qwen2.5-Coder";
    Err(unreadable.unwrap_or_else(|| Failure::invalid("model", InvalidCode::MissingField, message)))
}
