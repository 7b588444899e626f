//! A conversation that ends with an assistant's message: the answer continues it, or is a new turn.

use serde_json::{Value, json};

use super::reciter::{FINISHED, Reciter, text_of};
use crate::request::completion::Protocol;

const OPEN_PROTOCOLS: [Protocol; 3] = [Protocol::Chat, Protocol::Responses, Protocol::OllamaChat];
const CHATS: [Protocol; 2] = [Protocol::Chat, Protocol::OllamaChat];
const BEGUN: &str = "Pears, ";

fn ending_with(text: &str, mut fields: Value) -> Value {
    let messages = json!([{ "role": "user", "content": "Hi" }, { "role": "assistant", "content": text }]);
    (fields["messages"], fields["input"]) = (messages.clone(), messages);
    fields
}

/// The prompts that a model got, after the user's message.
async fn prompts(protocol: Protocol, fields: &Value) -> Vec<String> {
    let model = Reciter::new("Good.");
    let response = model.send(protocol, fields).await;
    assert_eq!(response.status(), 200, "{protocol:?}: {fields}");
    axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();

    let requests = model.requests.lock().unwrap();
    requests.iter().map(|request| text_of(&request.prompt).replace("(user)Hi(assistant)", "")).collect()
}

#[tokio::test]
async fn a_finished_answer_gets_a_new_turn_and_a_begun_one_is_continued() {
    for (protocol, stream) in CHATS.into_iter().flat_map(|one| [(one, false), (one, true)]) {
        let [finished, begun] = [FINISHED, BEGUN].map(|text| ending_with(text, json!({ "stream": stream })));
        assert_eq!(prompts(protocol, &finished).await, [FINISHED, &format!("{FINISHED}(assistant)")]);
        assert_eq!(prompts(protocol, &begun).await, [BEGUN]);
    }
    assert_eq!(prompts(Protocol::Messages, &ending_with(FINISHED, json!({}))).await, [FINISHED]);
}

/// A conversation whose final message has a further field.
fn with_mark(text: &str, name: &str, value: &Value) -> Value {
    let mut fields = ending_with(text, json!({}));
    fields["messages"][1][name] = value.clone();
    fields["input"][1][name] = value.clone();
    fields
}

#[tokio::test]
async fn responses_begin_a_new_turn_unless_the_answer_is_unfinished() {
    let new_turn = format!("{BEGUN}(assistant)");
    for (status, expected) in
        [(json!(null), new_turn.as_str()), (json!("completed"), &new_turn), (json!("incomplete"), BEGUN)]
    {
        assert_eq!(prompts(Protocol::Responses, &with_mark(BEGUN, "status", &status)).await, [expected]);
    }
}

#[tokio::test]
async fn a_message_with_prefix_or_partial_is_only_continued() {
    for name in ["prefix", "partial"] {
        for protocol in OPEN_PROTOCOLS {
            assert_eq!(prompts(protocol, &with_mark(FINISHED, name, &json!(true))).await, [FINISHED]);
        }
        assert_eq!(prompts(Protocol::Chat, &with_mark(FINISHED, name, &json!(false))).await.len(), 2);
    }
}

#[tokio::test]
async fn the_switches_of_vllm_decide_at_once() {
    let format = json!({ "type": "json_object" });
    for protocol in OPEN_PROTOCOLS {
        for fields in [
            json!({ "continue_final_message": false }),
            json!({ "add_generation_prompt": true }),
            json!({ "response_format": format }),
        ] {
            assert_eq!(prompts(protocol, &ending_with(BEGUN, fields)).await, [format!("{BEGUN}(assistant)")]);
        }
        for fields in [
            json!({ "continue_final_message": true, "add_generation_prompt": true }),
            json!({ "add_generation_prompt": false }),
        ] {
            assert_eq!(prompts(protocol, &ending_with(FINISHED, fields)).await, [FINISHED]);
        }
    }
}

#[tokio::test]
async fn each_answer_begins_one_new_turn_which_may_reason_and_is_counted_once() {
    let model = Reciter::new("<think>Hm");
    let chat = model.ask(Protocol::Chat, &ending_with(FINISHED, json!({ "n": 6 }))).await.remove(0);
    assert!(
        chat["choices"].as_array().unwrap().iter().all(|choice| choice["message"]["content"] == "Twelve."),
        "{chat}"
    );
    assert_eq!(chat["usage"]["prompt_tokens"], model.last_prompt().len());
    assert_eq!(chat["usage"]["completion_tokens"], 6 * "<think>Hm</think>Twelve.".len());

    let mute = Reciter::new("");
    let chat = mute.ask(Protocol::Chat, &ending_with(FINISHED, json!({}))).await.remove(0);
    assert_eq!(
        (&chat["choices"][0]["message"]["content"], mute.requests.lock().unwrap().len()),
        (&json!(""), 2)
    );
}
