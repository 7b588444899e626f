//! Embeddings as adopted servers make them: requests and answers go through as they are. `vectors` has the routes.

use pomona_common::Failure;
use serde_json::{Map, Value};

use crate::pipeline::answers::{Answers, Event};
use crate::pipeline::respond::{Format, WholeAnswer};
use crate::pipeline::running::Running;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::fields::{asks, missing, object, out_of_range, text, wrong_type};

/// Fields that control the embeddings.
const FORWARDED_FIELDS: [&str; 3] = ["dimensions", "encoding_format", "input_type"];

pub(crate) fn parse(body: &[u8]) -> Result<CompletionRequest, Failure> {
    from_fields(&object(body)?)
}

pub(crate) fn from_fields(fields: &Map<String, Value>) -> Result<CompletionRequest, Failure> {
    let model = text(fields, "model")?.ok_or_else(|| missing("model"))?;
    let input = fields.get("input").ok_or_else(|| missing("input"))?;
    if !input.is_string() && !input.is_array() {
        return Err(wrong_type("input", "a string or a list"));
    }
    if !asks(fields, "input") {
        return Err(out_of_range("input", "a string or a non-empty list"));
    }
    let mut request = CompletionRequest::new(model, vec![Prompt::Input(input.clone())]);
    let said =
        fields.iter().filter(|(name, value)| FORWARDED_FIELDS.contains(&name.as_str()) && !value.is_null());
    request.said = said.map(|(name, value)| (name.clone(), value.clone())).collect();
    request.service_tier = text(fields, "service_tier")?;
    Ok(request)
}

/// What the server said, under the name of the model here.
#[derive(Debug)]
pub(crate) struct EmbeddingsFormat;

impl Format for EmbeddingsFormat {
    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let said = choices.first().map_or_default(WholeAnswer::text);
        let mut body: Value = serde_json::from_str(&said).unwrap_or_default();
        body["model"] = answers.running.model.name.as_str().into();
        body
    }

    fn begin(&mut self, _: &Running) -> String {
        String::new()
    }

    fn event(&mut self, _: &Answers, _: Event) -> String {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedding_fields_are_forwarded_and_invalid_input_is_rejected() -> Result<(), Failure> {
        let read = |more: &str| parse(format!("{{\"model\":\"m\",{more}}}").as_bytes());
        let request = read("\"input\":[\"a\",\"b\"],\"encoding_format\":\"base64\",\"dimensions\":null")?;
        assert_eq!(request.prompts, [Prompt::Input(serde_json::json!(["a", "b"]))]);
        let said: Vec<&str> = request.said.keys().map(String::as_str).collect();
        assert_eq!(said, ["encoding_format"]);
        let many = |item: &str| read(&format!("\"input\":[{}]", vec![item; 3000].join(",")));
        assert!(many("7").is_ok() && many("[7]").is_ok());
        for bad in ["\"n\":1", "\"input\":\"\"", "\"input\":[]", "\"input\":{}", "\"input\":5"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        Ok(())
    }
}
