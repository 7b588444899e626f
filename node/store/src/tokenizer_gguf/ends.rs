//! Tokens that end an answer. Files often name the end of a text as `eos_token_id` although chats end with the end of a
//! turn (ollama#3759), so both are found by their texts as well, as `llama-vocab.cpp` of llama.cpp does.

use super::{NORMAL, Tokens};

const END_TOKENS: [&str; 26] = [
    "<|eot_id|>",
    "<|eom_id|>",
    "<|eot|>",
    "<|im_end|>",
    "<|end|>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "<end_of_turn>",
    "<end_of_utterance>",
    "<｜end▁of▁sentence｜>",
    "<EOT>",
    "_<EOT>",
    "[EOT]",
    "[EOS]",
    "</s>",
    // Between files of a repository: what follows is another file.
    "<|fim_pad|>",
    "<fim-pad>",
    "<fim_pad>",
    "<PAD>",
    "[PAD]",
    "<|fim_repo|>",
    "<fim-repo>",
    "<|repo_name|>",
    "<REPO>",
    "<reponame>",
    "<|file_sep|>",
];

pub(super) fn by_text(tokens: &Tokens<'_>, architecture: &str) -> impl Iterator<Item = u32> {
    let own = match architecture {
        "gemma4" => Some(["<eos>", "<turn|>", "<|tool_response>"]),
        // Its `<|end|>` only ends the reasoning.
        "gpt-oss" | "gptoss" => Some(["<|return|>", "<|call|>", "<|endoftext|>"]),
        _ => None,
    };
    let is_end = move |(id, text): &(usize, &String)| match own {
        Some(own) => own.contains(&text.as_str()),
        // Vocabularies may have `</s>` as ordinary text, but not `<|im_end|>`.
        None => END_TOKENS.contains(&text.as_str()) && (tokens.kind(*id) != NORMAL || text.starts_with("<|")),
    };
    tokens.texts.iter().enumerate().filter(is_end).map(|(id, _)| id as u32)
}
