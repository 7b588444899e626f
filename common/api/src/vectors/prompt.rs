//! Selects one of an embedding model's prompts, by `prompt_name` or by `input_type`.

use std::collections::BTreeMap;

use pomona_common::Failure;
use serde_json::{Map, Value};

use crate::request::fields::{out_of_range, text, unsupported};

const NAME: &str = "prompt_name";
const TYPE: &str = "input_type";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PromptChoice {
    /// As in sentence-transformers and Text Embeddings Inference.
    Name(String),
    /// As in the APIs of Cohere and Voyage.
    InputType(String),
}

impl PromptChoice {
    /// Removes its fields from a body.
    pub(super) fn take(fields: &mut Map<String, Value>) -> Result<Option<Self>, Failure> {
        let mut take = |field: &str| -> Result<Option<String>, Failure> {
            let given = text(fields, field)?.filter(|given| !given.is_empty());
            fields.remove(field);
            Ok(given)
        };
        match (take(NAME)?, take(TYPE)?) {
            (Some(_), Some(_)) => Err(out_of_range(TYPE, "left out beside `prompt_name`")),
            (name, kind) => Ok(name.map(Self::Name).or(kind.map(Self::InputType))),
        }
    }

    pub(super) fn field(&self) -> &'static str {
        match self {
            Self::Name(_) => NAME,
            Self::InputType(_) => TYPE,
        }
    }

    /// Returns the prefix; `None` leaves the default, as for the documents of a model with a prompt only for queries.
    pub(super) fn among(&self, prompts: &BTreeMap<String, String>) -> Result<Option<String>, Failure> {
        let field = self.field();
        if prompts.is_empty() {
            let message = format!("`{field}` is not supported by this model: put its prefix in the texts");
            return Err(unsupported(field, &message));
        }
        let (Self::Name(given) | Self::InputType(given)) = self;
        if let Some(prompt) = prompts.get(given) {
            return Ok(Some(prompt.clone()));
        }
        let names: &[&str] = match (field, given.as_str()) {
            (TYPE, "query" | "search_query") => &["query", "search_query"],
            (TYPE, "document" | "passage" | "search_document") => {
                &["document", "passage", "corpus", "search_document"]
            }
            _ => {
                let known: Vec<String> = prompts.keys().map(|name| format!("`{name}`")).collect();
                let expected = format!("one of the model's prompts: {}", known.join(", "));
                return Err(out_of_range(field, &expected));
            }
        };
        Ok(names.iter().find_map(|name| prompts.get(*name)).cloned())
    }
}
