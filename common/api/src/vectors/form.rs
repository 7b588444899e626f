//! Writes vectors as each protocol has them, all at once or section by section.

use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pomona_common::Failure;
use serde::Serialize;
use serde_json::json;

use super::summary::{Summary, unwritable};

const UNIT_TOLERANCE: f32 = 1e-6;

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
                // Ollama gives every model's vectors the length 1, but not in its older form.
                Self::Ollama { .. } => {
                    let mut unit = row.clone();
                    normalize(&mut unit);
                    serde_json::to_writer(&mut json, &unit)
                }
                Self::OllamaSingle => serde_json::to_writer(&mut json, row),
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
                let fields = json!({
                    "model": model,
                    "total_duration": began.elapsed().as_nanos() as u64,
                    // The Ollama provider of Vercel's AI SDK requires this field.
                    "load_duration": 0,
                    "prompt_eval_count": summary.prompt_tokens,
                });
                ("]", fields)
            }
            Self::OllamaSingle => ("", json!({})),
        };
        fields["pomona"] = summary.extension();
        // The fields continue the object that `opening` began.
        format!("{end_of_list},{}", &fields.to_string()[1..])
    }
}

pub(super) fn normalize(vector: &mut [f32]) {
    let squares: f64 = vector.iter().map(|value| f64::from(*value).powi(2)).sum();
    let length = squares.sqrt() as f32;
    // A second division would only change the last bits.
    if length > 0.0 && (length - 1.0).abs() > UNIT_TOLERANCE {
        vector.iter_mut().for_each(|value| *value /= length);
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
