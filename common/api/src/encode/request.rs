//! Bodies of requests for embeddings and reranking, and the class of a long list.

use std::time::Instant;

use pomona_common::{Class, ClassReason, EncoderSpec, Failure, ModelTask, limits};
use serde_json::{Map, Value};

use super::answer::{Embedded, Writer};
use crate::embeddings;
use crate::fields::{
    boolean, integer, list, missing, object, out_of_range, refuse, text, unsupported, wrong_type,
};
use crate::request::{CompletionRequest, Prompt};

/// Most texts that count as a search: a question and a few rewordings of it.
const SEARCH_TEXTS: usize = 8;
/// Most documents that count as the candidates of one search.
const SEARCH_DOCUMENTS: usize = 256;

/// Fields of other servers that would change the result.
const UNSUPPORTED: [&str; 9] = [
    "input_type",
    "instruction",
    "max_chunks_per_doc",
    "max_tokens_per_doc",
    "output_dimension",
    "prompt_name",
    "rank_fields",
    "raw_scores",
    "truncate_prompt_tokens",
];

/// Another protocol's request for embeddings.
#[derive(Debug)]
pub(crate) struct EmbedRequest {
    /// `model`, `input` and `dimensions`, as in OpenAI's API.
    pub(crate) fields: Map<String, Value>,
    /// Whether to cut inputs to the model's context.
    pub(crate) truncate: bool,
}

#[derive(Debug)]
pub(super) struct EncodeRequest {
    /// The request as an adopted server gets it. Its one prompt holds the input, or the documents.
    pub(super) completion: CompletionRequest,
    /// An error counts only for the cluster's engines: an adopted server judges these fields, or never sees them.
    pub(super) options: Result<Options, Failure>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) truncate: bool,
    pub(super) dimensions: Option<usize>,
}

impl Options {
    fn parse(fields: &Map<String, Value>) -> Result<Self, Failure> {
        refuse(fields, &UNSUPPORTED)?;
        for name in ["add_special_tokens", "normalize"] {
            if boolean(fields, name)? == Some(false) {
                let message = format!("`{name}: false` is not supported: the model's own files decide");
                return Err(unsupported(name, &message));
            }
        }
        let format = text(fields, "encoding_format")?;
        if !matches!(format.as_deref(), None | Some("float" | "base64")) {
            return Err(out_of_range("encoding_format", "`float` or `base64`"));
        }
        let dimensions = integer(fields, "dimensions", 1, limits::VECTOR_WIDTH.into())?;
        Ok(Self {
            truncate: boolean(fields, "truncate")?.unwrap_or(false),
            dimensions: dimensions.map(|dimensions| dimensions as usize),
        })
    }

    pub(super) fn check(self, spec: &EncoderSpec) -> Result<(), Failure> {
        match self.dimensions {
            Some(dimensions) if dimensions > spec.width as usize => {
                let expected = format!("at most the model's {}, not {dimensions}", spec.width);
                Err(out_of_range("dimensions", &expected))
            }
            _ => Ok(()),
        }
    }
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

    /// Bytes to tokenise. The query is read again with each document.
    pub(super) fn text_bytes(&self) -> usize {
        let query = self.query().map_or(0, str::len);
        let bytes = |input: &Value| query + input.as_str().map_or(0, str::len);
        self.inputs().iter().map(bytes).sum()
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
    let fields = object(body)?;
    let request = EncodeRequest {
        completion: embeddings::from_fields(&fields)?,
        options: Options::parse(&fields),
    };
    let is_base64 = fields.get("encoding_format").and_then(Value::as_str) == Some("base64");
    Ok((request, Writer::Embeddings { is_base64 }))
}

pub(super) fn translated(
    request: EmbedRequest,
    write: fn(&Embedded) -> serde_json::Result<Vec<u8>>,
) -> Result<(EncodeRequest, Writer), Failure> {
    let EmbedRequest { mut fields, truncate } = request;
    fields.retain(|name, _| matches!(name.as_str(), "model" | "input" | "dimensions"));
    let request = EncodeRequest {
        completion: embeddings::from_fields(&fields)?,
        options: Options::parse(&fields).map(|options| Options { truncate, ..options }),
    };
    let writer = Writer::Translated {
        model: request.completion.model.clone(),
        began: Instant::now(),
        write,
    };
    Ok((request, writer))
}

pub(super) fn parse_rerank(body: &[u8]) -> Result<(EncodeRequest, Writer), Failure> {
    let mut fields = object(body)?;
    // Scores have no dimensions.
    fields.remove("dimensions");
    let model = text(&fields, "model")?.ok_or_else(|| missing("model"))?;
    let query = text(&fields, "query")?.ok_or_else(|| missing("query"))?;
    if query.is_empty() {
        return Err(out_of_range("query", "a non-empty string"));
    }
    let documents = documents(&fields)?;
    let (repeated, most) = (query.len() * documents.len(), limits::CHAT_BODY_BYTES);
    if repeated > most {
        let expected = format!("at most {most} bytes when repeated for each document, not {repeated}");
        return Err(out_of_range("query", &expected));
    }
    // Voyage's clients say `top_k`. For vLLM's, 0 is no bound.
    let count = |name| integer(&fields, name, 0, i32::MAX.into());
    let top_n = count("top_n")?.or(count("top_k")?).filter(|count| *count > 0);
    let returns_documents = boolean(&fields, "return_documents")?.unwrap_or(false);
    let writer = Writer::Ranking {
        top_n: top_n.map_or(usize::MAX, |count| count as usize),
        documents: if returns_documents {
            documents.clone()
        } else {
            Vec::new()
        },
    };
    let mut completion = CompletionRequest::new(model, vec![Prompt::Input(documents.into())]);
    completion.said.insert("query".to_owned(), query.into());
    super::instruction::take(&mut fields, &mut completion)?;
    completion.service_tier = text(&fields, "service_tier")?;
    let options = Ok(Options::parse(&fields)?);
    Ok((EncodeRequest { completion, options }, writer))
}

fn documents(fields: &Map<String, Value>) -> Result<Vec<String>, Failure> {
    let documents = list(fields, "documents", limits::EMBEDDED_TEXTS)?;
    if documents.is_empty() {
        return Err(out_of_range("documents", "a non-empty list"));
    }
    let text_of = |(index, document): (usize, &Value)| {
        let text = document.get("text").unwrap_or(document).as_str();
        let expected = "a string, or an object with a `text`";
        text.map(str::to_owned)
            .ok_or_else(|| wrong_type(&format!("documents[{index}]"), expected))
    };
    documents.iter().enumerate().map(text_of).collect()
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
