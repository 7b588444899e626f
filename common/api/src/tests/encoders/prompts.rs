//! A request selects one of the model's prompts.

use pomona_common::hex;
use serde_json::json;

use super::{Encoders, lengths};

/// The end of the template of the model `prompted`.
pub(super) fn in_template() -> String {
    let prompts = json!({ "query": "aa", "passage": "aaaa", "STS": "aaaaaaaa" });
    format!("{{# prompts={} #}}", hex::encode(prompts.to_string()))
}

#[tokio::test]
async fn prompt_is_selected_by_its_name_or_by_the_type_of_input() {
    let backend = Encoders::new();
    for (field, value, tokens) in [
        ("prompt_name", json!(null), 1),
        ("prompt_name", json!("STS"), 9),
        ("input_type", json!("search_query"), 3),
        ("input_type", json!("document"), 5),
    ] {
        let body = json!({ "model": "prompted", "input": "a", field: value });
        let (status, _, answer) = backend.post("/v1/embeddings", &body).await;
        assert_eq!(status, 200, "{answer}");
        assert_eq!(lengths(&answer), [tokens], "{body}");
    }
}

#[tokio::test]
async fn prompt_that_cannot_be_applied_is_refused() {
    let backend = Encoders::new();
    for (mut body, expected) in [
        (json!({ "input": "a", "prompt_name": "sts" }), "`STS`, `passage`, `query`"),
        (json!({ "input": "a", "input_type": "image" }), "`input_type` must be"),
        (json!({ "input": "a", "input_type": "query", "prompt_name": "STS" }), "beside"),
        (json!({ "input": [0, 0], "prompt_name": "query" }), "token ids"),
    ] {
        body["model"] = "prompted".into();
        let (status, _, answer) = backend.post("/v1/embeddings", &body).await;
        let message = answer["error"]["message"].as_str().unwrap_or_default();
        assert!(status == 400 && message.contains(expected), "{expected}: {answer}");
    }
}
