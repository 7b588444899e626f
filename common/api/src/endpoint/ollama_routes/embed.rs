//! Bodies of `/api/embed`, and of the older `/api/embeddings`.

use std::time::Instant;

use pomona_common::Failure;
use serde_json::{Map, Value};

use crate::protocols::ollama::model;
use crate::request::fields::{asks, boolean, integer, missing, object, text};
use crate::vectors::{EmbedRequest, VectorForm};

/// A smaller `num_ctx` would leave no room for text between the special tokens.
const MIN_CONTEXT: i64 = 4;

pub(super) fn parse(body: &[u8]) -> Result<EmbedRequest, Failure> {
    let mut fields = object(body)?;
    let truncate = boolean(&fields, "truncate")?.unwrap_or(true);
    let context = context(&fields)?;
    let form =
        VectorForm::Ollama { model: text(&fields, "model")?.unwrap_or_default(), began: Instant::now() };
    if !asks(&fields, "dimensions") {
        fields.remove("dimensions");
    }
    fields.retain(|name, _| matches!(name.as_str(), "model" | "input" | "dimensions"));
    Ok(EmbedRequest { fields, truncate, context, form })
}

pub(super) fn parse_single(body: &[u8]) -> Result<EmbedRequest, Failure> {
    let sent = object(body)?;
    let prompt = text(&sent, "prompt")?.ok_or_else(|| missing("prompt"))?;
    let mut fields = Map::new();
    fields.insert("model".to_owned(), model(&sent)?.into());
    fields.insert("input".to_owned(), prompt.into());
    Ok(EmbedRequest { fields, truncate: true, context: context(&sent)?, form: VectorForm::OllamaSingle })
}

/// Reads `options.num_ctx`, where zero or less leaves the model's own.
fn context(fields: &Map<String, Value>) -> Result<Option<u32>, Failure> {
    let Some(options) = fields.get("options").and_then(Value::as_object) else {
        return Ok(None);
    };
    let tokens = integer(options, "num_ctx", i64::MIN, i64::MAX)?.filter(|tokens| *tokens > 0);
    Ok(tokens.map(|tokens| tokens.clamp(MIN_CONTEXT, u32::MAX.into()) as u32))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn texts_are_truncated_unless_the_request_forbids_it() -> Result<(), Failure> {
        let request = parse(br#"{"model":"m","input":["a"],"dimensions":0,"options":null}"#)?;
        assert!(request.truncate);
        assert_eq!(Value::from(request.fields), json!({ "model": "m", "input": ["a"] }));
        let request = parse(br#"{"model":"m","input":"a","dimensions":8,"truncate":false}"#)?;
        assert!(!request.truncate && request.fields["dimensions"] == 8);
        let request = parse_single(br#"{"model":"m","prompt":"a"}"#)?;
        assert_eq!(Value::from(request.fields), json!({ "model": "m", "input": "a" }));
        Ok(())
    }

    #[test]
    fn num_ctx_is_read_in_every_form() -> Result<(), Failure> {
        for (sent, expected) in
            [("8", Some(8)), ("8.0", Some(8)), ("1", Some(4)), ("-1", None), ("null", None)]
        {
            let body = format!(r#"{{"model":"m","input":"a","prompt":"a","options":{{"num_ctx":{sent}}}}}"#);
            assert_eq!(parse(body.as_bytes())?.context, expected);
            assert_eq!(parse_single(body.as_bytes())?.context, expected);
        }
        Ok(())
    }
}
