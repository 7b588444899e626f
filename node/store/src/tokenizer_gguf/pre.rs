//! How text is cut before the merges, and what else follows from the name that GGUF gives the pre-tokenizer
//! (`tokenizer.ggml.pre`), as llama.cpp's `llama-vocab.cpp` has it. The expressions are those of the models' own
//! `tokenizer.json`.

use serde_json::{Value, json};

/// What follows from the name.
pub(super) struct Pre {
    pub(super) tokenizer: Value,
    /// Whether a word in the vocabulary is one token even if no merges lead to it.
    pub(super) ignores_merges: bool,
    /// Texts begin with the beginning-of-text token unless the file says otherwise.
    pub(super) adds_bos: bool,
}

const LLAMA_3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const QWEN_2: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const QWEN_3_5: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const GPT_4O: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const DEEPSEEK_CODER: [&str; 5] = [r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", r"[一-龥ࠀ-一가-퟿]+", r"\p{N}"];

/// `None` for a name that is not known.
pub(super) fn of(name: &str) -> Option<Pre> {
    let (tokenizer, ignores_merges, adds_bos) = match name {
        "default" | "gpt-2" | "gigachat" | "mellum" | "mpt" | "olmo" | "trillion" => {
            (by_gpt_2(), false, false)
        }
        "smollm" | "starcoder" | "refact" | "command-r" | "codeshell" | "exaone" | "minerva-7b" => {
            let digits = json!({ "type": "Digits", "individual_digits": true });
            (json!({ "type": "Sequence", "pretokenizers": [digits, by_gpt_2()] }), false, false)
        }
        "llama-bpe" | "llama3" | "llama-v3" | "falcon3" | "falcon-h1" | "pixtral" | "midm-2.0" | "lfm2" => {
            (split(&[LLAMA_3]), true, true)
        }
        "smaug-bpe" | "dbrx" => (split(&[LLAMA_3]), false, false),
        "qwen2" | "deepseek-r1-qwen" | "megrez" | "stablelm2" => (split(&[QWEN_2]), false, false),
        "qwen35" => (split(&[QWEN_3_5]), false, false),
        "gpt-4o" => (split(&[GPT_4O]), true, false),
        "tekken" => (split(&[TEKKEN]), true, true),
        "deepseek-coder" => (split(&DEEPSEEK_CODER), false, false),
        _ => return None,
    };
    Some(Pre { tokenizer, ignores_merges, adds_bos })
}

/// The expression of GPT-2, which tokenizers know by themselves.
fn by_gpt_2() -> Value {
    byte_level(true)
}

fn byte_level(use_regex: bool) -> Value {
    json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex })
}

/// Cut by each expression in turn.
fn split(expressions: &[&str]) -> Value {
    let split = |regex: &&str| json!({ "type": "Split", "pattern": { "Regex": regex }, "behavior": "Isolated", "invert": false });
    let mut parts: Vec<Value> = expressions.iter().map(split).collect();
    parts.push(byte_level(false));
    json!({ "type": "Sequence", "pretokenizers": parts })
}
