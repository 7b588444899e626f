//! Bodies of requests for reranking: the form of Jina and Cohere's v1, Cohere's v2, and Text Embeddings Inference (TEI).

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, ModelTask, limits};
use serde_json::{Map, Value};

use super::answer::Writer;
use super::options::Options;
use super::ranking::Ranking;
use super::request::EncodeRequest;
use crate::access::Caller;
use crate::backend::Backend;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::fields::{
    boolean, integer, list, missing, object, out_of_range, text, unsupported, wrong_type,
};

/// Cohere's default for `max_tokens_per_doc`.
const COHERE_DOCUMENT_TOKENS: i64 = 4096;
/// The alias that answers a request without a model, where the cluster has several rerankers.
const DEFAULT_ALIAS: &str = "reranker";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    V1,
    V2,
    Tei,
}

/// TEI's form is known by its `texts`, since its clients append `/rerank` to any base URL.
pub(super) fn parse(body: &[u8]) -> Result<(EncodeRequest, Writer), Failure> {
    let fields = object(body)?;
    let is_tei = fields.contains_key("texts") && !fields.contains_key("documents");
    parse_form(fields, if is_tei { Form::Tei } else { Form::V1 })
}

pub(super) fn parse_v2(body: &[u8]) -> Result<(EncodeRequest, Writer), Failure> {
    parse_form(object(body)?, Form::V2)
}

fn parse_form(mut fields: Map<String, Value>, form: Form) -> Result<(EncodeRequest, Writer), Failure> {
    let is_tei = form == Form::Tei;
    let model = text(&fields, "model")?;
    let is_model_implied = model.is_none();
    if is_model_implied && !is_tei {
        return Err(missing("model"));
    }
    let query = text(&fields, "query")?.ok_or_else(|| missing("query"))?;
    if query.is_empty() {
        return Err(out_of_range("query", "a non-empty string"));
    }
    let documents = documents(&fields, if is_tei { "texts" } else { "documents" })?;
    // Voyage's clients say `top_k`. For vLLM's, 0 is no bound.
    let count = |name| integer(&fields, name, 0, i32::MAX.into());
    let top_n = count("top_n")?.or(count("top_k")?).filter(|count| *count > 0);
    let returns_documents = boolean(&fields, if is_tei { "return_text" } else { "return_documents" })?;
    let writer = Writer::Ranking(Ranking {
        top_n: top_n.map_or(usize::MAX, |count| count as usize),
        documents: if returns_documents == Some(true) { documents.clone() } else { Vec::new() },
        is_bare_list: is_tei,
    });
    let mut completion =
        CompletionRequest::new(model.unwrap_or_default(), vec![Prompt::Input(documents.into())]);
    completion.said.insert("query".to_owned(), query.into());
    super::instruction::take(&mut fields, &mut completion)?;
    completion.service_tier = text(&fields, "service_tier")?;
    let request = EncodeRequest {
        completion,
        options: Ok(options(&mut fields, form)?),
        prompt: None,
        is_model_implied,
    };
    check_repetition(&request)?;
    Ok((request, writer))
}

/// A short body could otherwise become gigabytes of tokens.
fn check_repetition(request: &EncodeRequest) -> Result<(), Failure> {
    let repeated = request.repeated_bytes();
    let most = limits::CHAT_BODY_BYTES;
    if repeated > most {
        let expected = format!(
            "at most {most} bytes when repeated for each document with any `instruction`, not {repeated}: send fewer \
             documents at once"
        );
        return Err(out_of_range("query", &expected));
    }
    Ok(())
}

/// Cohere and TEI cut long documents, take empty ones, and score between 0 and 1 whatever the model's files say.
fn options(fields: &mut Map<String, Value>, form: Form) -> Result<Options, Failure> {
    let mut document_tokens =
        integer(fields, "max_tokens_per_doc", 0, i32::MAX.into())?.filter(|tokens| *tokens > 0);
    fields.remove("max_tokens_per_doc");
    // Scores have no dimensions.
    fields.remove("dimensions");
    let mut has_sigmoid = None;
    match form {
        Form::V1 => {}
        Form::V2 => {
            document_tokens = document_tokens.or(Some(COHERE_DOCUMENT_TOKENS));
            has_sigmoid = Some(true);
        }
        Form::Tei => {
            has_sigmoid = Some(boolean(fields, "raw_scores")? != Some(true));
            fields.remove("raw_scores");
            let direction = text(fields, "truncation_direction")?;
            if direction.is_some_and(|direction| !direction.eq_ignore_ascii_case("right")) {
                let message = "`truncation_direction` must be `Right`: texts are cut at their end";
                return Err(unsupported("truncation_direction", message));
            }
        }
    }
    let options = Options::parse(fields)?;
    let cuts_by_default = form != Form::V1 || document_tokens.is_some();
    Ok(Options {
        truncate: options.truncate.or(cuts_by_default.then_some(true)),
        document_tokens: document_tokens.map(|tokens| tokens as usize),
        allows_empty_texts: form != Form::V1,
        has_sigmoid,
        ..options
    })
}

fn documents(fields: &Map<String, Value>, field: &str) -> Result<Vec<String>, Failure> {
    let documents = list(fields, field, limits::JSON_VALUES)?;
    if documents.is_empty() {
        return Err(out_of_range(field, "a non-empty list"));
    }
    let text_of = |(index, document): (usize, &Value)| {
        let text = document.get("text").unwrap_or(document).as_str();
        let expected = "a string, or an object with a `text`";
        text.map(str::to_owned).ok_or_else(|| wrong_type(&format!("{field}[{index}]"), expected))
    };
    documents.iter().enumerate().map(text_of).collect()
}

/// The model of a request that names none: the alias for that purpose, or the only reranker that the caller may use.
pub(super) fn implied_model<B: Backend>(backend: &B, caller: &Caller) -> Result<String, Failure> {
    let aliases = backend.aliases();
    if aliases.names().any(|(alias, _)| alias.as_str() == DEFAULT_ALIAS) {
        return Ok(DEFAULT_ALIAS.to_owned());
    }
    // Away from the cluster, no other model may answer in the place of its reranker.
    let mut names = Vec::new();
    for model in backend.models().into_iter().chain(backend.unreachable_models()) {
        if model.known_task() == Some(ModelTask::Rerank) && caller.may_ask(&model.name).is_ok() {
            names.push(model.name.to_string());
        }
    }
    names.sort_unstable();
    names.dedup();
    let message = match names.as_slice() {
        [only] => return Ok(only.clone()),
        [] => "`model` is missing, and there is no reranking model: `pomona model pull` adds one".to_owned(),
        several => format!(
            "`model` is missing: name one of {}, or choose it with `pomona model alias {DEFAULT_ALIAS} MODEL`",
            several.join(", ")
        ),
    };
    Err(Failure::invalid("model", InvalidCode::MissingField, message))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn query_and_instruction_count_once_for_each_document() {
        let parsed = |documents: usize| {
            let documents = vec![""; documents];
            let body =
                json!({ "query": "q".repeat(96), "instruction": "i".repeat(4000), "texts": documents });
            parse(body.to_string().as_bytes()).map(|(request, _)| request.text_bytes())
        };
        let most = limits::CHAT_BODY_BYTES / 4096;
        assert_eq!(parsed(most), Ok(limits::CHAT_BODY_BYTES));
        let refusal = parsed(most + 1).unwrap_err().to_string();
        assert!(refusal.contains("`instruction`"), "{refusal}");
    }
}
