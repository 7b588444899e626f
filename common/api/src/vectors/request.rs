//! Requests to encoders, the bodies of those for embeddings, and the class of a long list.

use pomona_common::{Class, ClassReason, Failure, ModelTask};
use serde_json::{Map, Value};

use super::answer::Writer;
use super::form::VectorForm;
use super::options::Options;
use super::prompt::PromptChoice;
use crate::protocols::adopted_embeddings;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::fields::object;

/// Most texts that count as a search: a question and a few rewordings of it.
const SEARCH_TEXTS: usize = 8;
/// Most documents that count as the candidates of one search.
const SEARCH_DOCUMENTS: usize = 256;

/// Another protocol's request for embeddings.
#[derive(Debug)]
pub(crate) struct EmbedRequest {
    /// `model`, `input` and `dimensions`, as in OpenAI's API.
    pub(crate) fields: Map<String, Value>,
    /// Whether to cut inputs to the model's context.
    pub(crate) truncate: bool,
    /// A context below the model's, in tokens.
    pub(crate) context: Option<u32>,
    pub(crate) form: VectorForm,
}

#[derive(Debug)]
pub(super) struct EncodeRequest {
    /// The request as an adopted server gets it. Its one prompt holds the input, or the documents.
    pub(super) completion: CompletionRequest,
    /// An error counts only for the cluster's engines: an adopted server judges these fields, or never sees them.
    pub(super) options: Result<Options, Failure>,
    pub(super) prompt: Option<PromptChoice>,
    /// Whether the request names no model, and means the cluster's reranker.
    pub(super) is_model_implied: bool,
}

impl EncodeRequest {
    pub(super) fn query(&self) -> Option<&str> {
        self.completion.said.get("query").and_then(Value::as_str)
    }

    pub(super) fn task(&self) -> ModelTask {
        match self.query() {
            Some(_) => ModelTask::Rerank,
            None => ModelTask::Embedding,
        }
    }

    /// One value for each vector or score. A list of numbers is one input.
    pub(super) fn inputs(&self) -> &[Value] {
        match self.completion.prompts.first() {
            Some(Prompt::Input(Value::Array(items))) if !items.first().is_some_and(Value::is_number) => items,
            Some(Prompt::Input(input)) => std::slice::from_ref(input),
            _ => &[],
        }
    }

    /// Bytes of the query and the instruction, which are read again with each document.
    pub(super) fn repeated_bytes(&self) -> usize {
        let query = self.query().map_or(0, str::len);
        let instruction = super::instruction::given(&self.completion).map_or(0, str::len);
        (query + instruction) * self.inputs().len()
    }

    /// Bytes to tokenise.
    pub(super) fn text_bytes(&self) -> usize {
        let texts = self.inputs().iter().filter_map(Value::as_str);
        self.repeated_bytes() + texts.map(str::len).sum::<usize>()
    }

    /// Whether the list is too long to be one search.
    pub(super) fn is_bulk(&self) -> bool {
        let most = match self.query() {
            Some(_) => SEARCH_DOCUMENTS,
            None => SEARCH_TEXTS,
        };
        self.inputs().len() > most
    }
}

/// Class of a long list: batch unless the caller named one. An editor's user agent names none, since editors index
/// code bases in the background.
pub(super) fn bulk_class(classified: (Class, ClassReason), alias: Option<Class>) -> (Class, ClassReason) {
    match (classified, alias) {
        ((Class::Interactive, ClassReason::Client), Some(class)) => (class, ClassReason::Alias),
        ((Class::Interactive, ClassReason::Client | ClassReason::Default), _) => {
            (Class::Batch, ClassReason::Default)
        }
        _ => classified,
    }
}

pub(super) fn parse_embeddings(body: &[u8]) -> Result<(EncodeRequest, Writer), Failure> {
    let mut fields = object(body)?;
    let completion = adopted_embeddings::from_fields(&fields)?;
    let (prompt, options) = match PromptChoice::take(&mut fields) {
        Ok(prompt) => (prompt, Options::parse(&fields)),
        Err(failure) => (None, Err(failure)),
    };
    let request = EncodeRequest { completion, options, prompt, is_model_implied: false };
    let is_base64 = fields.get("encoding_format").and_then(Value::as_str) == Some("base64");
    Ok((request, Writer::Vectors(VectorForm::OpenAi { is_base64 })))
}

pub(super) fn translated(sent: EmbedRequest) -> Result<(EncodeRequest, Writer), Failure> {
    let options = Options::parse(&sent.fields).map(|options| Options {
        truncate: Some(sent.truncate),
        context: sent.context,
        allows_empty_texts: true,
        ..options
    });
    let request = EncodeRequest {
        completion: adopted_embeddings::from_fields(&sent.fields)?,
        options,
        prompt: None,
        is_model_implied: false,
    };
    Ok((request, Writer::Vectors(sent.form)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_batch_unless_the_caller_named_a_class() {
        use Class::{Background, Batch, Interactive};
        use ClassReason::{Alias, Client, Default, Endpoint, Header, Key};
        for (classified, alias, expected) in [
            ((Interactive, Default), None, (Batch, Default)),
            ((Interactive, Client), None, (Batch, Default)),
            ((Interactive, Client), Some(Interactive), (Interactive, Alias)),
            ((Background, Client), None, (Background, Client)),
            ((Interactive, Header), Some(Batch), (Interactive, Header)),
            ((Interactive, Endpoint), None, (Interactive, Endpoint)),
            ((Interactive, Key), None, (Interactive, Key)),
        ] {
            assert_eq!(bulk_class(classified, alias), expected);
        }
    }
}
