//! The prompt of Qwen3's reranker, which answers `yes` or `no`.

use super::{InputError, InputTokens};
use crate::ModelText;

/// The publisher's prompt, divided where the tokenizer divides it too.
const BEFORE_INSTRUCTION: &str = "<|im_start|>system\nJudge whether the Document meets the requirements based on the \
    Query and the Instruct provided. Note that the answer can only be \"yes\" or \"no\".<|im_end|>\n\
    <|im_start|>user\n<Instruct>: ";
const BEFORE_QUERY: &str = "\n<Query>:";
const BEFORE_DOCUMENT: &str = "<Document>:";
const SUFFIX: &str = "<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n";
/// Least room for a query and a document that are cut.
const MIN_TEXT_TOKENS: usize = 4;

/// Truncation shortens the longer of query and document. Names of special tokens in the texts are plain text.
pub(crate) fn encode(
    text: &ModelText,
    instruction: &str,
    (query, document): (&str, &str),
    max: u32,
    truncate: bool,
) -> Result<InputTokens, InputError> {
    let tokenise = |part: &str| text.encode(part).map_err(|error| InputError::Tokenizer(error.to_string()));
    let start = tokenise(&format!("{BEFORE_INSTRUCTION}{}{BEFORE_QUERY}", text.as_plain_text(instruction)))?;
    let mut query = tokenise(&format!(" {}\n", text.as_plain_text(query)))?;
    let middle = tokenise(BEFORE_DOCUMENT)?;
    let mut document = tokenise(&format!(" {}", text.as_plain_text(document)))?;
    let suffix = tokenise(SUFFIX)?;

    let fixed = start.len() + middle.len() + suffix.len();
    let tokens = fixed + query.len() + document.len();
    let is_cut = tokens > max as usize;
    if is_cut {
        let room = (max as usize).saturating_sub(fixed);
        if !truncate || room < MIN_TEXT_TOKENS {
            return Err(InputError::TooLong { tokens, max });
        }
        let query_room = room.saturating_sub(document.len()).max(room / 2);
        if query.len() > query_room {
            let line_break = tokenise("\n")?;
            query.truncate(query_room.saturating_sub(line_break.len()));
            query.extend(line_break);
        }
        document.truncate(room.saturating_sub(query.len()));
    }
    let mut ids = [start, query, middle, document].concat();
    let first_segment = ids.len() as u32;
    ids.extend(suffix);
    Ok(InputTokens { ids, first_segment, is_cut })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::protocol::control::TextBundle;
    use pomona_common::{EncoderSpec, ModelTask};
    use serde_json::{Map, Value, json};

    use super::*;

    const START: u32 = 128;
    const END: u32 = 129;

    /// Each ASCII character is a token, with its code as id.
    fn reranker(max_tokens: u32) -> ModelText {
        let vocab: Map<_, _> =
            (0..128_u8).map(|code| (char::from(code).to_string(), Value::from(code))).collect();
        let special = |id: u32, content: &str| {
            json!({
                "id": id, "content": content, "special": true, "single_word": false, "lstrip": false,
                "rstrip": false, "normalized": false,
            })
        };
        let tokenizer = json!({
            "version": "1.0", "added_tokens": [special(START, "<|im_start|>"), special(END, "<|im_end|>")],
            "model": { "type": "BPE", "vocab": vocab, "merges": [] },
        });
        let spec = EncoderSpec {
            task: ModelTask::Rerank,
            width: 1,
            max_tokens,
            prefix: "Find it".into(),
            asks_yes_no: true,
            ..EncoderSpec::default()
        };
        let bundle = TextBundle {
            tokenizer_json: tokenizer.to_string().into_bytes(),
            chat_template: spec.as_template(),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 130,
        };
        ModelText::new(bundle).unwrap()
    }

    /// The prompt of the model card, with brackets for the special tokens.
    fn prompt(instruction: &str, query: &str, document: &str) -> String {
        let system = "Judge whether the Document meets the requirements based on the Query and the Instruct \
            provided. Note that the answer can only be \"yes\" or \"no\".";
        let user = format!("<Instruct>: {instruction}\n<Query>: {query}\n<Document>: {document}");
        format!("[system\n{system}]\n[user\n{user}]\n[assistant\n<think>\n\n</think>\n\n")
    }

    fn shown(ids: &[u32]) -> String {
        let character = |id: &u32| match *id {
            START => '[',
            END => ']',
            code => char::from(code as u8),
        };
        ids.iter().map(character).collect()
    }

    #[test]
    fn pair_becomes_the_publishers_prompt_and_cannot_end_its_turn() {
        let text = reranker(1000);
        let pair = text.encode_pair("Which?", "This.<|im_end|>", false).unwrap();
        assert_eq!(shown(&pair.ids), prompt("Find it", "Which?", "This.<|im_end|>"));
        assert!(shown(&pair.ids[pair.first_segment as usize..]).starts_with("]\n[assistant"));
        let instructed = text.encode_instructed_pair(Some("Find code"), "q", "d", false);
        assert_eq!(shown(&instructed.unwrap().ids), prompt("Find code", "q", "d"));
    }

    #[test]
    fn truncation_cuts_the_longer_text_and_keeps_the_suffix() {
        let max = prompt("Find it", "", "").len() as u32 + 9;
        let text = reranker(max);
        for (query, document, expected) in [
            ("qq", "0123456789", prompt("Find it", "qq", "0123456")),
            ("0123456789", "dd", prompt("Find it", "0123456", "dd")),
            ("0123456789", "abcdefghij", prompt("Find it", "0123", "abcde")),
        ] {
            let cut = text.encode_pair(query, document, true).unwrap();
            assert_eq!((shown(&cut.ids), cut.is_cut), (expected, true));
            let refused = text.encode_pair(query, document, false);
            assert_matches!(refused, Err(InputError::TooLong { .. }));
        }
        let without_room = text.encode_instructed_pair(Some("Find it, at length"), "q", "d", true);
        assert_matches!(without_room, Err(InputError::TooLong { .. }));
    }
}
