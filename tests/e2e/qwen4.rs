//! A tiny Qwen 4, from its publisher's folder to answers of the real engine.

use std::fs;
use std::path::Path;

use pomona_tests::batches::CHAT;
use pomona_tests::tmpfs::Mounted;
use pomona_tests::{Machine, SOON, eventually, images, post_to};
use serde_json::{Value, json};

use crate::coordinators::founder;
use crate::families::serve;
use crate::tiny;

const NAME: &str = "qwen4";
const TEMPLATE: &str = "{% for t in tools or [] %}{{ t.function.name }} {% endfor %}\
    {% for m in messages %}({{ m.role }}){{ m.content }}{% for c in m.tool_calls or [] %}\
    <tool_call>{{ c.function|tojson }}</tool_call>{% endfor %}{% endfor %}(assistant)";

/// Puts the tokenizer and the template where Qwen 4's publisher keeps them, and declares a vision tower.
fn as_published(folder: &Path) {
    let subfolder = folder.join("tokenizer-compat");
    fs::create_dir(&subfolder).unwrap();
    fs::write(subfolder.join("chat_template.jinja"), TEMPLATE).unwrap();
    fs::write(folder.join("tokenizer_config.json"), r#"{"eos_token":"<|end|>"}"#).unwrap();

    // Tool calls have line breaks, for which the tiny tokenizer has no token.
    let tokenizer = fs::read_to_string(folder.join("tokenizer.json")).unwrap();
    fs::write(subfolder.join("tokenizer.json"), tokenizer.replace("\"~\":", "\"\u{10a}\":")).unwrap();
    fs::remove_file(folder.join("tokenizer.json")).unwrap();

    let mut config: Value = serde_json::from_slice(&fs::read(folder.join("config.json")).unwrap()).unwrap();
    // The model's own end token is this tokenizer's space.
    config["text_config"]["eos_token_id"] = 95.into();
    config["vision_config"] = json!({ "model_type": "qwen4_moe", "depth": 27 });
    fs::write(folder.join("config.json"), config.to_string()).unwrap();
}

fn chat(more: &Value) -> Value {
    let mut body = json!({
        "model": NAME, "messages": [{ "role": "user", "content": "Apple or pear? ".repeat(10) }],
        "max_tokens": 200, "temperature": 0,
    });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

#[test]
fn real_engine_serves_the_publishers_folder_with_schemas_and_tools_and_says_no_to_the_rest() {
    let mut machine = tiny::machine(NAME, "qwen4_moe_hf", "cpu", as_published);
    machine.configure("[models.qwen4]\nkv_bits = 8\n");
    serve(&mut machine, "mlx", &[NAME]);
    let message = |more: Value| {
        let (status, mut answer) = post_to(machine.node, CHAT, &chat(&more));
        assert_eq!(status, 200, "{answer}");
        answer["choices"][0]["message"].take()
    };

    let schema = json!({
        "type": "object", "properties": { "fruit": { "enum": ["apple", "pear"] } },
        "required": ["fruit"], "additionalProperties": false,
    });
    let has_fruit =
        |text: &Value| serde_json::from_str::<Value>(text.as_str().unwrap()).unwrap()["fruit"].is_string();
    let format = json!({ "type": "json_schema", "json_schema": { "name": "choice", "schema": schema } });
    assert!(has_fruit(&message(json!({ "response_format": format }))["content"]));

    let tools = json!([{ "type": "function", "function": { "name": "pick", "parameters": schema } }]);
    let choice = json!({ "type": "function", "function": { "name": "pick" } });
    let called = message(json!({ "tools": tools, "tool_choice": choice, "parallel_tool_calls": false }));
    assert!(has_fruit(&called["tool_calls"][0]["function"]["arguments"]), "{called}");

    let picture = [images::question(&images::pictures()[0])];
    let (status, refusal) = post_to(machine.node, CHAT, &chat(&json!({ "messages": picture })));
    assert!(status == 400 && refusal.to_string().contains("image"), "{refusal}");
    assert!(machine.log().contains("kv_bits is ignored"));
    assert!(machine.pomona(&["doctor"]).1.contains("does not support kv_bits"));
}

#[test]
#[ignore = "needs to mount a tmpfs"]
fn a_copy_waits_for_room_for_its_table_and_then_answers() {
    let coordinator = founder();
    let mut nodes = [tiny::machine(NAME, "qwen4_moe_q4", "cpu", |_| {}), Machine::empty()];
    let mounted = Mounted::at(&nodes[1].path("node/models"), 1 << 20);
    for (node, name) in nodes.iter_mut().zip(["first", "second"]) {
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node.start_node("mlx");
    }
    let answers = |port: u16| post_to(port, CHAT, &chat(&json!({ "max_tokens": 2 }))).0 == 200;
    eventually("the first node answers", SOON, || answers(coordinator.coordinator));

    coordinator.json(&["model", "place", NAME, "--replicas", "2"]);
    eventually("the plan names the disk", SOON, || {
        coordinator.pomona(&["plan", "explain", NAME]).1.contains("of disk")
    });
    assert!(answers(coordinator.coordinator));

    assert!(mounted.resize(16 << 30));
    eventually("the second node has the model", 2 * SOON, || {
        nodes[1].json(&["model", "list"])[0].is_object()
    });
    nodes[0].kill();
    eventually("the second node answers", SOON, || answers(coordinator.coordinator));
    nodes[1].stop();
}
