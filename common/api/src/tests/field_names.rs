//! Every peer's name for a feature takes effect in every protocol, and rules for content hold in all of them.

use serde_json::{Value, json};

use super::reciter::{RESUMED, Reciter, text_of};
use crate::access::response_store::CallerStore;
use crate::protocols::handlers::parse;
use crate::request::completion::{CompletionRequest, Protocol};

const PROTOCOLS: [Protocol; 4] =
    [Protocol::Chat, Protocol::Responses, Protocol::Messages, Protocol::OllamaChat];

fn parsed(protocol: Protocol, fields: &Value) -> Result<CompletionRequest, String> {
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    let mut body = json!({ "model": "m", "messages": messages, "input": messages });
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let request = parse(protocol, body.to_string().as_bytes(), &CallerStore::default());
    request.map(|(request, _)| request).map_err(|failure| failure.to_string())
}

#[test]
fn each_name_of_a_feature_takes_effect_in_each_protocol() {
    type IsSet = fn(&CompletionRequest) -> bool;
    let schema = json!({ "type": "object" });
    let format = json!({ "type": "json_schema", "schema": schema });
    let cases: [(Value, IsSet); 9] = [
        (
            json!({ "max_completion_tokens": 5, "max_tokens": 5, "max_output_tokens": 5, "n_predict": 5 }),
            |one| one.max_tokens == Some(5),
        ),
        (json!({ "stop": "x", "stop_sequences": ["x"] }), |one| one.stops == ["x"]),
        (json!({ "seed": 5 }), |one| one.seeded && one.sampling.seed == 5),
        (json!({ "repeat_penalty": 2, "repetition_penalty": 2 }), |one| {
            one.sampling.repetition_penalty == 2.0
        }),
        (json!({ "ignore_eos": true }), |one| one.ignore_eos),
        (json!({ "chat_template_kwargs": { "a": 1 } }), |one| one.variables["a"] == 1),
        (json!({ "reasoning": "off" }), |one| one.effort.as_deref() == Some("none")),
        (
            json!({ "thinking_token_budget": 5, "thinking_budget": 5, "reasoning": { "max_tokens": 5 }, "thinking": { "budget_tokens": 5 } }),
            |one| one.thinking_budget == Some(5),
        ),
        (
            json!({
                "response_format": format, "output_format": format, "text": { "format": format },
                "output_config": { "format": format }, "json_schema": schema, "guided_choice": ["a"],
            }),
            |one| one.output.is_some(),
        ),
    ];

    for protocol in PROTOCOLS {
        for (names, is_set) in &cases {
            for (name, value) in names.as_object().unwrap() {
                assert!(is_set(&parsed(protocol, &json!({ name: value })).unwrap()), "{protocol:?}: {name}");
            }
        }
    }
}

#[test]
fn a_protocols_own_name_wins_and_other_fields_stay() {
    let fields =
        json!({ "max_tokens": 5, "max_output_tokens": 9, "seed": 3, "top_k": 7, "repeat_penalty": 2 });
    let [chat, response] = [Protocol::Chat, Protocol::Responses].map(|one| parsed(one, &fields).unwrap());
    assert_eq!([chat.max_tokens, response.max_tokens], [Some(5), Some(9)]);
    assert_eq!((chat.sampling.seed, chat.sampling.top_k), (3, 7));

    let behind_empty = json!({ "stop": [], "stop_sequences": ["x"], "text": { "format": { "type": "text" } }, "guided_regex": "a" });
    for protocol in PROTOCOLS {
        assert!(parsed(protocol, &behind_empty).is_ok_and(|one| one.stops == ["x"] && one.output.is_some()));
    }
    assert_eq!(
        parsed(Protocol::Responses, &json!({ "max_tokens": 0, "reasoning": "auto" })).unwrap().effort,
        None
    );

    let without_window = parsed(Protocol::Chat, &json!({ "repeat_penalty": 2, "repeat_last_n": 0 })).unwrap();
    assert_eq!(without_window.sampling.repetition_penalty, 1.0);
}

#[tokio::test]
async fn a_field_that_was_ignored_gets_no_request_refused() {
    for fields in [
        json!({ "repeat_penalty": "high", "thinking_token_budget": 1.5, "continue_final_message": "yes" }),
        json!({ "repeat_penalty": -3, "output_format": "json", "n_cmpl": 1000 }),
        json!({ "output_format": {}, "prompt_logprobs": false }),
        json!({ "thinking_budget": false, "reasoning": "auto" }),
    ] {
        for protocol in PROTOCOLS {
            assert_eq!(
                Reciter::new("Yes.").send(protocol, &fields).await.status(),
                200,
                "{protocol:?}: {fields}"
            );
        }
    }
    assert!(parsed(Protocol::Messages, &json!({ "stop": 5 })).unwrap_err().contains("`stop`"));
}

#[tokio::test]
async fn a_budget_by_another_name_ends_the_reasoning() {
    let model = Reciter::new("<think>One, two and three</think>Six.");
    let chat = model.ask(Protocol::Chat, &json!({ "thinking_token_budget": 3 })).await.remove(0);
    assert_eq!(chat["choices"][0]["message"]["content"], RESUMED);
}

#[tokio::test]
async fn text_parts_are_joined_alike_everywhere() {
    let parts = ["Add 12", "", "30"].map(|text| json!({ "type": "text", "text": text }));
    for role in ["system", "user", "assistant"] {
        let messages = json!([{ "role": role, "content": parts }, { "role": "user", "content": "Go" }]);
        for protocol in super::CHATS {
            let model = Reciter::new("42");
            model.ask(protocol, &json!({ "messages": messages, "input": messages })).await;
            let prompt = text_of(&model.requests.lock().unwrap()[0].prompt);
            assert!(prompt.contains("Add 12\n\n30"), "{protocol:?}, {role}: {prompt}");
        }
    }
}

#[tokio::test]
async fn log_probabilities_spell_the_content() {
    let tools = json!([{ "type": "function", "function": { "name": "f" } }]);
    for (say, mut fields, content) in [
        ("<think>Yes, or no?</think>\n\nYes", json!({}), "Yes"),
        ("<think>Yes", json!({}), RESUMED),
        ("<think>Yes, or no?", json!({ "max_tokens": 10 }), ""),
        ("1 < 2, so aab", json!({ "stop": "ab" }), "1 < 2, so a"),
        (
            "Now.<tool_call>{\"name\": \"f\", \"arguments\": {}}</tool_call>",
            json!({ "tools": tools }),
            "Now.",
        ),
    ] {
        for stream in [false, true] {
            (fields["logprobs"], fields["stream"]) = (true.into(), stream.into());
            let events = Reciter::new(say).ask(Protocol::Chat, &fields).await;
            let entries =
                events.iter().filter_map(|event| event["choices"][0]["logprobs"]["content"].as_array());
            let spelled: String = entries.flatten().filter_map(|entry| entry["token"].as_str()).collect();
            assert_eq!(spelled, content, "{say}, {stream}");
        }
    }
}

#[test]
fn a_length_of_minus_one_counts_as_said() {
    for (protocol, fields, expected) in [
        (Protocol::OllamaChat, json!({ "options": { "num_predict": -1, "max_tokens": 1 } }), None),
        (Protocol::OllamaChat, json!({ "options": { "num_predict": -2 }, "max_tokens": 1 }), None),
        (Protocol::Chat, json!({ "max_tokens": -1, "num_predict": 1 }), None),
        (Protocol::Responses, json!({ "max_output_tokens": -1, "max_tokens": 1 }), None),
        (Protocol::Chat, json!({ "max_tokens": 1, "num_predict": -1 }), Some(1)),
        (Protocol::OllamaChat, json!({ "options": { "max_tokens": 1 } }), Some(1)),
    ] {
        assert_eq!(parsed(protocol, &fields).unwrap().max_tokens, expected, "{fields}");
    }
}
