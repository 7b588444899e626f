//! A field that constrains the answer or asks for data is obeyed, or refused by name.

use pomona_common::{Task, limits};
use serde_json::{Value, json};

use super::reciter::{Reciter, TEMPLATE};
use crate::request::completion::Protocol::{self, Chat, Messages, OllamaChat, Responses, Text};

const PROTOCOLS: [Protocol; 5] = [Chat, Text, Messages, Responses, OllamaChat];

/// The body of the answer, or of the refusal.
async fn ask(protocol: Protocol, mut fields: Value) -> Value {
    if protocol == Text {
        fields["prompt"] = "xAB".into();
    }
    if fields["stream"].is_null() {
        fields["stream"] = false.into();
    }
    Reciter::with_tokens("a\u{80}b", TEMPLATE, &["<|box|>"]).ask(protocol, &fields).await.remove(0)
}

#[tokio::test]
async fn a_constraint_that_is_not_offered_is_refused_unless_it_is_empty() {
    for (name, value, empty) in [
        ("bad_words", json!(["pear"]), json!([])),
        ("allowed_token_ids", json!([5]), json!([])),
        ("cache_salt", json!("team"), json!("")),
        ("modalities", json!(["text", "audio"]), json!(["text"])),
        ("min_tokens", json!(5), json!(0)),
        ("best_of", json!(2), json!(1)),
        ("web_search_options", json!({}), json!(false)),
        ("stop_regex", json!("[.]"), json!("")),
        ("include_stop_str_in_output", json!(true), json!(false)),
        ("structural_tag", json!({ "type": "tag" }), json!({})),
    ] {
        for protocol in PROTOCOLS {
            let refusal = ask(protocol, json!({ name: value })).await;
            assert!(refusal["error"].to_string().contains(&format!("`{name}`")), "{protocol:?}: {refusal}");
            for value in [&empty, &Value::Null] {
                let answer = ask(protocol, json!({ name: value })).await;
                assert!(answer["error"].is_null(), "{protocol:?}: {answer}");
            }
        }
    }
}

#[tokio::test]
async fn hints_for_sampling_are_ignored() {
    for protocol in PROTOCOLS {
        let answer = ask(protocol, json!({ "typical_p": 0.9, "length_penalty": 1.2, "mirostat": 2 })).await;
        assert!(answer["error"].is_null(), "{protocol:?}: {answer}");
    }
}

#[tokio::test]
async fn special_tokens_are_text_only_on_request() {
    for protocol in PROTOCOLS {
        for (value, text) in
            [(json!(false), "\"a<|box|>b\""), (json!(true), "\"ab\""), (Value::Null, "\"ab\"")]
        {
            let answer = ask(protocol, json!({ "skip_special_tokens": value })).await;
            assert!(answer.to_string().contains(text), "{protocol:?}: {answer}");
        }
    }
}

#[tokio::test]
async fn prompt_logprobs_have_vllms_shape() {
    let member = |token: char, rank: u32| json!({ "logprob": -f64::from(u32::from(token)), "rank": rank, "decoded_token": token });
    let choice = ask(Text, json!({ "prompt_logprobs": 2, "logprobs": 1 })).await["choices"][0].take();
    let position = json!({ "65": member('A', 1), "66": member('B', 2) });
    assert_eq!(choice["prompt_logprobs"], json!([null, position, position]));
    // The answer's own lists keep their length, and the prompt is not echoed.
    assert_eq!(
        (&choice["text"], &choice["logprobs"]["top_logprobs"][0]),
        (&json!("ab"), &json!({ "A": -65.0 }))
    );

    let chat = ask(Chat, json!({ "prompt_logprobs": 0 })).await;
    let positions = chat["prompt_logprobs"].as_array().unwrap();
    assert_eq!(json!(positions.len()), chat["usage"]["prompt_tokens"]);
    assert_eq!(
        (&positions[1]["117"]["decoded_token"], &chat["choices"][0]["logprobs"]),
        (&json!("u"), &Value::Null)
    );
}

#[tokio::test]
async fn prompt_logprobs_are_refused_where_they_have_no_place_and_cost_nothing_unless_asked_for() {
    for (protocol, stream) in [(Chat, true), (Text, true), (Messages, false), (Responses, false)] {
        let refusal = ask(protocol, json!({ "prompt_logprobs": 1, "stream": stream })).await;
        assert!(refusal["error"].to_string().contains("`prompt_logprobs`"), "{protocol:?}: {refusal}");
    }

    let model = Reciter::new("a");
    let answer = model.ask(Chat, &json!({ "prompt_logprobs": null })).await.remove(0);
    assert_eq!(
        (answer.get("prompt_logprobs"), model.requests.lock().unwrap()[0].task.clone()),
        (None, Task::Generate)
    );
}

#[tokio::test]
async fn best_of_is_refused_only_if_it_drops_a_candidate() {
    assert_eq!(ask(Text, json!({ "n": 2, "best_of": 2 })).await["choices"][1]["text"], "ab");
    assert_eq!(ask(Text, json!({ "n": 2, "best_of": 3 })).await["error"]["param"], "best_of");
}

#[tokio::test]
async fn a_huge_list_of_choices_is_refused() {
    let choices =
        |count: usize| json!({ "guided_choice": (0..count).map(|at| at.to_string()).collect::<Value>() });
    for protocol in PROTOCOLS {
        let refusal = ask(protocol, choices(limits::GUIDED_CHOICES + 1)).await;
        assert!(refusal["error"].to_string().contains("`guided_regex`"), "{protocol:?}: {refusal}");
        assert_eq!(ask(protocol, choices(limits::GUIDED_CHOICES)).await["error"], Value::Null);
    }
}

#[tokio::test]
async fn a_format_that_cannot_be_enforced_is_refused_under_any_name() {
    let unenforceable = json!({ "type": "json_schema", "schema": { "$ref": "https://example.invalid/a" } });
    for fields in [json!({ "output_format": unenforceable }), json!({ "guided_regex": "(" })] {
        for protocol in PROTOCOLS {
            assert!(!ask(protocol, fields.clone()).await["error"].is_null(), "{protocol:?}: {fields}");
        }
    }
}
