//! Every switch of reasoning acts in every protocol, and reasoning ends in an answer, or in a sign that there is none.

use serde_json::{Value, json};

use super::CHATS;
use super::reciter::{RESUMED, Reciter, text_of};

const NO_ANSWER: &str = "ended within its reasoning";
use crate::request::completion::Protocol;

const UNCLOSED: &str = "<think>One, two and";

fn all_chats() -> impl Iterator<Item = (Protocol, Value)> {
    let protocols = CHATS.into_iter().chain([Protocol::OllamaChat]);
    protocols.flat_map(|protocol| [false, true].map(|stream| (protocol, json!({ "stream": stream }))))
}

async fn body_text(model: &std::sync::Arc<Reciter>, protocol: Protocol, fields: &Value) -> String {
    let bytes = axum::body::to_bytes(model.send(protocol, fields).await.into_body(), usize::MAX).await;
    String::from_utf8_lossy(&bytes.unwrap()).into_owned()
}

#[tokio::test]
async fn an_end_token_within_reasoning_closes_it_and_the_answer_goes_on() {
    for say in [UNCLOSED, "<think>4 <", "<think>"] {
        for (protocol, fields) in all_chats() {
            let model = Reciter::new(say);
            let text = body_text(&model, protocol, &fields).await;
            assert!(
                text.contains('T') && text.contains('v') && !text.contains(NO_ANSWER),
                "{protocol:?}: {text}"
            );

            let requests = model.requests.lock().unwrap();
            let resumes: Vec<_> = requests.iter().map(|request| text_of(&request.resume)).collect();
            assert_eq!(resumes, [String::new(), format!("{say}</think>")], "{protocol:?}");
        }
    }
}

#[tokio::test]
async fn each_of_several_answers_goes_on_with_its_own_seed_and_is_counted_once() {
    let model = Reciter::new(UNCLOSED);
    let chat = model.ask(Protocol::Chat, &json!({ "n": 3, "seed": 7 })).await.remove(0);
    for choice in chat["choices"].as_array().unwrap() {
        let message = &choice["message"];
        assert_eq!([&message["reasoning_content"], &message["content"]], ["One, two and", RESUMED]);
        assert_eq!(choice["finish_reason"], "stop");
    }
    assert_eq!(chat["usage"]["completion_tokens"], 3 * format!("{UNCLOSED}</think>{RESUMED}").len());

    let mut seeds: Vec<_> =
        model.requests.lock().unwrap().iter().map(|request| request.sampling.seed).collect();
    seeds.sort_unstable();
    assert_eq!(seeds, [7, 7, 8, 8, 9, 9]);
}

#[tokio::test]
async fn a_model_that_ends_twice_gets_no_third_try_and_the_client_an_error() {
    for (protocol, fields) in all_chats() {
        let model = Reciter::silent_when_resumed(UNCLOSED);
        let text = body_text(&model, protocol, &fields).await;
        assert!(text.contains(NO_ANSWER), "{protocol:?}: {text}");
        assert_eq!(model.requests.lock().unwrap().len(), 2);
    }
}

#[tokio::test]
async fn closed_reasoning_a_call_and_a_full_answer_are_not_continued() {
    let tools = json!([{ "type": "function", "function": { "name": "write" } }]);
    let call = "<think>So.<tool_call>\n{\"name\": \"write\", \"arguments\": {}}\n</tool_call>";
    for (say, fields, finish_reason) in [
        ("<think>So.</think>", json!({}), "stop"),
        (call, json!({ "tools": tools }), "tool_calls"),
        (UNCLOSED, json!({ "max_tokens": UNCLOSED.len() + 3 }), "length"),
    ] {
        let model = Reciter::new(say);
        let chat = model.ask(Protocol::Chat, &fields).await.remove(0);
        assert_eq!(chat["choices"][0]["finish_reason"], finish_reason, "{chat}");
        assert_eq!(model.requests.lock().unwrap().len(), 1, "{say}");
    }
}

#[tokio::test]
async fn every_switch_of_reasoning_acts_in_every_protocol() {
    let off = [
        json!({ "reasoning_effort": "off" }),
        json!({ "reasoning_effort": "None" }),
        json!({ "reasoning": { "effort": "none" } }),
        json!({ "reasoning": { "enabled": false } }),
        json!({ "output_config": { "effort": "disabled" } }),
        json!({ "thinking": { "type": "disabled" } }),
        json!({ "thinking": { "type": "between_tools" } }),
        json!({ "thinking": false }),
        json!({ "think": false }),
        json!({ "think": "off" }),
        json!({ "enable_thinking": false }),
        json!({ "think": false, "reasoning_effort": "high" }),
        json!({ "enable_thinking": false, "thinking": { "type": "enabled" } }),
    ];
    let on = [
        json!({}),
        json!({ "think": "low" }),
        json!({ "thinking": { "type": "adaptive" } }),
        json!({ "reasoning": { "enabled": true }, "reasoning_effort": "none" }),
        json!({ "enable_thinking": true, "think": false }),
    ];
    for protocol in CHATS.into_iter().chain([Protocol::OllamaChat]) {
        for fields in off.iter().chain(&on) {
            let model = Reciter::new("Yes.");
            body_text(&model, protocol, fields).await;
            assert_eq!(model.last_prompt().contains("(off)"), off.contains(fields), "{protocol:?}: {fields}");
        }
    }
}

#[tokio::test]
async fn a_switch_of_the_wrong_type_is_refused_by_name() {
    for (fields, name) in
        [(json!({ "think": 1 }), "`think`"), (json!({ "reasoning": { "effort": 1 } }), "effort")]
    {
        let response = Reciter::new("Yes.").ask(Protocol::Chat, &fields).await.remove(0);
        assert!(response["error"]["message"].as_str().is_some_and(|text| text.contains(name)), "{response}");
    }
}

#[tokio::test]
async fn only_claude_code_switches_reasoning_off_by_leaving_thinking_out() {
    let claude_code = "claude-cli/2.1.358 (external, cli)";
    for (agent, mut fields, is_off) in [
        (claude_code, json!({}), true),
        (claude_code, json!({ "thinking": null }), true),
        (claude_code, json!({ "thinking": { "type": "adaptive" } }), false),
        (claude_code, json!({ "chat_template_kwargs": { "enable_thinking": true } }), false),
        (claude_code, json!({ "think": true }), false),
        ("Anthropic/Python 2.25.0", json!({}), false),
    ] {
        fields["output_config"] = json!({ "effort": "high" });
        let (model, mut headers) = (Reciter::new("Hello."), axum::http::HeaderMap::new());
        headers.insert("user-agent", agent.parse().unwrap());

        model.send_with(Protocol::Messages, &fields, &headers).await;
        assert_eq!(model.last_prompt().ends_with("(off)"), is_off, "{agent}: {fields}");
    }
}

#[tokio::test]
async fn a_seed_of_minus_one_is_random() {
    let model = Reciter::new("Hello.");
    for seed in [-1, -1, -2, -2] {
        model.ask(Protocol::Chat, &json!({ "seed": seed })).await;
    }

    let seeds: Vec<_> = model.requests.lock().unwrap().iter().map(|request| request.sampling.seed).collect();
    assert!(seeds[0] != seeds[1] && seeds[2] == seeds[3], "{seeds:?}");
}

#[tokio::test]
async fn only_batch_work_gets_a_templates_default_effort_above_medium() {
    const HIGHEST: &str =
        "{{ reasoning_effort | default('xhigh') if enable_thinking is not false else 'off' }}";
    const LOW: &str = "{{ reasoning_effort | default('low') }}";
    const ON_REQUEST: &str = "{{ reasoning_effort | default('off') }}";
    const IF_ON: &str = "{{ reasoning_effort | default('high') if enable_thinking is true else 'off' }}";

    for (template, fields, expected) in [
        (HIGHEST, json!({}), "medium"),
        (HIGHEST, json!({ "think": true }), "medium"),
        (HIGHEST, json!({ "service_tier": "flex" }), "xhigh"),
        (HIGHEST, json!({ "reasoning_effort": "xhigh" }), "xhigh"),
        (HIGHEST, json!({ "chat_template_kwargs": { "reasoning_effort": "low" } }), "low"),
        (HIGHEST, json!({ "enable_thinking": false }), "off"),
        (LOW, json!({}), "low"),
        (ON_REQUEST, json!({}), "off"),
        (IF_ON, json!({}), "off"),
        (IF_ON, json!({ "enable_thinking": true }), "medium"),
    ] {
        for protocol in CHATS.into_iter().chain([Protocol::OllamaChat]) {
            let model = Reciter::with_template("Yes.", template);
            body_text(&model, protocol, &fields).await;
            assert_eq!(model.last_prompt(), expected, "{protocol:?}, {template}: {fields}");
        }
    }
}
