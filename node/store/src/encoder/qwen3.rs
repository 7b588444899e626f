//! Recognises Qwen3's embedder and reranker, whose `config.json` is that of a chat model.

#[cfg(test)]
mod tests;

use serde_json::{Value, json};

use super::modules::{Sidecars, default_prompt};
use super::{Pooling, SECTION};
use crate::provenance::Provenance;

/// Names of the two models, in lower case and without punctuation.
const EMBEDDER_NAME: &str = "qwen3embedding";
const RERANKER_NAME: &str = "qwen3reranker";
/// The embedder's vector is the state of this token, which follows each input.
const END_OF_TEXT: &str = "<|endoftext|>";
/// Rows of the embedding in the published embedders. Chat models pad theirs.
const EMBEDDER_VOCABS: [u64; 2] = [151_665, 151_669];
const CHAT_VOCAB: u64 = 151_936;
/// Part of the reranker's prompt, which recent revisions have as their chat template.
const RERANKER_QUESTION: &str = "Judge whether the Document meets the requirements";
const DEFAULT_INSTRUCTION: &str =
    "Given a web search query, retrieve relevant passages that answer the query";

/// A Qwen3 without a pooling module.
pub(crate) struct Candidate<'a> {
    pub(crate) config: &'a Value,
    pub(crate) files: &'a Sidecars,
    /// `tokenizer.json`.
    pub(crate) tokenizer: &'a Value,
    pub(crate) template: &'a str,
    pub(crate) provenance: &'a Provenance,
}

/// The files that make a candidate an encoder.
#[derive(Debug, PartialEq)]
pub(crate) struct Recognized {
    pub(crate) config: Value,
    /// Replaces a `tokenizer.json` that does not append the embedder's last token.
    pub(crate) tokenizer: Option<Value>,
}

pub(crate) fn is_candidate(config: &Value) -> bool {
    config["model_type"] == "qwen3" && config.get(SECTION).is_none()
}

impl Candidate<'_> {
    /// Returns `None` for a chat model.
    pub(crate) fn recognize(&self) -> Result<Option<Recognized>, String> {
        let has_logit_score = self.files.module_names().contains(&"LogitScore");
        if has_logit_score || self.template.contains(RERANKER_QUESTION) || self.comes_from(RERANKER_NAME) {
            return self.as_reranker().map(Some);
        }
        if self.is_embedder() {
            return self.as_embedder().map(Some);
        }
        // A reranker that was converted into a folder of another name has no other sign.
        if has_name(&self.provenance.name, RERANKER_NAME) && self.config["vocab_size"] != CHAT_VOCAB {
            return self.as_reranker().map(Some);
        }
        Ok(None)
    }

    fn comes_from(&self, wanted: &str) -> bool {
        let mut sources = self.provenance.sources.iter();
        sources.any(|source| has_name(source, wanted))
    }

    fn is_embedder(&self) -> bool {
        let vocab = self.config["vocab_size"].as_u64();
        let has_vocab = vocab.is_some_and(|vocab| EMBEDDER_VOCABS.contains(&vocab));
        let is_named = self.comes_from(EMBEDDER_NAME);
        if !appends_end_of_text(&self.tokenizer["post_processor"]) {
            // The first revision left that to the caller.
            return has_vocab && is_named;
        }
        // A fine-tune that was saved with `add_eos_token` appends its own end of sequence.
        let eos = &self.files.tokenizer["eos_token"];
        let is_eos = eos == END_OF_TEXT || eos["content"] == END_OF_TEXT;
        !is_eos || has_vocab || is_named
    }

    fn as_embedder(&self) -> Result<Recognized, String> {
        let mut tokenizer = None;
        if !appends_end_of_text(&self.tokenizer["post_processor"]) {
            let post_processor = appending(self.token_id(END_OF_TEXT)?);
            let mut completed = self.tokenizer.clone();
            completed["post_processor"] = post_processor;
            tokenizer = Some(completed);
        }
        let section = json!({
            "pooling": Pooling::Last,
            "normalize": true,
            "max_tokens": self.files.max_tokens(),
            "prefix": default_prompt(&self.files.model)?,
        });
        Ok(Recognized { config: self.config_with(section), tokenizer })
    }

    fn as_reranker(&self) -> Result<Recognized, String> {
        let takes_pairs = self.template.contains("\"query\"") || self.template.contains("'query'");
        if takes_pairs && !self.template.contains(RERANKER_QUESTION) {
            return Err("a reranker with another prompt than Qwen3-Reranker's is not supported".to_owned());
        }
        let instruction = match default_prompt(&self.files.model)? {
            "" => DEFAULT_INSTRUCTION,
            own => own,
        };
        let section = json!({
            "pooling": Pooling::YesNo,
            "yes_no": [self.token_id("yes")?, self.token_id("no")?],
            "max_tokens": self.files.max_tokens(),
            "prefix": instruction,
        });
        Ok(Recognized { config: self.config_with(section), tokenizer: None })
    }

    fn config_with(&self, section: Value) -> Value {
        let mut config = self.config.clone();
        config[SECTION] = section;
        config
    }

    fn token_id(&self, text: &str) -> Result<u64, String> {
        let mut added = self.tokenizer["added_tokens"].as_array().into_iter().flatten();
        let id = match added.find(|token| token["content"] == text) {
            Some(token) => &token["id"],
            None => &self.tokenizer["model"]["vocab"][text],
        };
        id.as_u64().ok_or_else(|| format!("tokenizer.json lacks the token `{text}`, which this model needs"))
    }
}

fn has_name(name: &str, wanted: &str) -> bool {
    let letters: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
    letters.to_ascii_lowercase().contains(wanted)
}

fn appends_end_of_text(processor: &Value) -> bool {
    if let Some(processors) = processor["processors"].as_array() {
        return processors.iter().any(appends_end_of_text);
    }
    let last = processor["single"].as_array().and_then(|pieces| pieces.last());
    last.is_some_and(|piece| piece["SpecialToken"]["id"] == END_OF_TEXT)
}

/// The post-processor of the embedder's later revisions.
fn appending(id: u64) -> Value {
    let text = |name: &str| json!({ "Sequence": { "id": name, "type_id": 0 } });
    let end = json!({ "SpecialToken": { "id": END_OF_TEXT, "type_id": 0 } });
    json!({
        "type": "TemplateProcessing",
        "single": [text("A"), end],
        "pair": [text("A"), text("B"), end],
        "special_tokens": { END_OF_TEXT: { "id": END_OF_TEXT, "ids": [id], "tokens": [END_OF_TEXT] } },
    })
}
