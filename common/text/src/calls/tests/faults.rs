//! Untidy calls: those with one reading are recovered, the others never become calls.

use std::assert_matches;

use super::*;

fn qwen(body: &str) -> String {
    format!("<tool_call>\n<function=write>\n{body}\n</function>\n</tool_call>")
}

fn gemma(arguments: &str) -> String {
    format!("<|tool_call>call:write{}<tool_call|>", arguments.replace('^', "<|\"|>"))
}

/// A call with these arguments in each format that has JSON.
pub(super) fn with_json(arguments: &str) -> [String; 6] {
    [
        format!("<tool_call>\n{{\"name\": \"write\", \"arguments\": {arguments}}}\n</tool_call>"),
        format!("<tool_call>{{\"arguments\": {arguments}, \"name\": \"write\"}}</tool_call>"),
        format!("{{\"name\": \"write\", \"parameters\": {arguments}}}"),
        format!("[TOOL_CALLS]write[ARGS]{arguments}"),
        format!("<|channel|>commentary to=functions.write<|message|>{arguments}<|call|>"),
        format!("<|tool_call>call:write{arguments}<tool_call|>"),
    ]
}

/// A call with these keys and texts in each format that has tags.
pub(super) fn with_tags(arguments: &[(&str, &str)]) -> [String; 3] {
    let join = |form: fn(&(&str, &str)) -> String| arguments.iter().map(form).collect::<Vec<_>>().join("\n");
    [
        qwen(&join(|(key, value)| format!("<parameter={key}>\n{value}\n</parameter>"))),
        format!(
            "<minimax:tool_call>\n<invoke name=\"write\">\n{}\n</invoke>\n</minimax:tool_call>",
            join(|(key, value)| format!("<parameter name=\"{key}\">{value}</parameter>"))
        ),
        format!(
            "<tool_call>write\n{}\n</tool_call>",
            join(|(key, value)| format!("<arg_key>{key}</arg_key>\n<arg_value>{value}</arg_value>"))
        ),
    ]
}

#[track_caller]
fn assert_write(answer: &str, arguments: &Value) {
    assert_eq!(parse(answer, false), [call("write", arguments.clone())], "{answer}");
}

#[track_caller]
fn assert_text(answer: &str) {
    assert_eq!(parse(answer, false), [text(answer)]);
}

#[test]
fn lenient_json_parses_in_every_format() {
    for (arguments, expected) in [
        ("{\"text\": \"\ta\n\u{1}\"}", json!({ "text": "\ta\n\u{1}" })),
        (r#"{"kinds": ["a",], "lines": 1,}"#, json!({ "kinds": ["a"], "lines": 1 })),
        (r#"{'text': 'it\'s "so"\x21', 'note': None}"#, json!({ "text": "it's \"so\"!", "note": null })),
        (r#"{text: "a, b", options: {ok: True}}"#, json!({ "text": "a, b", "options": { "ok": true } })),
        (r#"{"kinds": ('a', 'b')}"#, json!({ "kinds": ["a", "b"] })),
        (r#"{"text": "\d+\.rs"}"#, json!({ "text": "\\d+\\.rs" })),
        (r#"{"text": "\ud83c\udf50\u00e9"}"#, json!({ "text": "🍐é" })),
        (r#"{"lines": 1, "lines": 1}"#, json!({ "lines": 1 })),
        (r#"{"lines": "12"}"#, json!({ "lines": "12" })),
    ] {
        with_json(arguments).iter().for_each(|answer| assert_write(answer, &expected));
    }
}

#[test]
fn ambiguous_json_is_never_a_tool_call() {
    for arguments in [
        r#"{"text": "say "hi" now"}"#,
        r#"{"text": "a", "b"}"#,
        r#"{"path": "C:\docs\new"}"#,
        r#"{"text": "echo 'it'\''s'"}"#,
        r#"{"text": "sed 's/\/usr\.x//'"}"#,
        r#"{"path": "\\server\share"}"#,
        r#"{"path": "C:\docs\ubeef"}"#,
        r#"{"text": "\ud83c"}"#,
        r#"{"path": "a", "path": "b"}"#,
        r#"{"path": "a"}, "text": "b"}"#,
        r#"{"text": "echo "}}" now"}"#,
        r#"{"path": }"#,
        r#"{"lines": (1)}"#,
        r#"{"kinds": ["a"}"#,
        r#"["a"]"#,
        r#"{"path": "a long name, so that the call has begun when it breaks off: a.rs" "b"}"#,
        r#"{"text": "a "b" <tool_call>{'name': 'read'}</tool_call>"}"#,
    ] {
        for answer in with_json(arguments) {
            let parts = parse(&answer, false);
            assert_matches!(parts[..], [Part::Text(_)], "{answer}: {parts:?}");
        }
    }
}

#[test]
fn call_after_a_malformed_one_is_parsed() {
    let [tagged, _, _, marked, channel, braced] = with_json(r#"{"text": "a "b" c"}"#);
    let [next_tagged, _, _, next_marked, next_channel, next_braced] = with_json("{}");
    for answer in
        [tagged + &next_tagged, marked + &next_marked, channel + &next_channel, braced + &next_braced]
    {
        let parts = parse(&answer, false);
        assert_matches!(&parts[..], [Part::Text(_), last] if *last == call("write", json!({})),
            "{parts:?}"
        );
    }
}

#[test]
fn malformed_call_envelopes_are_tolerated() {
    for answer in [
        r#"<tool_call>{"name": "read", "arguments": {"path": "a.rs"}</tool_call>"#,
        r#"<tool_call>{'name': 'read', 'arguments': {'path': 'a.rs'}}</tool_call>"#,
        r#"<tool_call>{"type": "function", "function": {"name": "read", "arguments": {"path": "a.rs"}}}</tool_call>"#,
        "<tool_call>\n```json\n{\"name\": \"read\", \"arguments\": {\"path\": \"a.rs\"}}\n```\n</tool_call>",
        "```json\n{\"name\": \"read\", \"arguments\": {\"path\": \"a.rs\"}}\n```\n",
        r#"[TOOL_CALLS]read{"path": "a.rs"}"#,
    ] {
        assert_eq!(parse(answer, false), [read()], "{answer}");
    }
    assert_text(r#"<tool_call>{"name": "read", "path": "a.rs"}</tool_call>"#);
    assert_text("```json\n{\"name\": \"read\", \"arguments\": {}}\n```\nThat is how a call looks.");
    assert_text(r#"{"name": "Ann"}"#);
    assert_text("Calls are written as <tool_call>JSON</tool_call>, or with <function=name> tags.");
}

#[test]
fn gemma_may_use_any_quotes_or_none() {
    for (arguments, expected) in [
        (r#"{text:"pears, plums",path:"a.txt"}"#, json!({ "text": "pears, plums", "path": "a.txt" })),
        ("{kinds:['pear',^a\\n^]}", json!({ "kinds": ["pear", "a\\n"] })),
        (r#"{path:^a "b", c}^ lines:2}"#, json!({ "path": "a \"b\", c}", "lines": 2 })),
        (
            "{path:10115,kinds:[1.10,it's],lines:3}",
            json!({ "path": "10115", "kinds": ["1.10", "it's"], "lines": 3 }),
        ),
        (
            "{options:{ok:true,no:null,bare:word}}",
            json!({ "options": { "ok": true, "no": null, "bare": "word" } }),
        ),
    ] {
        assert_write(&gemma(arguments), &expected);
    }
    for arguments in [
        "{text:pears, plums,path:a}",
        "{text:ripe, see: row 4}",
        "{path:a lines:3}",
        "{path:^a}",
        "{path:\"a^}",
    ] {
        assert_text(&gemma(arguments));
    }
    assert_text(&gemma(&format!("{{a:{}", "[".repeat(1000))));
}

#[test]
fn the_schema_gives_tagged_values_their_types() {
    for (key, value, expected) in [
        ("kinds", "['pear', 'plum']", json!(["pear", "plum"])),
        ("kinds", "[pear]", json!("[pear]")),
        ("options", "{'fast': True, 'row': None}", json!({ "fast": true, "row": null })),
        ("paths", r#"["a", "b"]"#, json!(["a", "b"])),
        ("paths", "[id].tsx", json!("[id].tsx")),
        ("paths", "12", json!("12")),
        ("level", "2", json!("2")),
        ("level", "\"2\"", json!("2")),
        ("note", "null", json!(null)),
        ("note", "\"so\"", json!("\"so\"")),
        ("size", "1.5", json!(1.5)),
        ("size", "1.10", json!("1.10")),
        ("zip", "10115", json!("10115")),
        ("path", "null", json!("null")),
        ("text", " [1]\n", json!(" [1]\n")),
        ("text", "", json!("")),
        ("lines", "many", json!("many")),
        ("circle", "3", json!(3)),
        ("other", "'a'", json!("'a'")),
    ] {
        for answer in with_tags(&[(key, value)]) {
            assert_write(&answer, &json!({ key: expected }));
        }
    }
}

#[test]
fn closing_tags_of_values_may_be_missing() {
    let expected = json!({ "lines": 3, "path": "a.txt", "text": "ripe" });
    for answer in with_tags(&[("lines", "3"), ("path", "a.txt"), ("text", "ripe")]) {
        let close =
            ["\n</parameter>", "</parameter>", "</arg_value>"].into_iter().find(|tag| answer.contains(tag));
        let close = close.unwrap();
        for (at, _) in answer.match_indices(close) {
            assert_write(&[&answer[..at], &answer[at + close.len()..]].concat(), &expected);
        }
        assert_write(&answer.replace(close, ""), &expected);
        assert_write(&answer.replace("</function>", "").replace("</invoke>", ""), &expected);
    }
}

#[test]
fn values_that_contain_tags_stay_whole() {
    let example = qwen("<parameter=path>\nb\n</parameter>\n<parameter=lines>\n1\n</parameter>");
    for value in [
        "Use <parameter=path> and </parameter>, then </function>.",
        "a\n<parameter=unknown>\nb",
        "a\n</function>\n</tool_call>\nb",
        "</parameter></function> b",
        "<parameter=a>\n1\n</parameter>\n<parameter=b>\n2\n</parameter>",
        "<tool_call>{}</tool_call>\n<tool_call>{}</tool_call>",
        &format!("Two examples:\n{example}\n{example}"),
    ] {
        let [answer, ..] = with_tags(&[("text", value), ("path", "a")]);
        assert_write(&answer, &json!({ "text": value, "path": "a" }));
    }
    let [ambiguous, ..] = with_tags(&[("text", "a\n<parameter=path>\nb"), ("path", "c")]);
    assert_text(&ambiguous);
    assert_text(&qwen("<parameter=path>\na\n</parameter>\nNow the text.\n<parameter=text>\nb\n</parameter>"));
}

#[test]
fn partial_quoted_call_does_not_swallow_the_next_argument() {
    let halves = [
        "<function=read>\n<parameter=path>",
        "<invoke name=\"read\">\n<parameter name=\"path\">",
        "<tool_call>read\n<arg_key>path</arg_key>",
    ];
    for (nth, half) in halves.into_iter().enumerate() {
        assert_text(&with_tags(&[("text", half), ("path", "a")])[nth]);
    }
}

#[test]
fn quoted_calls_without_arguments_are_not_delivered() {
    for value in [
        "<function=list>\n</function>\n<function=stop>\n</function>",
        "a\n</function>\n<function=stop>\n</function>",
        "<invoke name=\"list\"></invoke><invoke name=\"stop\"></invoke>",
        "a</invoke><invoke name=\"stop\"></invoke>",
    ] {
        for answer in with_tags(&[("text", value)]) {
            assert_write(&answer, &json!({ "text": value }));
        }
    }
    assert_text(&qwen("<parameter=text>\na\n</function>\n<function=stop>"));
}

#[test]
fn calls_to_unknown_tools_are_delivered() {
    for answer in with_json(r#"{"lines": 2}"#).into_iter().chain(with_tags(&[("lines", "2")])) {
        let answer = answer.replace("write", "grep");
        assert_eq!(parse(&answer, false), [call("grep", json!({ "lines": 2 }))], "{answer}");
    }
}

#[test]
fn structured_output_is_not_parsed_as_a_tool_call() {
    let answer = r#"{"name": "pump", "parameters": {"bar": 2}}"#;
    let mut parser = AnswerParser::of_text(tools(), true);
    assert_eq!(delivered([parser.push(answer), parser.finish()].concat()), [text(answer)]);
}

#[test]
fn call_at_the_end_of_unclosed_reasoning_is_parsed() {
    let reasoning = |text: &str| Part::Reasoning(text.into());
    let write = call("write", json!({ "path": "a" }));
    let [tagged, _, _, marked, _, braced] = with_json(r#"{"path": "a"}"#);
    for markup in [tagged, marked, braced].into_iter().chain(with_tags(&[("path", "a")])) {
        let thought = format!("A <tool_call> tag.\n\n{markup}");
        assert_eq!(
            parse(&format!("<think>{thought}\n{markup}\n"), false),
            [reasoning("A <tool_call> tag."), write.clone(), write.clone()]
        );
        assert_eq!(parse(&format!("<think>{thought}"), true), [reasoning(&thought)]);
        assert_eq!(parse(&format!("<think>{thought}</think>No."), false), [reasoning(&thought), text("No.")]);
        let thought = thought + " Or not.";
        assert_eq!(parse(&format!("<think>{thought}"), false), [reasoning(&thought)]);
    }
}

#[test]
fn truncated_call_leaks_no_markup_or_wrong_call() {
    let rows = "row 1 is ripe; ".repeat(8);
    let arguments = json!({ "text": rows, "lines": 12 });
    let whole = [call("write", arguments.clone())];
    let [tagged, name_last, _, marked, channel, braced] = with_json(&arguments.to_string());
    let answers = [tagged, name_last, marked, channel, braced];
    for answer in answers.into_iter().chain(with_tags(&[("text", &rows), ("lines", "12")])) {
        for end in 2..answer.len() {
            let mut parser = parser_for(&answer);
            let parts = delivered([parser.push(&answer[..end]), parser.cut()].concat());
            assert!(parts.is_empty() || parts == whole, "{}: {parts:?}", &answer[..end]);
        }
        assert_eq!(parse(&answer, true), whole, "{answer}");
    }
    assert_eq!(parse(r#"{"name": "write", "parameters": {"pa"#, true), []);
    assert_eq!(parse(r#"{"name": "Ann"#, true), [text(r#"{"name": "Ann"#)]);
    assert_eq!(parse("Look.\n<tool_call>\n<function=wri", true), [text("Look.")]);
}

#[test]
fn long_arguments_stream_incrementally() {
    let rows = "row 1 is ripe; ".repeat(30) + "END";
    let list = json!([rows]).to_string();
    let [tagged, _, bare, marked, channel, braced] = with_json(&json!({ "text": rows }).to_string());
    let values = [("text", &rows), ("note", &rows), ("kinds", &list)];
    let tags = values.into_iter().flat_map(|(key, value)| with_tags(&[(key, value)]));
    for answer in [tagged, bare, marked, channel, braced].into_iter().chain(tags) {
        let parts = parser_for(&answer).push(&answer[..answer.find("END").unwrap()]);
        assert_matches!(&parts[..], [Part::CallStart(name), Part::CallDelta(json)] if name == "write" && json.matches("ripe").count() == 30,
            "{answer}: {parts:?}"
        );
    }
}

#[test]
fn deltas_keep_every_digit() {
    let arguments = r#"{"lines":123456789012345678901234567890}"#;
    for answer in with_json(arguments) {
        assert!(events(&[&answer], false).contains(&Part::CallDelta(arguments.into())), "{answer}");
    }
}
