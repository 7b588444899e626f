//! Real vocabularies must give the ids, boundaries and texts that `recorded_tokens.txt` has the digests of. A wrong id is
//! silent, so a new release of the tokenizer has to pass this test unchanged. The digests are from tokenizers 0.23.2.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use pomona_common::protocol::control::TextBundle;
use pomona_common::{EncoderSpec, ModelTask, hex};
use pomona_store::gguf::Gguf;
use pomona_text::{ContextFile, Conversation, Decoding, EditorContext, Fill, Message, ModelText};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::vocabularies::{TEXT_SEPARATOR, published, tokenizer_of};

const RECORDED: &str = include_str!("recorded_tokens.txt");
/// Ends the name of a vocabulary that gets [`TUNED_TOKENS`].
const TUNED: &str = "+tuned";
/// Tokens as tuning tools add them, which are not special, each with whether it is matched after normalisation.
const TUNED_TOKENS: [(&str, bool); 5] = [
    ("<|fim_prefix|>", false),
    ("<|fim_suffix|>", false),
    ("<|fim_middle|>", false),
    ("<|im_end|>", true),
    ("PEAR", true),
];
/// Pieces of the drawn texts: scripts, decomposed letters, white space, digits, and the names of tokens.
#[rustfmt::skip]
const PIECES: [&str; 60] = [
    "pear", "Pear", "PEAR", "orchard's", "I'LL", "'re", "é", "e\u{301}", "ß", "İ", "ǅ", "ſ", "한국어", "\u{1112}\u{1161}\u{11ab}",
    "が", "か\u{3099}", "日本語", "Việt", "Vie\u{323}\u{302}t", "груша", "كمثرى", "नाशपाती", "ﬁ", "①", "½", "²", "７", "1", "23", "4567", "🍐",
    "👩\u{200d}🌾", "\u{fffd}", "\u{feff}", "\u{0}", "\u{7f}", "\u{85}", "\u{a0}", "\u{2028}", "\u{3000}", " ", "  ", "        ",
    "\t", "\n", "\n\n", "\r\n", ".", "?!", "/*", "::<", "_", "▁", "<s>", "</s>", "[SEP]", "<mask>", "<|endoftext|>",
    "<|fim_middle|>", "<|im_end|>",
];

/// llama.cpp's sentences, and texts that a fixed sequence of numbers draws from [`PIECES`].
fn texts() -> Vec<String> {
    let sentences = fs::read_to_string(published().join("ggml-vocab-llama-bpe.gguf.inp")).unwrap();
    let drawn = (0u32..400).map(|seed| {
        let numbers = Sha256::digest(seed.to_le_bytes());
        numbers[..=seed as usize % 32]
            .iter()
            .map(|number| PIECES[usize::from(*number) % PIECES.len()])
            .collect()
    });
    sentences.split(TEXT_SEPARATOR).map(str::to_owned).chain(drawn).collect()
}

fn tokenizer_json(name: &str) -> Vec<u8> {
    if let Some(base) = name.strip_suffix(TUNED) {
        let mut file: Value = serde_json::from_slice(&tokenizer_json(base)).unwrap();
        let added = file["added_tokens"].as_array_mut().unwrap();
        added.retain(|token| TUNED_TOKENS.iter().all(|(text, _)| token["content"] != *text));
        added.extend(TUNED_TOKENS.iter().zip(1_000_000..).map(|((text, is_normalized), id)| {
            json!({ "id": id, "content": text, "normalized": is_normalized, "special": false,
                "single_word": false, "lstrip": false, "rstrip": false })
        }));
        return file.to_string().into();
    }
    let hubs = std::env::var_os("POMONA_TEST_TOKENIZERS").expect("the variable of `cargo xtask test slow`");
    fs::read(Path::new(&hubs).join(name).join("tokenizer.json")).unwrap_or_else(|_| {
        tokenizer_of(&Gguf::open(&published().join(format!("ggml-vocab-{name}.gguf"))).unwrap())
    })
}

fn bundle(chat_template: String) -> TextBundle {
    TextBundle {
        tokenizer_json: Vec::new(),
        chat_template,
        stop_tokens: Vec::new(),
        bos_token: String::new(),
        eos_token: String::new(),
        add_bos: false,
        vocab: u32::MAX,
    }
}

fn ids(model: &ModelText, text: &str) -> String {
    format!(
        "{:?} {:?} {:?}",
        model.encode(text).ok(),
        model.encode_prompt(text).ok(),
        model.special_token(text)
    )
}

/// Decodes every token of the text, whole and one by one. Every other answer breaks off early, some within a character.
fn decoded(model: &ModelText, text: &str) -> String {
    let ids = model.encode(text).unwrap_or_default();
    let mut seen = format!("{:?}", model.text_of(&ids));
    for (continues_text, keeps_special_tokens) in [(false, false), (true, true)] {
        let mut answer = model.answer(Decoding { continues_text, keeps_special_tokens });
        let sent = &ids[..ids.len().saturating_sub(text.len() % 2)];
        let pieces = Vec::from_iter(sent.iter().map(|id| answer.push(*id)));
        write!(seen, " {pieces:?} {:?}", answer.finish()).unwrap();
    }
    for id in ids {
        write!(seen, " {:?}", model.token_bytes(id, &model.token_text(id))).unwrap();
    }
    seen
}

fn filled(model: &ModelText, text: &str) -> String {
    let files = vec![ContextFile { name: "a.rs".into(), text: text.into() }];
    let contexts = [None, Some(EditorContext { line: text.into(), files })];
    let fills = contexts.map(|context| Fill {
        prefix: text.into(),
        suffix: format!("<|fim_prefix|>{text}"),
        context,
    });
    format!("{:?}", fills.map(|fill| model.encode_fill(&fill, "", 256).ok()))
}

fn inputs(encoder: &ModelText, text: &str) -> String {
    let pairs = [("a pear", text), (text, "Which of these old pears is ripe?"), (text, text)];
    let pairs = pairs.map(|(query, document)| encoder.encode_pair(query, document, true).ok());
    format!("{:?} {pairs:?}", [false, true].map(|truncate| encoder.encode_input(text, truncate).ok()))
}

/// The boundaries of a tool loop whose messages end with the text.
fn boundaries(model: &ModelText, text: &str) -> String {
    let long = format!("{}{text}", "Pick the ripe pears of row 7. ".repeat(30));
    let turns = [
        ("system", &*long),
        ("user", text),
        ("assistant", "Yes."),
        ("user", text),
        ("assistant", text),
        ("tool", text),
    ];
    let messages = turns.map(|(role, text)| Message::new(role, text));
    let of_turns = [2, 4, 6].map(|turns| {
        let conversation = Conversation {
            messages: &messages[..turns],
            tools: &[],
            callable: None,
            required: None,
            variables: &Map::new(),
            grammar: None,
        };
        let prompt = model.render_chat(&conversation).unwrap().text;
        model.encode_chat(&conversation, &prompt).ok().map(|chat| (chat.ids.len(), chat.boundaries))
    });
    format!("{of_turns:?}")
}

/// The lines of [`RECORDED`] that a vocabulary gives now.
fn lines_of(name: &str, texts: &[String]) -> String {
    let tokenizer_json = tokenizer_json(name);
    // A model with token types has a post-processor that assigns them.
    let has_segments = !serde_json::from_slice::<Value>(&tokenizer_json).unwrap()["post_processor"].is_null();
    let model = ModelText::new(TextBundle { tokenizer_json, ..bundle(String::new()) }).unwrap();
    let marks =
        ["<|im_start|>", "<|start_of_role|>", "<bos>", "<|eot_id|>", "<|endoftext|>", "</s>", "[SEP]"];
    let mark = marks.into_iter().find(|mark| model.special_token(mark).is_some()).unwrap_or("###");
    let chat = model.with_same_tokenizer(bundle(format!(
        "{{{{ tools or '' }}}}{{% for m in messages %}}{mark}{{{{ m.role }}}}\n{{{{ m.content }}}}{mark}{{{{ '\n' }}}}{{% endfor %}}\
         {{% if add_generation_prompt %}}{mark}assistant\n{{% endif %}}"
    )));
    let spec = EncoderSpec {
        task: ModelTask::Rerank,
        width: 1,
        max_tokens: 21,
        has_segments,
        ..EncoderSpec::default()
    };
    let encoder = model.with_same_tokenizer(bundle(spec.as_template()));

    let line = |aspect: &str, model: &ModelText, seen: fn(&ModelText, &str) -> String, step: usize| {
        let all = String::from_iter(
            texts.iter().step_by(step).map(|text| format!("{text:?} {}\n", seen(model, text))),
        );
        format!("{name} {aspect} {}\n", hex::encode(&Sha256::digest(all)[..8]))
    };
    [
        line("ids", &model, ids, 1),
        line("texts", &model, decoded, 1),
        line("fills", &model, filled, 1),
        line("inputs", &encoder, inputs, 1),
        line("boundaries", &chat, boundaries, 5),
    ]
    .concat()
}

#[test]
#[ignore = "needs published vocabularies: `cargo xtask test slow`"]
fn real_vocabularies_give_the_recorded_ids_boundaries_and_texts() {
    let mut names = Vec::from_iter(RECORDED.lines().filter_map(|line| line.split(' ').next()));
    names.dedup();
    let texts = texts();
    let seen = String::from_iter(names.iter().map(|name| lines_of(name, &texts)));
    let changed =
        Vec::from_iter(seen.lines().zip(RECORDED.lines()).filter(|(seen, recorded)| seen != recorded));
    assert!(changed.is_empty() && seen.len() == RECORDED.len() && names.len() > 20, "{changed:#?}");
}
