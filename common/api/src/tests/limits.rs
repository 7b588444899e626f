//! Limits and schemas, in every protocol.

use serde_json::{Value, json};

use super::CHATS;
use super::reciter::Reciter;
use crate::request::completion::Protocol;

async fn ask(say: &str, protocol: Protocol, fields: &Value) -> (u16, String) {
    let response = Reciter::new(say).send(protocol, fields).await;
    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    (status, String::from_utf8_lossy(&bytes.unwrap()).into_owned())
}

fn with_schema(protocol: Protocol, schema: &Value, stream: bool) -> Value {
    let format = json!({ "type": "json_schema", "name": "a", "schema": schema });
    match protocol {
        Protocol::Responses => json!({ "text": { "format": format }, "stream": stream }),
        Protocol::Messages => json!({ "output_config": { "format": format }, "stream": stream }),
        _ => json!({ "response_format": format, "stream": stream }),
    }
}

#[tokio::test]
async fn schema_violation_never_finishes_successfully() {
    let schema = json!({ "oneOf": [{ "type": "integer" }, { "type": "integer", "minimum": 5 }] });
    for protocol in CHATS {
        for stream in [false, true] {
            let fields = with_schema(protocol, &schema, stream);
            let (status, text) = ask("3", protocol, &fields).await;
            assert!(status == 200 && !text.contains("violates"), "{protocol:?}: {text}");
            let (status, text) = ask("7", protocol, &fields).await;
            assert!(text.contains("`#` violates `oneOf`"), "{protocol:?}: {text}");
            assert!(stream || status == 400, "{protocol:?}: {status}");
            for ending in ["\"stop\"", "end_turn", "response.completed"] {
                assert!(!text.contains(ending), "{protocol:?}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn unvalidatable_schema_is_rejected_up_front() {
    let schema = json!({ "type": "object", "not": { "$ref": "#" } });
    for protocol in CHATS {
        let (status, text) = ask("{}", protocol, &with_schema(protocol, &schema, true)).await;
        assert!(status == 400 && text.contains("circular"), "{protocol:?}: {text}");
    }
}

#[tokio::test]
async fn the_context_bounds_long_conversations_and_huge_texts() {
    let turn = |nth: usize| json!({ "role": (["user", "assistant"][nth % 2]), "content": "Go on." });
    let many: Value = (0..10_001).map(turn).collect();
    let huge = json!([{ "role": "user", "content": "a".repeat(9 << 20) }]);
    for protocol in CHATS {
        for messages in [&many, &huge] {
            let field = if protocol == Protocol::Responses { "input" } else { "messages" };
            let (status, text) = ask("Yes.", protocol, &json!({ field: messages, "store": false })).await;
            let has_numbers =
                text.contains("However, your messages resulted in") || text.contains("tokens > ");
            assert!(status == 400 && has_numbers, "{protocol:?}: {text}");
        }
    }
}
