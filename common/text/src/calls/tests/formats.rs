//! Well-formed calls of each family, among text.

use super::*;

fn json_calls() -> Vec<Case> {
    vec![
        (
            "Let me look.\n<tool_call>\n{\"name\": \"read\", \"arguments\": {\"path\": \"a.rs\"}}\n</tool_call>\n",
            vec![text("Let me look."), read()],
        ),
        (
            "<tool_call>[{\"name\":\"read\",\"arguments\":\"{\\\"path\\\":\\\"a.rs\\\"}\"},{\"name\":\"write\"}]</tool_call> Done.",
            vec![read(), call("write", json!({})), text("Done.")],
        ),
        ("<tool_call>{\"name\":\"read\",\"arguments\":{\"path\":\"a.rs\"}}", vec![read()]),
        (
            "{\"name\": \"read\", \"parameters\": {\"path\": \"a.rs\"}}; {\"name\": \"write\", \"parameters\": {}}",
            vec![read(), call("write", json!({}))],
        ),
        (
            "{\"name\":\"read\",\"parameters\":{\"path\":\"a.rs\"}}}\n\nThis reads it.",
            vec![read(), text("This reads it.")],
        ),
        (
            "[Reading]\n<tool_call>{\"name\":\"read\",\"arguments\":{\"path\":\"a.rs\"}}</tool_call>",
            vec![text("[Reading]"), read()],
        ),
        (
            "With <tool_call>:\n<tool_call>{\"name\":\"read\",\"arguments\":{\"path\":\"a.rs\"}}</tool_call>",
            vec![text("With <tool_call>:"), read()],
        ),
        (
            "<tool_call>{\"name\":\"write\",\"arguments\":{\"text\":\"</tool_call>\"}}</tool_call>",
            vec![call("write", json!({ "text": "</tool_call>" }))],
        ),
    ]
}

fn calls_with_argument_tags() -> Vec<Case> {
    vec![
        (
            "<tool_call>read\n<arg_key>path</arg_key>\n<arg_value>12</arg_value>\n<arg_key>lines</arg_key><arg_value>12</arg_value>\n</tool_call>",
            vec![call("read", json!({ "path": "12", "lines": 12 }))],
        ),
        (
            "Look:\n<minimax:tool_call>\n<invoke name=\"read\">\n<parameter name=\"path\">a.rs</parameter>\n</invoke>\n</minimax:tool_call>",
            vec![text("Look:"), read()],
        ),
        (
            "<tool_call>read<arg_key>path</arg_key><arg_value>a </tool_call> b</arg_value></tool_call>",
            vec![call("read", json!({ "path": "a </tool_call> b" }))],
        ),
        (
            "<tool_call>read<arg_key>path</arg_key><arg_value>a</tool_call>\n<tool_call>read<arg_key>path</arg_key><arg_value>a.rs</arg_value></tool_call>",
            vec![call("read", json!({ "path": "a" })), read()],
        ),
        // Without its end more arguments may follow.
        (
            "<tool_call>read<arg_key>path</arg_key><arg_value>a.rs</arg_value>",
            vec![text("<tool_call>read<arg_key>path</arg_key><arg_value>a.rs</arg_value>")],
        ),
        (
            "<minimax:tool_call><invoke name=\"read\"><parameter name=\"path\"><parameter name=\"a\"></minimax:tool_call>\n</parameter></invoke></minimax:tool_call>",
            vec![call("read", json!({ "path": "<parameter name=\"a\"></minimax:tool_call>\n" }))],
        ),
        (
            "Look:\n<tool_call>\n<function=read>\n<parameter=path>\n12\n</parameter>\n<parameter=lines>\n12\n</parameter>\n</function>\n</tool_call>",
            vec![text("Look:"), call("read", json!({ "path": "12", "lines": 12 }))],
        ),
        (
            "Look: <function=read><parameter=path>a.rs</parameter></function>\n</tool_call>\n<function=rm></function> </tool_call>",
            vec![text("Look:"), read(), call("rm", json!({}))],
        ),
        (
            "<tool_call><function=read><parameter=path>a.rs</parameter></function><function=write></function></tool_call>",
            vec![read(), call("write", json!({}))],
        ),
        (
            "<tool_call><function=write><parameter=path>\n</parameter></tool_call>\n</parameter></function></tool_call> Done.",
            vec![call("write", json!({ "path": "</parameter></tool_call>" })), text("Done.")],
        ),
    ]
}

fn calls_with_special_tokens() -> Vec<Case> {
    vec![
        ("Look: <|tool_call>call:read{path:<|\"|>a.rs<|\"|>}<tool_call|>", vec![text("Look:"), read()]),
        ("<|tool_call>call:read{\"path\": \"a.rs\"}", vec![read()]),
        ("<|tool_call>call:other{}<tool_call|>", vec![call("other", json!({}))]),
        (
            "Let me look.[TOOL_CALLS]read[ARGS]{\"path\": \"a.rs\"}[TOOL_CALLS]write[CALL_ID]x1[ARGS]{}",
            vec![text("Let me look."), read(), call("write", json!({}))],
        ),
        (
            "[TOOL_CALLS] [{\"name\": \"read\", \"arguments\": {\"path\": \"a.rs\"}}, {\"name\": \"write\"}]",
            vec![read(), call("write", json!({}))],
        ),
        (
            "[TOOL_CALLS]rm[ARGS]{} [TOOL_CALLS] is a mark",
            vec![call("rm", json!({})), text("[TOOL_CALLS] is a mark")],
        ),
    ]
}

fn calls_in_lists() -> Vec<Case> {
    let untouched = |answer| (answer, vec![text(answer)]);
    vec![
        (
            "Look.<|tool_call_start|>[read(path=\"a.rs\"), write()]<|tool_call_end|>Reading.",
            vec![text("Look."), read(), call("write", json!({})), text("Reading.")],
        ),
        (
            "<|tool_call_start|>[write(text='a=(1, 2)]\\n', lines = 3, kinds=['x'], options={\"a\": True}, note=None,)]",
            vec![call(
                "write",
                json!({ "text": "a=(1, 2)]\n", "lines": 3, "kinds": ["x"], "options": { "a": true }, "note": null }),
            )],
        ),
        (
            "<|tool_call_start|>[write(text=\"it\\'s\", lines=3)] Done.",
            vec![call("write", json!({ "text": "it's", "lines": 3 })), text("Done.")],
        ),
        untouched("<|tool_call_start|>[read('a.rs')]<|tool_call_end|>"),
        untouched("<|tool_call_start|>[read(path=)]<|tool_call_end|>"),
        untouched("<|tool_call_start|>[read(path='it's')]<|tool_call_end|>"),
        untouched("<|tool_call_start|> is a mark"),
        (
            "<|tool_call|>[{\"name\": \"read\", \"arguments\": {\"path\": \"a.rs\"}}, {\"name\": \"write\"}]",
            vec![read(), call("write", json!({}))],
        ),
        (
            "Look.<TOOLCALL>[{\"name\": \"read\", \"arguments\": {\"path\": \"a.rs\"}}]</TOOLCALL>",
            vec![text("Look."), read()],
        ),
    ]
}

fn messages_to_recipients() -> Vec<Case> {
    let reasoning = || Part::Reasoning("2 < 3?".into());
    vec![
        (
            " to=self<|message|>2 < 3?<|eom|><|start|>assistant to=user<|message|>Yes.",
            vec![reasoning(), text("Yes.")],
        ),
        (
            " to=self<|message|>2 < 3?<|start|>assistant<|message|>{\"name\": \"read\"}<|eot|>",
            vec![reasoning(), text("{\"name\": \"read\"}")],
        ),
        (
            " to=write<|message|><atem:function_calls>\n<atem:invoke name=\"write\">\n<atem:parameter name=\"text\"> 12\n</atem:parameter>\n<atem:parameter name=\"lines\">12</atem:parameter>\n</atem:invoke>\n</atem:function_calls><|eom|><|start|>assistant to=rm<|message|><atem:function_calls>\n<atem:invoke name=\"rm\">\n</atem:invoke>\n</atem:function_calls>",
            vec![call("write", json!({ "text": " 12\n", "lines": 12 })), call("rm", json!({}))],
        ),
        (
            "<|message|><atem:function_calls>\n<atem:invoke name=\"read.read\">\n<atem:parameter name=\"path\">a.rs</atem:parameter>\n</atem:invoke>\n</atem:function_calls>",
            vec![read()],
        ),
    ]
}

fn texts_without_calls() -> Vec<Case> {
    vec![
        ("plain é text < here ", vec![text("plain é text < here ")]),
        ("  ", vec![text("  ")]),
        ("<tool_call>{\"name\":", vec![text("<tool_call>{\"name\":")]),
        ("{\"name\": \"Ann\", \"age\": 7}\n", vec![text("{\"name\": \"Ann\", \"age\": 7}\n")]),
    ]
}

#[test]
fn call_parsing_is_independent_of_chunking() {
    let cases = [
        json_calls(),
        calls_with_argument_tags(),
        calls_with_special_tokens(),
        calls_in_lists(),
        messages_to_recipients(),
        texts_without_calls(),
    ];
    for (answer, expected) in cases.into_iter().flatten() {
        assert_eq!(parse(answer, false), expected, "{answer}");
        for (at, _) in answer.char_indices() {
            let (head, tail) = answer.split_at(at);
            assert_eq!(delivered(events(&[head, tail], false)), expected, "{head}|{tail}");
        }
    }
}
