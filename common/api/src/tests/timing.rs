//! What a stream sends before its first token, by which clients time a prefill and show its progress.

use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::{Class, GenerationEvent};
use serde_json::{Value, json};

use super::reciter::{Reciter, events};
use super::{CHATS, ask, body, finished, scripted};
use crate::request::completion::Protocol;

/// The stream of a prefill that reports its progress each second for 12 s.
async fn long_prefill(protocol: Protocol, stream_options: Value) -> String {
    let prefill = |done| {
        let progress = PrefillProgress { done, tokens: 12, left_ms: Some(1000 * (12 - done)) };
        (1, GenerationEvent::Prefill { progress, best_ms: None })
    };
    let script =
        [(0, GenerationEvent::Granted)].into_iter().chain((1..=12).map(prefill)).chain([(0, finished())]);
    let mut body = body(protocol, 400, true);
    body["stream_options"] = stream_options;
    ask(&scripted(Ok(script.collect())), protocol, Class::Batch, &body).await.1
}

#[tokio::test(start_paused = true)]
async fn a_prefill_shows_in_comments_and_chats_have_no_role_before_its_end() {
    for protocol in CHATS.into_iter().chain([Protocol::Text, Protocol::OllamaChat]) {
        let text = long_prefill(protocol, Value::Null).await;
        let lines: Vec<_> = text.lines().filter(|line| line.contains("left_ms")).collect();
        if protocol == Protocol::OllamaChat {
            assert!(lines.is_empty(), "{text}");
        } else {
            assert_eq!((lines.len(), lines[0]), (11, r#": prefill {"done":1,"tokens":12,"left_ms":11000}"#));
        }
    }

    // Comments do not put off the chunks that keep a client waiting.
    let role = json!({ "role": "assistant", "content": "" });
    let deltas = |text: String| {
        events(&text).iter().map(|chunk| chunk["choices"][0]["delta"].clone()).collect::<Vec<_>>()
    };
    let plain = deltas(long_prefill(Protocol::Chat, Value::Null).await);
    assert_eq!(plain, [json!({}), json!({}), role.clone(), json!({})]);
    let with_usage = deltas(long_prefill(Protocol::Chat, json!({ "include_usage": true })).await);
    assert_eq!(with_usage, [Value::Null, Value::Null, role, json!({}), Value::Null]);
}

#[tokio::test]
async fn min_tokens_needs_ignore_eos_and_n_predict_is_a_limit() {
    let model = Reciter::new("One, two");
    for (fields, status) in
        [(json!({ "min_tokens": 4, "ignore_eos": true }), 200), (json!({ "min_tokens": 4 }), 400)]
    {
        assert_eq!(model.send(Protocol::Chat, &fields).await.status(), status, "{fields}");
    }
    for (n_predict, content) in [(0, "O"), (3, "One"), (-1, "One, two")] {
        let answer = model.ask(Protocol::Chat, &json!({ "n_predict": n_predict })).await.remove(0);
        assert_eq!(answer["choices"][0]["message"]["content"], content);
    }
}
