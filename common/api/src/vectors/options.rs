//! The options of a request to the cluster's encoders.

use pomona_common::{EncoderSpec, Failure, limits};
use serde_json::{Map, Value};

use crate::request::fields::{boolean, integer, out_of_range, refuse, text, unsupported};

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

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// `None` leaves it to the model's setting.
    pub(super) truncate: Option<bool>,
    pub(super) dimensions: Option<usize>,
    /// A context below the model's, in tokens.
    pub(super) context: Option<u32>,
    /// Tokens to which each document is cut.
    pub(super) document_tokens: Option<usize>,
    pub(super) allows_empty_texts: bool,
    /// Whether a score is the sigmoid of its logit; `None` leaves it to the model's files.
    pub(super) has_sigmoid: Option<bool>,
}

impl Options {
    pub(super) fn parse(fields: &Map<String, Value>) -> Result<Self, Failure> {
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
            truncate: boolean(fields, "truncate")?,
            dimensions: dimensions.map(|dimensions| dimensions as usize),
            ..Self::default()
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
