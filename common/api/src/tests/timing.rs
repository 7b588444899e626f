//! What a stream sends before its first token, by which clients time a prefill and show its progress.

use axum::http::{HeaderMap, HeaderValue};
use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::{Class, GenerationEvent};
use serde_json::{Value, json};

use super::reciter::{Reciter, events};
use super::{CHATS, Script, ask_with, body, finished, scripted};
use crate::PROGRESS_HEADER;
use crate::request::completion::{Endpoint, Protocol};

/// A prefill that reports its progress each second for 12 s.
fn long_prefill() -> Script {
    let prefill = |done| {
        let progress = PrefillProgress { done, tokens: 12, left_ms: Some(1000 * (12 - done)) };
        (1, GenerationEvent::Prefill { progress, best_ms: None })
    };
    [(0, GenerationEvent::Granted)]
        .into_iter()
        .chain((1..=12).map(prefill))
        .chain([(0, finished())])
        .collect()
}

/// The stream of a script, for a request with this value of the progress header.
async fn stream(script: Script, protocol: Protocol, header: Option<&'static str>, options: Value) -> String {
    let mut headers = HeaderMap::new();
    if let Some(value) = header {
        headers.insert(PROGRESS_HEADER, HeaderValue::from_static(value));
    }
    let mut body = body(protocol, 400, true);
    body["stream_options"] = options;
    let endpoint = Endpoint { protocol, class: Some(Class::Batch) };
    ask_with(&scripted(Ok(script)), endpoint, &headers, &body).await.1
}

fn progress_lines(stream: &str) -> Vec<&str> {
    stream.lines().filter(|line| line.contains("left_ms")).collect()
}

fn blocks_without_data(stream: &str) -> usize {
    let has_data = |block: &str| block.lines().any(|line| line.starts_with("data: "));
    stream.split_terminator("\n\n").filter(|block| !has_data(block)).count()
}

/// A single test, since the batch lane has one thread: see [`super::ask`].
#[tokio::test(start_paused = true)]
async fn a_prefill_shows_in_comments_and_chats_have_no_role_before_its_end() {
    comments_have_no_blocks_of_their_own_unless_a_client_asks().await;
    progress_comes_each_second_on_request_and_in_plain_completions().await;
    chats_have_no_role_before_the_end_of_their_prefill().await;
}

/// Up to 3.42, OpenAI's Go SDK fails at a block without data.
async fn comments_open_the_blocks_of_empty_events(protocol: Protocol, header: Option<&'static str>) {
    let text = stream(long_prefill(), protocol, header, Value::Null).await;
    assert_eq!(blocks_without_data(&text), 0, "{text}");
    let commented: Vec<_> = text.split("\n\n").filter(|block| block.contains("left_ms")).collect();
    assert_eq!((commented.len(), progress_lines(&text).len()), (2, 2), "{text}");
    // Each has the latest report, and the one of the same second may or may not be there yet.
    for (block, latest) in commented.into_iter().zip([[4, 5], [9, 10]]) {
        let has = |done: u32| block.starts_with(&format!(": keep-alive\n: prefill {{\"done\":{done},"));
        assert!(latest.into_iter().any(has), "{block}");
    }
}

async fn comments_have_no_blocks_of_their_own_unless_a_client_asks() {
    for protocol in CHATS {
        comments_open_the_blocks_of_empty_events(protocol, None).await;
    }
    comments_open_the_blocks_of_empty_events(Protocol::Chat, Some("false")).await;

    // A report is not repeated in the silence after it.
    for protocol in CHATS {
        let mut script = long_prefill();
        script.truncate(2);
        script.push((16, finished()));
        let text = stream(script, protocol, None, Value::Null).await;
        let comments = (text.matches(": keep-alive\n").count(), progress_lines(&text).len());
        assert_eq!((blocks_without_data(&text), comments), (0, (3, 1)), "{text}");
    }
}

async fn progress_comes_each_second_on_request_and_in_plain_completions() {
    let asking = CHATS.map(|protocol| (protocol, Some("true")));
    for (protocol, header) in asking.into_iter().chain([(Protocol::Text, None)]) {
        let text = stream(long_prefill(), protocol, header, Value::Null).await;
        let lines = progress_lines(&text);
        assert_eq!((lines.len(), lines[0]), (11, r#": prefill {"done":1,"tokens":12,"left_ms":11000}"#));
        assert_eq!(blocks_without_data(&text), if protocol == Protocol::Text { 13 } else { 11 }, "{text}");

        let unasked = stream(long_prefill(), protocol, None, Value::Null).await;
        assert_eq!(events(&text).len(), events(&unasked).len(), "{text}");
    }

    for header in [None, Some("true")] {
        let text = stream(long_prefill(), Protocol::OllamaChat, header, Value::Null).await;
        assert!(text.lines().all(|line| line.starts_with('{')) && text.contains("done_reason"), "{text}");
    }
}

async fn chats_have_no_role_before_the_end_of_their_prefill() {
    // Comments do not put off the chunks that keep a client waiting.
    let role = json!({ "role": "assistant", "content": "" });
    let deltas = |text: String| {
        events(&text).iter().map(|chunk| chunk["choices"][0]["delta"].clone()).collect::<Vec<_>>()
    };
    let plain = deltas(stream(long_prefill(), Protocol::Chat, None, Value::Null).await);
    assert_eq!(plain, [json!({}), json!({}), role.clone(), json!({})]);
    let options = json!({ "include_usage": true });
    let with_usage = deltas(stream(long_prefill(), Protocol::Chat, None, options).await);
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
