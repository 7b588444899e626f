//! The `instruction` of a rerank request, which only Qwen3's reranker takes.

use pomona_common::{EncoderSpec, Failure};
use serde_json::{Map, Value};

use crate::request::completion::CompletionRequest;
use crate::request::fields::{out_of_range, text, unsupported};

const FIELD: &str = "instruction";
/// It is tokenised with each document, and never cut.
const MAX_BYTES: usize = 4096;

/// Moves the field from a body to its request.
pub(super) fn take(fields: &mut Map<String, Value>, request: &mut CompletionRequest) -> Result<(), Failure> {
    let Some(instruction) = text(fields, FIELD)?.filter(|given| !given.is_empty()) else {
        return Ok(());
    };
    if instruction.len() > MAX_BYTES {
        return Err(out_of_range(FIELD, &format!("at most {MAX_BYTES} bytes")));
    }
    fields.remove(FIELD);
    request.said.insert(FIELD.to_owned(), instruction.into());
    Ok(())
}

pub(super) fn given(request: &CompletionRequest) -> Option<&str> {
    request.said.get(FIELD).and_then(Value::as_str)
}

/// Returns the request's instruction, unless the model might ignore it. An adopted server's model has no spec.
pub(super) fn checked<'a>(
    request: &'a CompletionRequest,
    spec: Option<&EncoderSpec>,
) -> Result<Option<&'a str>, Failure> {
    let instruction = given(request);
    let is_read = spec.is_some_and(|spec| spec.asks_yes_no);
    if instruction.is_some() && !is_read {
        let message = "`instruction` is not supported by this model, only by Qwen3's reranker: leave it out";
        return Err(unsupported(FIELD, message));
    }
    Ok(instruction)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn request_with(instruction: Value) -> Result<CompletionRequest, Failure> {
        let mut fields = Map::from_iter([(FIELD.to_owned(), instruction)]);
        let mut request = CompletionRequest::new("m".to_owned(), Vec::new());
        take(&mut fields, &mut request)?;
        Ok(request)
    }

    #[test]
    fn instruction_is_bounded_and_only_for_a_model_that_reads_it() {
        let qwen3 = EncoderSpec { asks_yes_no: true, ..EncoderSpec::default() };
        let request = request_with(json!("Find code")).unwrap();
        assert_eq!(checked(&request, Some(&qwen3)), Ok(Some("Find code")));
        assert!(checked(&request, Some(&EncoderSpec::default())).is_err());
        assert!(checked(&request, None).is_err());
        assert_eq!(checked(&request_with(json!("")).unwrap(), None), Ok(None));
        assert!(request_with(json!("x".repeat(MAX_BYTES + 1))).is_err());
        assert!(request_with(json!(1)).is_err());
    }
}
