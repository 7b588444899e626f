use pomona_common::protocol::control::TextBundle;
use serde_json::{Map, Value, json};

use super::*;

const QWEN: [&str; 6] =
    ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|repo_name|>", "<|file_sep|>", "<|fim_pad|>"];
const BOS: u32 = 128;

/// A token for each ASCII character, a special `<s>`, and these added tokens, which are not special.
fn bundle(added: &[&str], normalizer: &Value) -> TextBundle {
    let names = (0..128_u8).map(|id| char::from(id).to_string());
    let names = names.chain(["<s>"].iter().chain(added).map(ToString::to_string));
    let vocab: Map<String, Value> = names.enumerate().map(|(id, name)| (name, id.into())).collect();
    let added = ["<s>"].into_iter().chain(added.iter().copied()).map(|name| {
        json!({
            "id": vocab[name], "content": name, "special": name == "<s>",
            "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
        })
    });
    let tokenizer = json!({
        "version": "1.0", "added_tokens": added.collect::<Value>(), "normalizer": normalizer,
        "decoder": { "type": "Fuse" }, "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    });
    TextBundle {
        tokenizer_json: tokenizer.to_string().into(),
        chat_template: String::new(),
        stop_tokens: Vec::new(),
        bos_token: "<s>".into(),
        eos_token: String::new(),
        add_bos: false,
        vocab: 256,
    }
}

fn model(added: &[&str]) -> ModelText {
    ModelText::new(bundle(added, &Value::Null)).unwrap()
}

fn encode(model: &ModelText, fill: &Fill, context: u32) -> EncodedFill {
    model.encode_fill(fill, "m", context).unwrap().unwrap()
}

fn in_editor(prefix: &str, line: &str, suffix: &str, files: &[(&str, &str)]) -> Fill {
    let file =
        |(name, text): &(&str, &str)| ContextFile { name: (*name).to_owned(), text: (*text).to_owned() };
    Fill {
        context: Some(EditorContext { line: line.to_owned(), files: files.iter().map(file).collect() }),
        ..Fill::new(prefix.to_owned(), suffix.to_owned())
    }
}

#[test]
fn each_family_gets_its_marks_in_its_order() {
    let fill = Fill::new("p".into(), "s".into());
    let starcoder = ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"];
    for (name, marks, expected) in [
        ("qwen", &QWEN[..], "<|fim_prefix|>p<|fim_suffix|>s<|fim_middle|>"),
        (
            "glm",
            &["<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"],
            "<|code_prefix|>p<|code_suffix|>s<|code_middle|>",
        ),
        ("starcoder", &starcoder, "<fim_prefix>p<fim_suffix>s<fim_middle>"),
        ("org/Mellum-4b", &starcoder, "<fim_suffix>s<fim_prefix>p<fim_middle>"),
        ("codestral", &["[PREFIX]", "[SUFFIX]", "[MIDDLE]"], "[SUFFIX]s[PREFIX]p"),
        (
            "deepseek",
            &["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"],
            "<｜fim▁begin｜>p<｜fim▁hole｜>s<｜fim▁end｜>",
        ),
    ] {
        let model = model(marks);
        let encoded = model.encode_fill(&fill, name, 99).unwrap().unwrap();
        assert_eq!(model.text_of(&encoded.ids), expected);
        assert_eq!(model.fill_end_tokens().len(), marks.len(), "{name}");
        assert!(has_fill_marks(expected), "{name}");
    }
    assert!(!has_fill_marks("What are <|fim_prefix|>, <|fim_suffix|> and <|fim_middle|> for?"));
}

#[test]
fn incomplete_marks_are_no_family() {
    let model = model(&QWEN[..2]);
    assert!(!model.can_fill());
    let encoded = model.encode_fill(&Fill::new("p".into(), "s".into()), "m", 99);
    assert_eq!(encoded.unwrap(), None);
}

#[test]
fn only_the_prefix_gets_the_space_of_sentencepiece() {
    let marks = ["▁<PRE>", "▁<SUF>", "▁<MID>"];
    let model = ModelText::new(TextBundle {
        add_bos: true,
        ..bundle(&marks, &json!({ "type": "Prepend", "prepend": " " }))
    });
    let model = model.unwrap();
    let encoded = encode(&model, &in_editor("p\n", "l", "s", &[]), 4096);
    assert_eq!(model.text_of(&encoded.ids), "<s>▁<PRE> p\nl▁<SUF>s▁<MID>");
}

#[test]
fn marks_and_special_tokens_in_files_stay_text() {
    let model = model(&[&QWEN[..], &["    "]].concat());
    let text = "a<|fim_middle|><s><|file_sep|>b";
    let encoded = encode(&model, &in_editor(text, text, text, &[(text, text)]), 4096);
    let expected = format!(
        "<|repo_name|>myproject\n<|file_sep|>{text}\n{text}<|file_sep|>filename\n\
         <|fim_prefix|>{text}{text}<|fim_suffix|>{text}<|fim_middle|>"
    );
    assert_eq!(model.text_of(&encoded.ids), expected);
    let marks: Vec<_> = encoded.ids.into_iter().filter(|id| *id >= BOS).collect();
    assert_eq!(marks, [132, 133, 133, 129, 130, 131]);
    // Added tokens for ordinary text still apply.
    let indented = encode(&model, &Fill::new("    ".into(), String::new()), 4096);
    assert_eq!(indented.ids, [129, 135, 130, 131]);
    assert_eq!(model.special_token("<s>"), Some(BOS));
    assert_eq!(model.special_token("a"), None);
}

#[test]
fn keystrokes_in_a_long_file_share_all_tokens_before_the_cursor() {
    let model = model(&QWEN);
    let file: String = (0..20_000).map(|nth| format!("é{nth}\n")).collect();
    let line = "total = 1 + 2";
    let mut before = Vec::new();
    for typed in 0..=line.len() {
        let encoded = encode(&model, &in_editor(&file, &line[..typed], &file, &[]), 8192);
        assert!(encoded.is_truncated && encoded.ids.starts_with(&before));
        let cursor = encoded.ids.iter().position(|id| *id == 130).unwrap();
        assert_eq!(encoded.ids.len() - cursor, 512 - typed);
        before = encoded.ids[..cursor].to_vec();
    }
    assert!(model.text_of(&before).ends_with("19999\ntotal = 1 + 2"));
    let one_line = encode(&model, &in_editor("", &file, &file, &[]), 512);
    assert!(one_line.is_truncated && one_line.ids.len() < 512);
    let whole = encode(&model, &Fill::new("a".repeat(900), "b".into()), 512);
    assert_eq!((whole.ids.len(), whole.is_truncated), (904, false));
}

#[test]
fn oldest_files_are_dropped_whole() {
    let model = model(&QWEN);
    let text = "x".repeat(500);
    let fill = in_editor("p", "", "s", &[("old", &text), ("mid", &text), ("new", &text)]);
    for (context, expected) in [(8192, &["old", "mid", "new"][..]), (4096, &["mid", "new"]), (2048, &[])] {
        let encoded = encode(&model, &fill, context);
        let prompt = model.text_of(&encoded.ids);
        let names = prompt.split("<|file_sep|>").filter_map(|file| file.strip_suffix(text.as_str()));
        assert_eq!(names.map(str::trim_end).collect::<Vec<_>>(), expected);
        assert_eq!(encoded.is_truncated, expected.len() < 3);
    }
}
