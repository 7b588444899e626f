use std::assert_matches;
use std::sync::LazyLock;

use serde_json::Map;

use super::*;
use crate::{Call, RequiredTool, ToolCall};

fn template(source: &str, special: &[&str]) -> Result<Template, TemplateError> {
    let bundle = TextBundle {
        tokenizer_json: Vec::new(),
        chat_template: source.into(),
        stop_tokens: Vec::new(),
        bos_token: "<s>".into(),
        eos_token: "</s>".into(),
        add_bos: false,
        vocab: 1,
    };
    let special: Vec<String> = special.iter().map(|text| (*text).to_owned()).collect();
    Template::new(&bundle, &special)
}

/// The prompt for a conversation.
fn render(source: &str, messages: &[Message], tools: &[serde_json::Value]) -> Result<String, TemplateError> {
    Ok(template(source, &[])?.render(&conversation(messages, tools))?.text)
}

/// A conversation that restricts nothing.
fn conversation<'a>(messages: &'a [Message], tools: &'a [serde_json::Value]) -> Conversation<'a> {
    static NO_VARIABLES: LazyLock<Map<String, serde_json::Value>> = LazyLock::new(Map::new);
    Conversation { messages, tools, callable: None, required: None, variables: &NO_VARIABLES, grammar: None }
}

fn read_tool() -> serde_json::Value {
    serde_json::json!({ "type": "function", "function": { "name": "read" } })
}

fn hello() -> Vec<Message> {
    vec![Message::new("user", "hi <b>")]
}

#[test]
fn chatml_renders_without_escapes() -> Result<(), TemplateError> {
    let source = "{% for m in messages %}{{ m.role + ': ' + m['content'].strip() + eos_token }}\n{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}";
    assert_eq!(render(source, &hello(), &[])?, "user: hi <b></s>\nassistant:");
    Ok(())
}

#[test]
fn tools_and_calls_reach_every_template() -> Result<(), TemplateError> {
    let tools = [read_tool()];
    let call = ToolCall {
        id: "1".into(),
        kind: "function",
        function: Call { name: "read".into(), arguments: serde_json::json!({ "path": "a" }) },
    };
    let asked = Message { tool_calls: vec![call], ..Message::new("assistant", "") };
    let messages =
        [Message::new("user", "hi"), asked, Message::new("tool", "text of a"), Message::new("user", "and?")];
    let knows = "{{ tools[0].function.name }}{% for m in messages %}|{{ m.role }}:{{ m.content }}{% for c in m.tool_calls %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}{% endfor %}";
    let expected = "read|user:hi|assistant:<tool_call>{\"name\": \"read\", \"arguments\": {\"path\": \"a\"}}</tool_call>|tool:text of a|user:and?";
    assert_eq!(render(knows, &messages, &tools)?, expected);
    let plain = "{% for m in messages %}|{{ m.role }}: {{ m.content }}{% endfor %}";
    let rendered = render(plain, &messages, &tools)?;
    let mut turns = rendered.split('|').skip(1);
    assert!(
        turns
            .next()
            .is_some_and(|turn| turn.starts_with("system: ") && turn.contains("{\"name\": \"read\"}"))
    );
    assert_eq!(turns.next(), Some("user: hi"));
    assert!(turns.next().is_some_and(|turn| turn.contains("<tool_call>\n{")));
    assert!(turns.next().is_some_and(|turn| turn.contains("text of a") && turn.ends_with("\n\nand?")));
    let strict = "{% for m in messages %}{% if m.tool_calls | length > 1 %}{{ raise_exception('one call') }}{% endif %}|{{ m.content }}{% for c in m.tool_calls %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}{% endfor %}|{{ tools[0].function.name if tools }}";
    let twice = Message {
        tool_calls: [&messages[1].tool_calls[..], &messages[1].tool_calls[..]].concat(),
        ..Message::new("assistant", "")
    };
    let one = r#"|<tool_call>{"name": "read", "arguments": {"path": "a"}}</tool_call>"#;
    assert_eq!(render(strict, &[twice], &tools)?, format!("{one}{one}|read"));
    Ok(())
}

#[test]
fn reasoning_precedes_structured_output_and_constrained_calls() -> Result<(), Box<dyn std::error::Error>> {
    let thinks = "{{ tools }}hi{% if enable_thinking is not defined %}<think>{% endif %}";
    let asks = "{{ tools }}hi{{ '</think>' if false }}";
    let bare = "{{ tools }}hi {\"name\": \"read\"}";
    let typed = pomona_grammar::regex("[0-9]");
    let tool = serde_json::json!({ "type": "function", "function": { "name": "read", "strict": true } });
    for (source, special, grammar, tools, is_reasoning, has_grammar) in [
        (&*format!("{thinks}{{# </think> #}}"), None, Some(&*typed), 0, true, true),
        (&*format!("{thinks}{{# </think> #}}"), Some("</think>"), Some(&*typed), 0, false, true),
        (asks, None, Some(&*typed), 1, false, true),
        (asks, None, None, 1, false, true),
        (asks, Some("<tool_call>"), None, 1, false, false),
        (&*format!("{thinks}{{# </think> #}}"), None, None, 1, true, true),
        (bare, None, None, 1, false, true),
        (bare, None, None, 0, false, false),
    ] {
        let tools = vec![tool.clone(); tools];
        let special: Vec<&str> = special.into_iter().collect();
        let rendered = template(source, &special)?
            .render(&Conversation { grammar, ..conversation(&hello(), &tools) })?;
        assert_eq!(rendered.start.is_reasoning, is_reasoning, "{source}");
        assert_eq!(rendered.grammar.is_some(), has_grammar, "{source}");
        if let Some(grammar) = rendered.grammar {
            pomona_grammar::check(&grammar).map_err(|error| format!("{grammar}: {error}"))?;
        }
    }
    Ok(())
}

/// As gpt-oss's template has them.
#[test]
fn structured_output_uses_the_final_channel() -> Result<(), Box<dyn std::error::Error>> {
    let source = "{{ tools }}<|start|>assistant{{ '' and '<|channel|>final<|message|>' }}";
    let tool = read_tool();
    let typed = pomona_grammar::regex("[0-9]");
    let (named, any) = (RequiredTool::Named("read".into()), RequiredTool::Any);
    let mut continued = hello();
    continued.push(Message::new("assistant", "It is"));
    for (messages, tools, grammar, required, end) in [
        (hello(), 0, None, None, "assistant"),
        (hello(), 0, Some(&*typed), None, "<|channel|>final<|message|>"),
        (hello(), 1, Some(&*typed), None, "assistant"),
        (continued, 1, None, None, "<|channel|>final<|message|>It is"),
        (hello(), 1, None, Some(&any), "commentary to=functions."),
        (hello(), 1, None, Some(&named), "to=functions.read <|constrain|>json<|message|>"),
    ] {
        let tools = vec![tool.clone(); tools];
        let rendered = template(source, &[])?.render(&Conversation {
            required,
            grammar,
            ..conversation(&messages, &tools)
        })?;
        assert!(rendered.text.ends_with(end), "{}", rendered.text);
        assert_eq!(rendered.start.is_call, required.is_some());
        assert_eq!(rendered.grammar.is_some(), grammar.is_some() || required.is_some());
        if let Some(grammar) = rendered.grammar {
            pomona_grammar::check(&grammar).map_err(|error| format!("{grammar}: {error}"))?;
        }
    }
    Ok(())
}

/// As Flint's template has them: key tags and reasoning, but no switch for that.
#[test]
fn empty_reasoning_turns_it_off_where_the_template_cannot() -> Result<(), TemplateError> {
    let source = "{{ tools }}{# <tool_call><arg_key></think> #}<|assistant|>";
    let tools = [read_tool()];
    let any = RequiredTool::Any;
    for (special, thinks, required, end) in [
        (None, true, None, ""),
        (None, false, None, "<think></think>"),
        (None, true, Some(&any), "<think></think><tool_call>"),
        (Some("<arg_key>"), true, Some(&any), "<think></think><tool_call>\n{\"name\": \""),
    ] {
        let rendered = template(source, special.as_slice())?.render(&Conversation {
            required,
            variables: &Map::from_iter([(THINKING.to_owned(), serde_json::Value::Bool(thinks))]),
            ..conversation(&hello(), &tools)
        })?;
        assert!(rendered.text.ends_with(&format!("<|assistant|>{end}")), "{}", rendered.text);
    }
    Ok(())
}

#[test]
fn forbidden_calls_are_ruled_out_by_a_token_or_else_by_a_grammar() -> Result<(), Box<dyn std::error::Error>> {
    let source = "{{ tools }}{# <tool_call> #}(assistant)";
    let tools =
        ["read", "erase"].map(|name| serde_json::json!({ "type": "function", "function": { "name": name } }));
    let prompt = render(source, &hello(), &tools)?;
    for (added, callable, tokens, has_grammar) in [
        ("<tool_call>", 0, &[7][..], false),
        ("<other>", 0, &[], true),
        ("<tool_call>", 1, &[], true),
        ("<tool_call>", 2, &[], false),
    ] {
        let rendered = template(source, &[])?
            .with_added_tokens([(7, added)].into_iter())
            .render(&Conversation { callable: Some(&tools[..callable]), ..conversation(&hello(), &tools) })?;
        assert_eq!((&rendered.text, &rendered.forbidden_tokens[..]), (&prompt, tokens), "{added} {callable}");
        assert_eq!(rendered.grammar.is_some(), has_grammar, "{added} {callable}");
        if let Some(grammar) = rendered.grammar {
            pomona_grammar::check(&grammar).map_err(|error| format!("{grammar}: {error}"))?;
            assert!(callable == 0 || !grammar.contains("erase"), "{grammar}");
        }
    }
    Ok(())
}

/// As the templates of Qwen 3.8 and Gemma 4 do, these begin differently while reasoning is on.
#[test]
fn a_required_call_and_a_schema_keep_a_start_that_depends_on_reasoning() -> Result<(), TemplateError> {
    let tools = [read_tool()];
    let (any, typed) = (RequiredTool::Any, pomona_grammar::regex("[0-9]"));
    for end in ["<think>", ""] {
        let source = format!(
            "{{{{ 'Reason.' if enable_thinking is not false }}}}{{{{ messages[0].content }}}}{{{{ tools }}}}{{# <tool_call></think> #}}{end}"
        );
        for (required, grammar) in [(Some(&any), None), (None, Some(&*typed))] {
            let rendered = template(&source, &["</think>"])?.render(&Conversation {
                required,
                grammar,
                ..conversation(&hello(), &tools)
            })?;
            assert!(
                rendered.text.starts_with("Reason.hi") && !rendered.start.is_reasoning,
                "{}",
                rendered.text
            );
        }
    }
    Ok(())
}

#[test]
fn generation_tags_are_ignored() -> Result<(), TemplateError> {
    let source =
        "{% for m in messages %}\n{%- generation -%}\n{{ m.content }}\n{% endgeneration %}!{% endfor %}";
    assert_eq!(render(source, &hello(), &[])?, "hi <b>\n!");
    Ok(())
}

#[test]
fn a_template_that_raises_refuses_the_conversation() {
    let refused = render("{{ raise_exception('roles must alternate') }}", &hello(), &[]);
    assert_matches!(refused, Err(TemplateError::Refused(why)) if why == "roles must alternate");
}

#[test]
fn an_endless_template_runs_out_of_fuel() {
    let source = "{% for a in range(9999) %}{% for b in range(9999) %}{% for c in range(9999) %}x{% endfor %}{% endfor %}{% endfor %}";
    assert_matches!(render(source, &hello(), &[]), Err(TemplateError::OutOfFuel(_)));
}

/// Whether the grammar of a typed answer, and that of strict tools, have a place for reasoning.
fn grammars_allow_reasoning(generation_prompt: &str, variables: &serde_json::Value) -> [bool; 2] {
    let source =
        format!("{{# tools <tool_call> <think> </think> #}}{{{{ messages[0].content }}}}{generation_prompt}");
    let (template, messages) = (template(&source, &[]).unwrap(), hello());
    let strict = [serde_json::json!({ "type": "function", "function": { "name": "read", "strict": true } })];

    [(&[][..], Some("start: \"a\"")), (&strict[..], None)].map(|(tools, grammar)| {
        let variables = variables.as_object().unwrap();
        let rendered =
            template.render(&Conversation { grammar, variables, ..conversation(&messages, tools) });
        rendered.unwrap().grammar.unwrap().starts_with("start: reasoning")
    })
}

#[test]
fn with_thinking_off_no_grammar_allows_reasoning_unless_the_model_cannot_stop() {
    let (off, usual) = (serde_json::json!({ "enable_thinking": false }), serde_json::json!({}));
    let opens_or_closes = "<think>{% if enable_thinking is false %}</think>\n{% endif %}";
    let only_closes = "{% if enable_thinking is false %}<think></think>\n{% endif %}";
    for switching in [opens_or_closes, only_closes, ""] {
        assert_eq!(grammars_allow_reasoning(switching, &off), [false; 2], "{switching}");
        assert_eq!(grammars_allow_reasoning(switching, &usual), [true; 2], "{switching}");
    }

    assert_eq!(grammars_allow_reasoning("<think>\n", &off), [true; 2], "a model that cannot stop");
    assert_eq!(grammars_allow_reasoning("<think></think>", &usual), [false; 2], "as after `/no_think`");
}

#[test]
fn calls_and_results_that_a_template_drops_are_written_as_text() -> Result<(), TemplateError> {
    let call = ToolCall {
        id: "1".into(),
        kind: "function",
        function: Call { name: "read".into(), arguments: serde_json::json!({ "path": "a" }) },
    };
    let asked = Message { tool_calls: vec![call], ..Message::new("assistant", "") };
    let messages =
        [Message::new("user", "hi"), asked, Message::new("tool", "pears"), Message::new("user", "and?")];

    let all = "{% for m in messages %}|{{ m.content }}{% endfor %}";
    let only_last_calls =
        "{% for m in messages %}|{{ m.content }}{{ m.tool_calls if loop.revindex < 3 }}{% endfor %}";
    let no_results = "{% for m in messages if m.role != 'tool' %}|{{ m.content }}{% endfor %}";
    let tagged = "|<tool_call>\n{\"name\": \"read\", \"arguments\": {\"path\": \"a\"}}\n</tool_call>|";
    for (marks, turns, expected) in [
        ("<tool_call>", all, tagged),
        ("<tool_call>", only_last_calls, tagged),
        ("<tool_call>", no_results, "</tool_call>|<tool_response>\npears\n</tool_response>\n\nand?"),
        ("<tool_call><function=", all, "<function=read>\n<parameter=path>\na\n</parameter>\n</function>"),
        ("[TOOL_CALLS][ARGS]", all, "|[TOOL_CALLS]read[ARGS]{\"path\": \"a\"}|"),
        ("", all, "|{\"name\": \"read\", \"parameters\": {\"path\": \"a\"}}|"),
    ] {
        let prompt = render(&format!("{{{{ tools }}}}{{# {marks} #}}{turns}"), &messages, &[read_tool()])?;
        assert!(prompt.contains(expected) && prompt.contains("pears"), "{marks} {turns}: {prompt}");
    }
    Ok(())
}

#[test]
fn reasoning_is_split_off_if_the_vocabulary_has_both_tags() {
    use crate::{ModelText, Part};

    let reasoning = |vocabulary: &str, opening: &str, answer: &str| {
        let tokenizer =
            format!(r#"{{"version":"1.0","model":{{"type":"BPE","vocab":{{{vocabulary}}},"merges":[]}}}}"#);
        let bundle = TextBundle {
            tokenizer_json: tokenizer.into(),
            chat_template: format!("{{{{ messages[0].content }}}}(assistant){opening}"),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 2,
        };
        let text = ModelText::new(bundle).unwrap();
        assert!(!text.can_reason());

        let start = text.render_chat(&conversation(&hello(), &[])).unwrap().start;
        text.parser(&start, Vec::new().into()).push(answer).contains(&Part::Reasoning("Hm".into()))
    };

    let both = r#""<think>":0,"</think>":1"#;
    assert!(reasoning(both, "", "<think>Hm</think>Four."));
    assert!(reasoning(both, "<think>\n", "Hm</think>Four."));
    assert!(!reasoning(both, "", "Write <think>Hm</think> there."));
    assert!(!reasoning(r#""<think>":0"#, "", "<think>Hm</think>Four."));
}
