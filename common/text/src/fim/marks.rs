//! The marks of each model family, found by their text in the vocabulary.

use crate::tokenizer::Tokenizer;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    PrefixFirst,
    SuffixFirst,
}

/// Marks of the prefix, of the suffix and of the gap. Without the last, the answer follows the prefix.
const FAMILIES: [(&str, &str, Option<&str>); 6] = [
    // Qwen, CodeGemma, Granite 4.
    ("<|fim_prefix|>", "<|fim_suffix|>", Some("<|fim_middle|>")),
    // GLM 4.5.
    ("<|code_prefix|>", "<|code_suffix|>", Some("<|code_middle|>")),
    // StarCoder, Mellum.
    (STARCODER_PREFIX, "<fim_suffix>", Some("<fim_middle>")),
    // DeepSeek-Coder.
    ("<｜fim▁begin｜>", "<｜fim▁hole｜>", Some("<｜fim▁end｜>")),
    // Code Llama.
    ("▁<PRE>", "▁<SUF>", Some("▁<MID>")),
    // Codestral.
    ("[PREFIX]", "[SUFFIX]", None),
];
const STARCODER_PREFIX: &str = "<fim_prefix>";
const REPOSITORY_MARKS: [&str; 2] = ["<|repo_name|>", "<repo_name>"];
const FILE_MARKS: [&str; 3] = ["<|file_sep|>", "<file_sep>", "<filename>"];
/// Other tokens with which models end a gap. Chat models list only the end of a turn as their own.
const END_MARKS: [&str; 9] = [
    "<|endoftext|>",
    "<|fim_pad|>",
    "<fim_pad>",
    "<|file_separator|>",
    "<|filename|>",
    "<|reponame|>",
    "<|EOT|>",
    "▁<EOT>",
    "[MIDDLE]",
];

/// Token ids of one model's marks.
#[derive(Debug)]
pub(super) struct Marks {
    pub(super) prefix: u32,
    pub(super) suffix: u32,
    pub(super) middle: Option<u32>,
    pub(super) repository: Option<u32>,
    pub(super) file: Option<u32>,
    pub(super) order: Order,
}

impl Marks {
    /// Only the model's name tells Mellum from StarCoder: they have the same marks in different orders.
    pub(super) fn find(tokenizer: &Tokenizer, model_name: &str) -> Option<Self> {
        let id = |mark: &str| tokenizer.token_to_id(mark);
        FAMILIES.into_iter().find_map(|(prefix, suffix, middle)| {
            let is_mellum = prefix == STARCODER_PREFIX && model_name.to_lowercase().contains("mellum");
            Some(Self {
                prefix: id(prefix)?,
                suffix: id(suffix)?,
                middle: match middle {
                    Some(middle) => Some(id(middle)?),
                    None => None,
                },
                repository: REPOSITORY_MARKS.into_iter().find_map(id).filter(|_| !is_mellum),
                file: if is_mellum { id("<filename>") } else { FILE_MARKS.into_iter().find_map(id) },
                order: if is_mellum || middle.is_none() { Order::SuffixFirst } else { Order::PrefixFirst },
            })
        })
    }
}

/// Ids of all marks in a vocabulary.
pub(super) fn ends(tokenizer: &Tokenizer) -> Vec<u32> {
    let of_gap =
        FAMILIES.into_iter().flat_map(|(prefix, suffix, middle)| [prefix, suffix].into_iter().chain(middle));
    let all = of_gap.chain(REPOSITORY_MARKS).chain(FILE_MARKS).chain(END_MARKS);
    all.filter_map(|mark| tokenizer.token_to_id(mark)).collect()
}

/// Whether a client has built a fill-in-the-middle prompt by itself, as Continue and Zed do.
pub fn has_fill_marks(prompt: &str) -> bool {
    let written = |mark: &'static str| mark.trim_start_matches('▁');
    FAMILIES.into_iter().any(|(prefix, suffix, middle)| {
        let has_shape = match middle {
            Some(middle) => prompt.trim_end().ends_with(written(middle)),
            None => prompt.trim_start_matches("<s>").starts_with(suffix),
        };
        has_shape && prompt.contains(written(prefix)) && prompt.contains(written(suffix))
    })
}
