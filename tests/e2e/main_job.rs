//! Claude Code's recorded requests at their real size, on a real model with default settings.

use std::time::{Duration, Instant};

use pomona_rig::events;
use pomona_tests::{Machine, SOON, agent, eventually, get_from, installed, root};
use serde_json::{Value, json};

const MODEL: &str = "coder";
/// Tokens at the end of a prompt that open the answer, and that the next prompt may write differently.
const ANSWER_OPENING: u64 = 8;
/// A small model may ramble for all of the recorded 32,000 tokens.
const MAX_TOKENS: u32 = 32;
/// The first prompt takes minutes on a processor.
const TIMEOUT: Duration = Duration::from_hours(1);

#[test]
#[ignore = "long: `cargo xtask test agent`"]
fn claude_codes_later_turns_are_served_from_the_cache() {
    let model = installed("POMONA_TEST_AGENT_MODEL").display().to_string();
    let mut machine = Machine::empty();
    let (is_stored, _, errors) = machine.pomona(&["model", "pull", "--name", MODEL, &model]);
    assert!(is_stored, "{errors}");
    machine.start_up("mlx");
    eventually("the model answers", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
    let mut client = Client { port: machine.node, requests: 0 };

    let first = client.send(at_recorded_size("claude-code"));
    assert!(first.prompt > 10_000 && first.cached == 0, "{first:?}");
    let mut previous = first.prompt;
    let mut next_turn = |body: &Value| {
        let turn = client.send(body.clone());
        assert!(turn.prompt > previous, "{turn:?}");
        assert!(turn.cached + ANSWER_OPENING >= previous, "{turn:?} after {previous} tokens");
        previous = turn.prompt;
    };
    let mut body = at_recorded_size("claude-code-after-tool");
    next_turn(&body);

    let two_calls = recorded("claude-code-two-tools").to_string().replace("toolu_", "toolu_2");
    let two_calls: Value = serde_json::from_str(&two_calls).unwrap();
    append(&mut body, &two_calls["body"]["messages"].as_array().unwrap()[2..]);
    next_turn(&body);

    let answer = json!({ "role": "assistant", "content": "There are three notes." });
    let question = json!({ "role": "user", "content": "Which one is the longest?" });
    let reminder = body["messages"][1].clone();
    append(&mut body, &[answer, question.clone(), reminder]);
    next_turn(&body);

    body["messages"] = json!([question]);
    let other = client.send(body);
    assert!(other.cached * 100 >= other.prompt * 99, "a new conversation: {other:?}");
    let (_, metrics) = get_from(machine.node, "/metrics");
    let accepted = metrics.lines().find_map(|line| line.strip_prefix("pomona_accepted_tokens_total "));
    println!("tokens from drafts: {accepted:?}");
    assert!(accepted.is_some_and(|tokens| tokens != "0"), "{metrics}");
}

fn recorded(name: &str) -> Value {
    let path = root().join(format!("tests/clients/requests/{name}.json"));
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Recordings have short texts in place of Claude Code's own. This fills tools and system prompt up to the sizes
/// that the first request had.
fn at_recorded_size(name: &str) -> Value {
    let first = recorded("claude-code");
    let size = |field: &str| first["sizes"][field].as_u64().unwrap() as usize;
    let mut body = recorded(name)["body"].take();
    let tools = body["tools"].as_array_mut().unwrap();
    let added = size("tools") - tools.len();
    for nth in 0..added {
        let mut tool = tools[0].clone();
        tool["name"] = format!("read_shelf_{nth}").into();
        let bytes = size("tools_bytes") / added - tool.to_string().len();
        tool["description"] = rules(bytes).into();
        tools.push(tool);
    }
    body["system"][2]["text"] = rules(size("body_bytes") - size("tools_bytes")).into();
    body
}

fn rules(bytes: usize) -> String {
    let rule = |nth| format!("Rule {nth}: read a note before you change it, and keep its heading as it is. ");
    (1..=bytes / rule(1).len()).map(rule).collect()
}

fn append(body: &mut Value, messages: &[Value]) {
    body["messages"].as_array_mut().unwrap().extend_from_slice(messages);
}

/// Tokens of a prompt, and those of them that came from the cache.
#[derive(Debug)]
struct Turn {
    prompt: u64,
    cached: u64,
}

struct Client {
    port: u16,
    requests: u32,
}

impl Client {
    fn send(&mut self, mut body: Value) -> Turn {
        self.requests += 1;
        body["model"] = MODEL.into();
        body["max_tokens"] = MAX_TOKENS.into();
        // Claude Code changes this line with every request.
        let billing = body["system"][0]["text"].as_str().unwrap();
        body["system"][0]["text"] = format!("{billing} cch={:05x};", self.requests).into();
        let mut request = agent().post(format!("http://127.0.0.1:{}/v1/messages?beta=true", self.port));
        for (name, value) in recorded("claude-code")["headers"].as_object().unwrap() {
            request = request.header(name, value.as_str().unwrap());
        }
        let began = Instant::now();
        let request = request.config().timeout_global(Some(TIMEOUT)).build();
        let mut response = request.send(body.to_string()).unwrap();
        let text = response.body_mut().read_to_string().unwrap();
        assert_eq!(response.status(), 200, "{text}");
        assert!(!text.contains("data: [DONE]"), "{text}");
        let events = events::parse(&text).unwrap();
        let [.., delta, stop] = events.as_slice() else {
            panic!("no answer: {text}");
        };
        assert_eq!(stop["type"], "message_stop", "{text}");
        let count = |field: &str| delta["usage"][field].as_u64().unwrap();
        assert!(count("output_tokens") > 0, "{text}");
        let cached = count("cache_read_input_tokens");
        let turn = Turn { prompt: count("input_tokens") + cached, cached };
        let answer: String = events.iter().filter_map(|event| event["delta"]["text"].as_str()).collect();
        println!("request {}: {turn:?} in {:.1?}: {answer:?}", self.requests, began.elapsed());
        turn
    }
}
