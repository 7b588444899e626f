//! Writes vectors as each protocol has them, all at once or section by section.

use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pomona_common::Failure;
use serde::Serialize;
use serde_json::json;

use super::summary::{Summary, unwritable};

#[derive(Debug, Clone)]
pub(crate) enum VectorForm {
    OpenAi {
        is_base64: bool,
    },
    Ollama {
        /// As the client wrote it.
        model: String,
        began: Instant,
    },
    /// Ollama's older form, for one text.
    OllamaSingle,
}

/// Serialised directly: a `Value` takes many times the memory of a number, and prints it with the digits of an `f64`.
#[derive(Serialize)]
struct Embedding<'a> {
    object: &'static str,
    index: usize,
    embedding: Numbers<'a>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Numbers<'a> {
    Float(&'a [f32]),
    /// Little-endian `f32`s.
    Base64(String),
}

impl VectorForm {
    /// The piece of the response with the vectors from index `first` on. The last piece has the summary.
    pub(super) fn write(
        &self,
        first: usize,
        rows: &[Vec<f32>],
        summary: Option<&Summary>,
    ) -> Result<Vec<u8>, Failure> {
        let mut json = Vec::new();
        for (index, row) in (first..).zip(rows) {
            let before = if index == 0 { self.opening() } else { "," };
            json.extend_from_slice(before.as_bytes());
            let written = match self {
                Self::OpenAi { is_base64 } => {
                    serde_json::to_writer(&mut json, &embedding(index, row, *is_base64))
                }
                Self::Ollama { .. } | Self::OllamaSingle => serde_json::to_writer(&mut json, row),
            };
            written.map_err(unwritable)?;
        }
        if let Some(summary) = summary {
            json.extend_from_slice(self.closing(summary).as_bytes());
        }
        Ok(json)
    }

    fn opening(&self) -> &'static str {
        match self {
            Self::OpenAi { .. } => r#"{"object":"list","data":["#,
            Self::Ollama { .. } => r#"{"embeddings":["#,
            Self::OllamaSingle => r#"{"embedding":"#,
        }
    }

    fn closing(&self, summary: &Summary) -> String {
        let (end_of_list, mut fields) = match self {
            Self::OpenAi { .. } => ("]", json!({ "model": summary.model, "usage": summary.usage() })),
            Self::Ollama { model, began } => {
                let took_ns = began.elapsed().as_nanos() as u64;
                let tokens = summary.prompt_tokens;
                ("]", json!({ "model": model, "total_duration": took_ns, "prompt_eval_count": tokens }))
            }
            Self::OllamaSingle => ("", json!({})),
        };
        fields["pomona"] = summary.extension();
        // The fields continue the object that `opening` began.
        format!("{end_of_list},{}", &fields.to_string()[1..])
    }
}

fn embedding(index: usize, row: &[f32], is_base64: bool) -> Embedding<'_> {
    let embedding = if is_base64 {
        let bytes: Vec<u8> = row.iter().flat_map(|value| value.to_le_bytes()).collect();
        Numbers::Base64(STANDARD.encode(bytes))
    } else {
        Numbers::Float(row)
    };
    Embedding { object: "embedding", index, embedding }
}
