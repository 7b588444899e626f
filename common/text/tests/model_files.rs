//! What a model's template and tokenizer say: where a turn ends, whether it takes tools, and how its text begins.

use pomona_common::protocol::control::TextBundle;
use pomona_text::{Conversation, Decoding, Message, ModelText};
use serde_json::{Map, Value, json};

const WORDS: [&str; 4] = ["▁", "a", "▁a", "▁Paris"];
const PARIS: u32 = 3;

/// A model with SentencePiece's decoder. Added tokens are special if they begin with `<|`.
fn model(template: &str, added: &[&str]) -> ModelText {
    let vocab: Map<_, _> =
        WORDS.iter().zip(0_u32..).map(|(word, id)| ((*word).to_owned(), id.into())).collect();
    let token = |(text, id): (&&str, usize)| {
        json!({
            "id": id, "content": text, "special": text.starts_with("<|"),
            "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
        })
    };
    let spaces = json!({ "type": "Metaspace", "replacement": "▁", "prepend_scheme": "first" });
    let tokenizer = json!({
        "version": "1.0", "pre_tokenizer": spaces, "decoder": spaces,
        "added_tokens": added.iter().zip(WORDS.len()..).map(token).collect::<Value>(),
        "model": { "type": "BPE", "vocab": vocab, "merges": [["▁", "a"]] },
    });
    let bundle = TextBundle {
        tokenizer_json: tokenizer.to_string().into(),
        chat_template: template.into(),
        stop_tokens: Vec::new(),
        bos_token: String::new(),
        eos_token: String::new(),
        add_bos: false,
        vocab: (WORDS.len() + added.len()) as u32,
    };
    ModelText::new(bundle).unwrap()
}

#[test]
fn a_turn_ends_at_the_token_after_an_answer_but_at_no_inner_mark() {
    let harmony = ["<|start|>", "<|end|>", "<|return|>", "<|channel|>", "<|message|>"];
    for (after_text, added, expected) in [
        ("<|im_end|>\n", &["<|im_end|>"][..], &["<|im_end|>"][..]),
        ("<end_of_turn>\n", &["<end_of_turn>"], &["<end_of_turn>"]),
        ("\n\n<|user|>", &["\n\n", "<|user|>"], &["<|user|>"]),
        (
            "{{ '<|return|>' if loop.last else '<|end|>' }}{# <|channel|>final<|message|> #}",
            &harmony,
            &["<|return|>"],
        ),
        ("<|end|>", &harmony, &[]),
        ("<|end|>", &["<|end|>"], &["<|end|>"]),
        ("</think>{# <think> #}", &["<think>", "</think>"], &[]),
        ("\n### Human: <b>", &["Human", "<b>"], &[]),
        ("\n", &["<|im_end|>"], &[]),
    ] {
        let text =
            model(&format!("{{% for m in messages %}}{{{{ m.content }}}}{after_text}{{% endfor %}}"), added);
        let ends: Vec<String> = text.turn_end_tokens().iter().map(|token| text.text_of(&[*token])).collect();
        assert_eq!(ends, expected, "{after_text}");
    }
}

#[test]
fn a_continuation_keeps_its_first_space_and_a_new_answer_has_none() {
    let text = model("", &[]);
    for (continues_text, expected) in [(true, " Paris Paris"), (false, "Paris Paris")] {
        let mut answer = text.answer(Decoding { continues_text, ..Decoding::default() });
        assert_eq!(answer.push(PARIS) + &answer.push(PARIS) + &answer.finish(), expected);
    }
    assert_eq!(text.token_text(PARIS), " Paris");
}

#[test]
fn a_probe_decides_whether_a_template_takes_tools_and_whether_its_calls_are_read() {
    const SHOWN: &str = "{% if tools %}Own: {{ tools | tojson }}{% endif %}";
    let (name, arguments) = ("{{ c.function.name }}", "{{ c.function.arguments | tojson }}");
    let tagged = format!("<tool_call>{{\"name\": \"{name}\", \"arguments\": {arguments} }}</tool_call>");
    let bare = format!("{{\"name\": \"{name}\", \"parameters\": {arguments} }}");
    let unknown = format!("CALL {name} WITH {arguments}");
    for (head, call, is_own, is_unreadable) in [
        (SHOWN, &*tagged, true, false),
        (SHOWN, &bare, true, false),
        (SHOWN, "", true, false),
        (SHOWN, &unknown, false, true),
        ("You have no tools.", "", false, false),
        ("{% for tool in xml_tools %}Own: {{ tool }}{% endfor %}", &tagged, false, false),
    ] {
        let template = format!(
            "{head}{{% for m in messages %}}({{{{ m.role }}}}){{{{ m.content }}}}{{% for c in m.tool_calls %}}{call}\
             {{% endfor %}}<|end|>{{% endfor %}}{{{{ '(assistant)' if add_generation_prompt }}}}"
        );
        let text = model(&template, &["<|end|>"]);
        let tools = [json!({ "type": "function", "function": { "name": "get_weather" } })];
        let chat = Conversation {
            messages: &[Message::new("user", "Hi")],
            tools: &tools,
            callable: None,
            required: None,
            variables: &Map::new(),
            grammar: None,
        };
        let prompt = text.render_chat(&chat).unwrap().text;
        assert!(prompt.contains("get_weather"), "{prompt}");
        assert_eq!(
            (prompt.contains("Own:"), text.has_unreadable_calls()),
            (is_own, is_unreadable),
            "{template}"
        );
    }
}
