//! After a tool loop, the start of the next prompt goes to the node that has answered.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use pomona_common::{NodeId, Request, Seek, Task};
use serde_json::{Value, json};

use super::reciter::{Reciter, text_of};
use crate::request::completion::Protocol;

/// Shows reasoning only after the last question, as Qwen 3.5's does.
const DROPPING: &str = "{% set last = namespace(question=0) %}\
    {% for m in messages %}{% if m.role == 'user' %}{% set last.question = loop.index0 %}{% endif %}{% endfor %}\
    {% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}{% for m in messages %}({{ m.role }})\
    {% if m.reasoning_content and loop.index0 > last.question %}<think>{{ m.reasoning_content }}</think>{% endif %}\
    {{ m.content }}{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}\
    {% endfor %}{% if add_generation_prompt %}(assistant){% endif %}";
const LONG_RESULT: usize = 1100;

fn tool_loop(result_bytes: usize) -> Vec<Value> {
    let call = json!({ "id": "c", "type": "function", "function": { "name": "read", "arguments": "{}" } });
    vec![
        json!({ "role": "user", "content": "Why?" }),
        json!({ "role": "assistant", "content": "", "reasoning_content": "Look.", "tool_calls": [call] }),
        json!({ "role": "tool", "tool_call_id": "c", "content": "x".repeat(result_bytes) }),
    ]
}

async fn prewarms_after(
    model: &Arc<Reciter>,
    fields: &Value,
    headers: &[(&'static str, &str)],
) -> Vec<Request> {
    let headers: HeaderMap =
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
    let response = model.send_with(Protocol::Chat, fields, &headers).await;
    assert_eq!(response.status(), 200);
    axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();

    // The task that prepares a prewarming holds the backend.
    for _ in 0..12_000 {
        if Arc::strong_count(model) == 1 {
            return std::mem::take(&mut model.prewarms.lock().unwrap());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the request's tasks do not end");
}

#[tokio::test]
async fn the_next_question_begins_with_the_prewarmed_prompt() {
    for stream in [false, true] {
        let (model, mut messages) = (Reciter::with_template("Because.", DROPPING), tool_loop(LONG_RESULT));
        let prewarms = prewarms_after(&model, &json!({ "messages": messages, "stream": stream }), &[]).await;
        let [prewarm] = &prewarms[..] else { panic!("{prewarms:?} after {}", model.last_prompt()) };
        assert_eq!((&prewarm.task, &prewarm.seek), (&Task::Prewarm, &Seek::At(NodeId::from_bits(1))));
        assert!(model.last_prompt().contains("Look."));

        messages.push(json!({ "role": "assistant", "content": "Because." }));
        messages.push(json!({ "role": "user", "content": "And then?" }));
        let further = prewarms_after(&model, &json!({ "messages": messages }), &[]).await;
        assert_eq!(
            model.last_prompt().strip_prefix(&text_of(&prewarm.prompt)),
            Some(")And then?(assistant)")
        );
        assert_eq!(further, [], "an answer without a new tool loop changes nothing");
    }
}

#[tokio::test]
async fn nothing_is_prewarmed_for_batch_or_a_sub_agent() {
    let fields = json!({ "messages": tool_loop(LONG_RESULT) });
    for header in [
        ("x-pomona-class", "batch"),
        ("x-claude-code-agent-id", "a1"),
        ("x-openai-subagent", "review"),
        ("x-parent-session-id", "s1"),
    ] {
        let model = Reciter::with_template("Because.", DROPPING);
        assert_eq!(prewarms_after(&model, &fields, &[header]).await, [], "{header:?}");
    }
}

#[tokio::test]
async fn nothing_is_prewarmed_for_few_tokens_a_cut_answer_or_a_template_that_keeps_reasoning() {
    let keeping = DROPPING.replace(" and loop.index0 > last.question", "");
    for (template, fields) in [
        (DROPPING, json!({ "messages": tool_loop(350) })),
        (DROPPING, json!({ "messages": tool_loop(LONG_RESULT), "max_tokens": 2 })),
        (DROPPING, json!({ "messages": tool_loop(LONG_RESULT), "n": 2 })),
        (&keeping, json!({ "messages": tool_loop(LONG_RESULT) })),
    ] {
        let model = Reciter::with_template("Because.", template);
        assert_eq!(prewarms_after(&model, &fields, &[]).await, []);
    }
}

#[tokio::test]
async fn only_a_long_question_is_marked_as_a_document() {
    let question = |bytes| vec![json!({ "role": "user", "content": "x".repeat(bytes) })];
    for (messages, expected) in
        [(question(1100), true), (question(900), false), (tool_loop(LONG_RESULT), false)]
    {
        let model = Reciter::with_template("Because.", DROPPING);
        prewarms_after(&model, &json!({ "messages": messages }), &[]).await;
        assert_eq!(model.requests.lock().unwrap()[0].hints.has_long_question, expected);
    }
}
