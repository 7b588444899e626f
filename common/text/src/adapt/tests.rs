use serde_json::json;

use super::*;
use crate::calls::Call;
use crate::conversation::ToolCall;

const TURNS: &str = "{# tools #}{% for m in messages %}|{{ m.role[0] }}:{{ m.content }}\
    {% for c in m.tool_calls %}{{ c.function.arguments.path }}(){% endfor %}{% endfor %}";
/// The rules of Mistral's templates.
const ALTERNATES: &str = "{% for m in messages[1:] if m.role == 'system' %}{{ raise_exception('late') }}{% endfor %}\
    {% for m in messages if m.role in ['user', 'assistant'] and not m.tool_calls %}\
    {% if m.role != loop.cycle('user', 'assistant') or not m.content %}{{ raise_exception('turn') }}{% endif %}{% endfor %}";
const ONE_CALL: &str =
    "{% for m in messages if m.tool_calls and m.tool_calls[1] %}{{ raise_exception('one') }}{% endfor %}";

fn adapter(source: &str, has_channels: bool) -> Adapter {
    let bundle = TextBundle {
        tokenizer_json: Vec::new(),
        chat_template: source.into(),
        stop_tokens: Vec::new(),
        bos_token: String::new(),
        eos_token: String::new(),
        add_bos: false,
        vocab: 1,
    };
    let calls = if has_channels { CallFormat::Channels } else { CallFormat::Tagged };
    Adapter::new(&bundle, source.contains("tools"), calls).unwrap()
}

/// Reads turns such as `u:Hi c:a,b t:a`: system, user, assistant, calls and a tool's result.
fn messages(turns: &str) -> Vec<Message> {
    let call = |id: &str| ToolCall {
        id: id.into(),
        kind: "function",
        function: Call { name: "read".into(), arguments: json!({ "path": id }) },
    };
    let message = |turn: &str| match turn.split_once(':').unwrap() {
        ("s", text) => Message::new("system", text),
        ("u", text) => Message::new("user", text),
        ("a", text) => Message::new("assistant", text),
        ("c", ids) => {
            Message { tool_calls: ids.split(',').map(call).collect(), ..Message::new("assistant", "") }
        }
        (_, id) => Message { tool_call_id: Some(id.into()), ..Message::new("tool", id) },
    };
    turns.split(' ').map(message).collect()
}

fn render(adapter: &Adapter, messages: &[Message], tools: &[Value], variables: &Value) -> String {
    let input =
        Input { messages, tools, variables: variables.as_object().unwrap(), add_generation_prompt: true };
    adapter.render(input).unwrap()
}

fn prompt(rules: &str, turns: &str) -> String {
    let adapter = adapter(&format!("{rules}{TURNS}"), false);
    render(&adapter, &messages(turns), &[], &json!({}))
}

#[test]
fn a_lenient_template_gets_the_conversation_unchanged() {
    assert_eq!(
        prompt("", "s:1 s:2 a: u:3 u:4 c:x,y t:x t:y s:5 t:z"),
        "|s:1|s:2|a:|u:3|u:4|a:x()y()|t:x|t:y|s:5|t:z"
    );
}

#[test]
fn roles_are_made_to_alternate() {
    for (turns, expected) in [
        ("s:1 s:2 u:3 u:4", "|s:1\n\n2|u:3\n\n4"),
        ("u:1 c:x t:x u:2", "|u:1|a:x()|t:x|a:[No answer]|u:2"),
        ("s:1 u:2 c:x t:x s:3", "|s:1|u:2|a:x()|t:x|a:[No answer]|u:3"),
        ("u:1 c:x u:2", "|u:1|a:x()|a:[No answer]|u:2"),
        ("u:1 a: u:2", "|u:1|a:[No answer]|u:2"),
        ("u:1 a:2 c:x t:x a:3 u:4", "|u:1|a:2x()|t:x|a:3|u:4"),
        ("s:1 a:2 u:3", "|s:1|u:[No message]|a:2|u:3"),
    ] {
        assert_eq!(prompt(ALTERNATES, turns), expected);
    }
}

#[test]
fn parallel_calls_are_split_only_where_a_template_needs_it() {
    let turns = "u:1 c:x,y t:y t:x u:2 s:3";
    assert_eq!(prompt(ONE_CALL, turns), "|u:1|a:x()|t:x|a:y()|t:y|u:2|s:3");
    assert!(prompt(ALTERNATES, turns).starts_with("|u:1|a:x()y()|"));
}

#[test]
fn each_turn_extends_the_previous_prompt() {
    let turns = "s:0 u:1 c:x,y t:x t:y u:2 s:3 a: u:4 u:5 c:z t:z s:6 a:7 a:8 u:9";
    let turns: Vec<&str> = turns.split(' ').collect();
    for rules in [ALTERNATES, ONE_CALL, &format!("{ALTERNATES}{ONE_CALL}")] {
        let ends = [2, 5, 6, 7, 9, 10, 12, 13, 16];
        let prompts = ends.map(|end| prompt(rules, &turns[..end].join(" ")));
        for pair in prompts.windows(2) {
            assert!(pair[1].starts_with(&pair[0]), "{pair:?}");
        }
    }
}

#[test]
fn system_messages_are_neither_lost_nor_moved() {
    let others = "{% for m in messages if m.role != 'system' %}|{{ m.role[0] }}:{{ m.content }}{% endfor %}";
    let hoists =
        format!("{{% for m in messages if m.role == 'system' %}}{{{{ m.content }}}}{{% endfor %}}{others}");
    let turns = messages("s:1 u:2 a:3 s:4");
    let with = |source: &str| render(&adapter(source, false), &turns, &[], &json!({}));
    assert_eq!(with(others), "|u:1\n\n2|a:3|u:4");
    assert_eq!(with(&hoists), "1|u:2|a:3|u:4");
}

#[test]
fn unprobed_template_rule_falls_back_to_plain_text() {
    let rules = "{% for m in messages[4:] if m.tool_calls %}{{ raise_exception('late call') }}{% endfor %}";
    let text = prompt(rules, "u:1 a:2 u:3 a:4 c:x t:x");
    assert!(text.contains("4\n\n<tool_call>") && text.ends_with("x\n</tool_response>"), "{text}");
}

#[test]
fn the_nearest_known_effort_is_used() {
    let with = |known: &str, has_channels: bool, effort: &str| {
        let source = format!(
            "{{% if reasoning_effort is defined and reasoning_effort not in {known} %}}{{{{ raise_exception('effort') }}}}\
             {{% endif %}}{{{{ reasoning_effort }}}}"
        );
        let variables = json!({ "reasoning_effort": effort });
        render(&adapter(&source, has_channels), &messages("u:1"), &[], &variables)
    };
    let qwen = "['low', 'medium', 'xhigh']";
    for (asked, used) in
        [("medium", "medium"), ("high", "xhigh"), ("max", "xhigh"), ("minimal", "low"), ("wild", "")]
    {
        assert_eq!(with(qwen, false, asked), used);
    }
    assert_eq!(with("['none', 'high']", false, "minimal"), "high");
    assert_eq!(with("['no_think', 'low']", false, "none"), "no_think");
    assert_eq!(with("['max', 'high']", true, "max"), "high");
}

#[test]
fn only_tools_that_break_the_template_are_simplified() {
    let source = "{% for t in tools or [] %}|{{ t.function.name + ':' + t.function.description }}\
        {% for name, p in t.function.parameters.properties | items %} {{ name + ':' + p.type }} {{ p.description }}\
        {% if p.enum %}{{ '=' + p.default }}{% endif %}{% endfor %}{% endfor %}";
    let tool = |name: &str, schema: Value| json!({ "function": { "name": name, "description": "D", "parameters": { "properties": { "p": schema } } } });
    let tools = [
        json!({ "function": { "name": "bare", "description": null } }),
        tool("number", json!({ "type": "integer", "enum": [5], "default": 5 })),
        tool("union", json!({ "description": "P", "type": ["string", "null"] })),
        tool("any", json!(true)),
        tool("plain", json!({ "type": "string" })),
    ];
    assert_eq!(
        render(&adapter(source, false), &messages("u:1"), &tools, &json!({})),
        "|bare:|number:D p:integer =5|union:D p:any P JSON schema: {\"type\": [\"string\", \"null\"]}\
         |any:D p:any JSON schema: true|plain:D p:string "
    );
}

#[test]
fn channel_format_renders_text_beside_a_call_as_reasoning() {
    let mut turns = messages("u:1 c:x t:x");
    (turns[1].reasoning_content, turns[1].content) = ("Hm.".into(), "Look.".into());
    let source = "{# tools #}{{ messages[1].thinking }}|{{ messages[1].content }}|\
        {{ messages[1].tool_calls[0].function.arguments | tojson }}";
    let rendered = render(&adapter(source, true), &turns, &[], &json!({}));
    assert_eq!(rendered, "Hm.\n\nLook.||{\"path\": \"x\"}");
}

#[test]
fn absent_tools_render_as_none_unless_the_template_fails() {
    let with = |source: &str| render(&adapter(source, false), &messages("u:1"), &[], &json!({}));
    assert_eq!(with("{{ tools is none }}"), "True");
    assert_eq!(with("{{ tools | length if tools is defined else 'absent' }}"), "absent");
}
