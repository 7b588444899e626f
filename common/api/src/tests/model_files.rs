//! What a model's template says about the end of an answer, and the defaults that are stored with it.

use pomona_common::{ChatDefaults, Request};
use serde_json::{Value, json};

use super::reciter::{Reciter, TEMPLATE, text_of};
use crate::request::completion::Protocol::{self, Chat, Messages, OllamaChat, Responses, Text};

const CHAT_ML: &str = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}\
    {% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}{# <think></think> #}";
const TOKENS: &[&str] = &["<|im_start|>", "<|im_end|>", "<think>", "</think>"];
const START: u32 = 128;
const END: u32 = 129;

async fn work(template: &str, protocol: Protocol, fields: &Value) -> Request {
    let model = Reciter::with_tokens("Fine.", template, TOKENS);
    let said = model.ask(protocol, fields).await;
    let work = model.requests.lock().unwrap().pop();
    work.unwrap_or_else(|| panic!("{said:?}"))
}

#[tokio::test]
async fn a_chat_ends_with_its_turn_and_at_special_stop_strings() {
    for (protocol, fields, expected) in [
        (Chat, json!({}), &[END][..]),
        (Messages, json!({}), &[END]),
        (Responses, json!({}), &[END]),
        (OllamaChat, json!({}), &[END]),
        (Chat, json!({ "stop": ["<|im_start|>", "<|im_end|>\n"] }), &[END, START]),
        (Chat, json!({ "stop": "<|im_start|>user" }), &[END, START]),
        (Chat, json!({ "stop": "<|im_start|>user", "skip_special_tokens": false }), &[END]),
        (Chat, json!({ "stop": ["</think>"] }), &[END]),
        (Chat, json!({ "ignore_eos": true }), &[]),
        (Chat, json!({ "ignore_eos": true, "stop": "<|im_start|>" }), &[START]),
        (Text, json!({ "prompt": "Hi" }), &[]),
        (Text, json!({ "prompt": "Hi", "stop": "<|im_end|>" }), &[END]),
    ] {
        assert_eq!(work(CHAT_ML, protocol, &fields).await.stop_tokens, expected, "{protocol:?}: {fields}");
    }
}

fn with_defaults() -> String {
    let defaults = ChatDefaults {
        system: "Be a pirate.".into(),
        messages: vec![("user".into(), "Yes?".into()), ("assistant".into(), "Aye.".into())],
        stop: vec!["<|im_start|>".into()],
        max_tokens: Some(7),
        seed: Some(42),
    };
    defaults.before(TEMPLATE)
}

#[tokio::test]
async fn a_models_defaults_fill_in_what_a_request_leaves_out() {
    for protocol in [Chat, Responses, OllamaChat] {
        let work = work(&with_defaults(), protocol, &json!({})).await;
        assert_eq!(text_of(&work.prompt), "(system)Be a pirate.(user)Yes?(assistant)Aye.(user)Hi(assistant)");
        assert_eq!(
            (work.stop_tokens, work.max_tokens, work.sampling.seed),
            (vec![START], 7, 42),
            "{protocol:?}"
        );
    }
}

#[tokio::test]
async fn a_requests_own_values_win_and_a_plain_prompt_gets_no_system_prompt() {
    let messages = json!([{ "role": "system", "content": "Be brief." }, { "role": "user", "content": "Hi" }]);
    let own = json!({ "messages": messages, "stop": "x", "max_tokens": 20, "seed": 1 });
    let chat = work(&with_defaults(), Chat, &own).await;
    assert_eq!(text_of(&chat.prompt), "(system)Be brief.(user)Yes?(assistant)Aye.(user)Hi(assistant)");
    assert_eq!((chat.stop_tokens, chat.max_tokens, chat.sampling.seed), (vec![], 20, 1));

    assert_eq!(text_of(&work(&with_defaults(), Text, &json!({ "prompt": "Hi" })).await.prompt), "Hi");
}
