//! The model sees the schema of its answer, behind a prefix that the next turn repeats.

use std::sync::Arc;

use serde_json::{Value, json};

use super::reciter::{Reciter, text_of};
use crate::Backend;
use crate::request::completion::Protocol;

const ANSWER: &str = r#"{"city": "Oslo"}"#;
const DESCRIPTION: &str = "the city where the trip ends";

fn schema(description: &str) -> Value {
    json!({ "type": "object", "properties": { "city": { "type": "string", "description": description } } })
}

fn response_format(description: &str) -> Value {
    json!({ "type": "json_schema", "json_schema": { "name": "trip", "schema": schema(description) } })
}

async fn prompt(model: &Arc<Reciter>, protocol: Protocol, fields: &Value) -> String {
    assert_eq!(model.send(protocol, fields).await.status(), 200, "{fields}");
    model.last_prompt()
}

#[tokio::test]
async fn the_fields_of_openai_and_anthropic_show_a_schema_and_the_others_do_not() {
    let (schema, tool) = (schema(DESCRIPTION), json!({ "type": "function", "function": { "name": "read" } }));
    let (flat, nested) = (json!({ "type": "json_schema", "schema": schema }), response_format(DESCRIPTION));
    for (protocol, fields, is_shown) in [
        (Protocol::Chat, json!({ "response_format": nested }), true),
        (Protocol::Chat, json!({ "response_format": nested, "tools": [tool] }), true),
        (Protocol::Responses, json!({ "text": { "format": flat } }), true),
        (Protocol::Messages, json!({ "output_config": { "format": flat } }), true),
        (
            Protocol::Chat,
            json!({ "response_format": nested, "tools": [tool], "tool_choice": "required" }),
            false,
        ),
        (Protocol::Chat, json!({ "guided_json": schema }), false),
        (Protocol::Chat, json!({ "structured_outputs": { "json": schema } }), false),
        (Protocol::Text, json!({ "prompt": "Hi", "response_format": nested }), false),
        (Protocol::OllamaChat, json!({ "format": schema }), false),
    ] {
        let prompt = prompt(&Reciter::new(ANSWER), protocol, &fields).await;
        assert_eq!(prompt.contains(DESCRIPTION), is_shown, "{protocol:?} {fields}: {prompt}");
    }
}

#[tokio::test]
async fn the_last_boundary_lies_before_the_schema() {
    let (model, question) = (Reciter::new(ANSWER), "I flew from Oslo to Madrid. ".repeat(12));
    let fields = json!({ "messages": [{ "role": "user", "content": question }], "response_format": response_format(DESCRIPTION) });
    prompt(&model, Protocol::Chat, &fields).await;

    let request = model.requests.lock().unwrap().remove(0);
    let end = *request.hints.boundaries.last().unwrap() as usize;
    assert_eq!(text_of(&request.prompt[..end]), format!("(user){question}"));
}

#[tokio::test]
async fn a_schema_is_left_out_where_it_would_not_fit_or_the_setting_is_off() {
    let model = Reciter::new(ANSWER);
    let context = model.models()[0].context as usize;
    // A character is a token here.
    for (length, is_shown) in [(context / 2, true), (context - context / 16, false), (2 * context, false)] {
        let fields = json!({ "response_format": response_format(&"a".repeat(length)) });
        assert_eq!(prompt(&model, Protocol::Chat, &fields).await.contains("schema"), is_shown, "{length}");
    }

    let fields = json!({ "response_format": response_format(DESCRIPTION) });
    assert_eq!(
        prompt(&Reciter::without_shown_schemas(ANSWER), Protocol::Chat, &fields).await,
        "(user)Hi(assistant)"
    );
}
