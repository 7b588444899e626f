//! The reader of tool calls, on any text that a model may write.

use std::sync::{Arc, LazyLock};

use pomona_common::protocol::control::TextBundle;
use pomona_text::{AnswerStart, ModelText, Part};
use serde_json::{Value, json};

use crate::targets::TOKENIZER;

pub(crate) const SEEDS: [&str; 8] = [
    r#"<think>A <tool_call> tag.</think><tool_call>{"name": "write", "arguments": {"text": "row 1 is ripe,\nrow 2 is \ud83c\udf50, and row 3 is not", 'kinds': ('a', None),}}</tool_call>"#,
    "<think>So.\n<tool_call>\n<function=write>\n<parameter=text>\nrow 1 is ripe, row 2 has a </parameter> tag, row 3 has none\n</parameter>\n<parameter=kinds>\n['a']\n</function>\n</tool_call>",
    r#"<tool_call>write<arg_key>text</arg_key><arg_value>a</arg_value></tool_call><minimax:tool_call><invoke name="grep"><parameter name="n">1</parameter></invoke></minimax:tool_call>"#,
    r#"<|tool_call>call:write{text:<|"|>a "b"<|"|>,kinds:[pear,1.10]}<tool_call|>[TOOL_CALLS]write[CALL_ID]x[ARGS]{"n": 12345678901234567890}"#,
    r#"<|channel|>analysis<|message|>So.<|end|><|start|>assistant<|channel|>commentary to=functions.write<|message|>{"text": "a"}<|call|>"#,
    r#"{"name": "write", "parameters": "{\"text\": \"a\"}"}; {"name": "write"} Done."#,
    r#"<|tool_call_start|>[write(text='a, b)', kinds=["x", None]), grep()]<|tool_call_end|><TOOLCALL>[{"name": "write"}]</TOOLCALL>"#,
    r#" to=self<|message|>So.<|eom|><|start|>assistant to=write<|message|><atem:function_calls><atem:invoke name="write"><atem:parameter name="text">a</atem:parameter></atem:invoke></atem:function_calls>"#,
];

/// A model with reasoning tags, one with channels, and one with recipients.
static MODELS: LazyLock<[ModelText; 3]> = LazyLock::new(|| {
    ["</think>", "<|channel|>final<|message|>", "<|message|><atem:function_calls>"].map(|template| {
        let bundle = TextBundle {
            tokenizer_json: TOKENIZER.as_bytes().to_vec(),
            chat_template: template.into(),
            stop_tokens: vec![0],
            bos_token: "a".into(),
            eos_token: "b".into(),
            add_bos: false,
            vocab: 4,
        };
        ModelText::new(bundle).expect("a model")
    })
});

/// An answer gives the same parts however it is split, and its deltas parse only if their call is complete.
pub(crate) fn answer(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let marks = ["<|message|>", "<|eom|>"].map(|mark| usize::from(text.contains(mark)));
    let model = &MODELS[marks[0] + marks[1]];
    let is_cut = data.len().is_multiple_of(2);
    let whole = parts(model, [&*text].into_iter(), is_cut);
    assert_eq!(parts(model, text.split_inclusive(|_| true), is_cut), whole);
    let mut rest = whole.as_slice();
    loop {
        rest = match rest {
            [] => return,
            [Part::CallStart(name), Part::CallDelta(json), end, rest @ ..] => {
                let arguments = serde_json::from_str::<Value>(json).ok();
                match end {
                    Part::Call(call) => {
                        assert!(call.name == *name && arguments.as_ref() == Some(&call.arguments))
                    }
                    end => assert!(*end == Part::CallAbort && arguments.is_none()),
                }
                rest
            }
            [Part::Reasoning(_) | Part::Text(_) | Part::Call(_), rest @ ..] => rest,
            [part, ..] => panic!("{part:?} is out of order"),
        };
    }
}

/// All parts, with neighbouring texts joined.
fn parts<'a>(model: &ModelText, pieces: impl Iterator<Item = &'a str>, is_cut: bool) -> Vec<Part> {
    let properties = json!({ "text": { "type": "string" }, "kinds": { "type": "array" } });
    let tool = json!({ "function": { "name": "write", "parameters": { "properties": properties } } });
    let mut parser = model.parser(&AnswerStart::default(), Arc::new([tool]));
    let mut parts: Vec<Part> = pieces.flat_map(|piece| parser.push(piece)).collect();
    parts.extend(if is_cut { parser.cut() } else { parser.finish() });
    parts.dedup_by(|next, last| match (last, next) {
        (Part::Reasoning(last), Part::Reasoning(next))
        | (Part::Text(last), Part::Text(next))
        | (Part::CallDelta(last), Part::CallDelta(next)) => {
            last.push_str(next);
            true
        }
        _ => false,
    });
    parts
}
