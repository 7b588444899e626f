//! Builds `tokenizer.json` and `tokenizer_config.json` from the metadata of a GGUF file.

mod ends;
mod gemma4;
mod pre;
mod sentencepiece;
mod templates;

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::StoreError;
use crate::gguf::{Gguf, MetaValue};

/// Token types of GGUF.
const NORMAL: f64 = 1.0;
const CONTROL: f64 = 3.0;
const USER_DEFINED: f64 = 4.0;

pub(crate) struct Tokenizer {
    pub(crate) tokenizer: Value,
    pub(crate) config: Value,
    /// The token that the file names as end.
    pub(crate) eos: Option<u32>,
    /// All tokens that end an answer.
    pub(crate) ends: BTreeSet<u32>,
}

/// The tokens of a file, by id.
pub(crate) struct Tokens<'a> {
    pub(crate) texts: &'a [String],
    types: &'a [f64],
}

impl<'a> Tokens<'a> {
    pub(crate) fn of(gguf: &'a Gguf) -> Result<Self, StoreError> {
        Ok(Self {
            texts: texts(gguf, "tokenizer.ggml.tokens")?,
            types: match gguf.meta.get("tokenizer.ggml.token_type") {
                Some(MetaValue::Numbers(types)) => types,
                _ => &[],
            },
        })
    }

    pub(crate) fn kind(&self, id: usize) -> f64 {
        self.types.get(id).copied().unwrap_or(NORMAL)
    }

    /// Entries of `added_tokens`: those that are matched as a whole in text.
    pub(crate) fn added(&self) -> Vec<Value> {
        let added = |(id, token): (usize, &String)| {
            let special = self.kind(id) == CONTROL;
            (special || self.kind(id) == USER_DEFINED).then(|| added_token(id, token, special))
        };
        self.texts.iter().enumerate().filter_map(added).collect()
    }

    pub(crate) fn vocab(&self) -> Map<String, Value> {
        let tokens = self.texts.iter().enumerate();
        tokens.map(|(id, token)| (token.clone(), id.into())).collect()
    }
}

fn added_token(id: usize, text: &str, is_special: bool) -> Value {
    json!({ "id": id, "content": text, "single_word": false, "lstrip": false,
        "rstrip": false, "normalized": false, "special": is_special })
}

pub(crate) fn build(gguf: &Gguf) -> Result<Tokenizer, StoreError> {
    let unsupported = |what: &str, name: &str| {
        let problem =
            format!("the {what} `{name}` is not supported: pull the model's safetensors folder instead");
        StoreError::invalid(&gguf.path, problem)
    };
    let tokens = Tokens::of(gguf)?;
    let texts = tokens.texts;
    let declared_bos = gguf.number("tokenizer.ggml.add_bos_token").map(|adds| adds == 1.0);
    let (tokenizer, adds_bos) = match gguf.text("tokenizer.ggml.model").unwrap_or("none") {
        // Ollama labels it `llama`, and adds the first token in its own prompt format.
        "gemma4" | "llama" if gguf.architecture() == "gemma4" => {
            let merges = self::texts(gguf, "tokenizer.ggml.merges")?;
            (gemma4::tokenizer(gguf, &tokens, merges), true)
        }
        "gpt2" => {
            let name = match gguf.architecture() {
                // Ollama's files say `default`.
                "gptoss" => "gpt-4o",
                _ => gguf.text("tokenizer.ggml.pre").unwrap_or("default"),
            };
            let pre = pre::of(name).ok_or_else(|| unsupported("pre-tokenizer", name))?;
            let merges = self::texts(gguf, "tokenizer.ggml.merges")?;
            (byte_level(&tokens, merges, &pre), declared_bos.unwrap_or(pre.adds_bos))
        }
        // `llama.cpp` begins texts of these with the token unless the file says otherwise.
        "llama" => (sentencepiece::tokenizer(gguf, &tokens)?, declared_bos.unwrap_or(true)),
        other => return Err(unsupported("tokenizer", other)),
    };
    let special_id = |key: &str| {
        let id = gguf.number(&format!("tokenizer.ggml.{key}_token_id"))? as u32;
        ((id as usize) < texts.len()).then_some(id)
    };
    let text = |id: Option<u32>| id.map(|id| texts[id as usize].clone());
    let eos = special_id("eos");
    let config = json!({
        "tokenizer_class": "PreTrainedTokenizerFast",
        "bos_token": text(special_id("bos")),
        "eos_token": text(eos),
        "add_bos_token": adds_bos,
        "chat_template": templates::of(gguf),
        "clean_up_tokenization_spaces": false,
    });
    let named = ["eos", "eot", "eom"].into_iter().filter_map(special_id);
    Ok(Tokenizer {
        tokenizer,
        config,
        eos,
        ends: named.chain(ends::by_text(&tokens, gguf.architecture())).collect(),
    })
}

/// Cuts the vocabulary to `rows` tokens if only markers follow: ordinary tokens there are of another model.
pub(crate) fn drop_markers_from(gguf: &mut Gguf, rows: usize) {
    let Ok(tokens) = Tokens::of(gguf) else {
        return;
    };
    let is_marker = |(id, text): (usize, &String)| {
        tokens.kind(id) != NORMAL || text.starts_with('<') && text.ends_with('>')
    };
    if !tokens.texts.iter().enumerate().skip(rows).all(is_marker) {
        return;
    }
    for key in ["tokens", "scores", "token_type"] {
        match gguf.meta.get_mut(&format!("tokenizer.ggml.{key}")) {
            Some(MetaValue::Texts(texts)) => texts.truncate(rows),
            Some(MetaValue::Numbers(numbers)) => numbers.truncate(rows),
            _ => {}
        }
    }
}

fn texts<'a>(gguf: &'a Gguf, key: &str) -> Result<&'a [String], StoreError> {
    match gguf.meta.get(key) {
        Some(MetaValue::Texts(texts)) => Ok(texts),
        _ => Err(StoreError::invalid(&gguf.path, format!("metadata `{key}` is missing"))),
    }
}

/// Returns the merges whose parts and result are tokens: no tokenizer can be made with others.
fn sound_merges<'a>(vocab: &Map<String, Value>, merges: &'a [String]) -> Vec<&'a String> {
    let is_sound = |merge: &&String| {
        let parts = merge.split_once(' ');
        parts.is_some_and(|(left, right)| {
            let joined = [left, right].concat();
            [left, right, &joined].iter().all(|part| vocab.contains_key(*part))
        })
    };
    merges.iter().filter(is_sound).collect()
}

fn byte_level(tokens: &Tokens<'_>, merges: &[String], pre: &pre::Pre) -> Value {
    let vocab = tokens.vocab();
    let merges = sound_merges(&vocab, merges);
    json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": tokens.added(),
        "normalizer": null,
        "pre_tokenizer": pre.tokenizer,
        "post_processor": null,
        "decoder": { "type": "ByteLevel", "add_prefix_space": true, "trim_offsets": true, "use_regex": true },
        "model": { "type": "BPE", "dropout": null, "unk_token": null,
            "continuing_subword_prefix": null, "end_of_word_suffix": null, "fuse_unk": false,
            "byte_fallback": false, "ignore_merges": pre.ignores_merges, "vocab": vocab, "merges": merges },
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn with(pre: &str, adds_bos: Option<i64>) -> Result<Tokenizer, StoreError> {
        let texts = |texts: &[&str]| MetaValue::Texts(texts.iter().map(|text| (*text).to_owned()).collect());
        let tokens = ["a", "b", "<|begin|>", "<|im_end|>", "</s>", "<|end_of_text|>", "<eos>"];
        let mut meta = BTreeMap::from([
            ("model", MetaValue::Text("gpt2".into())),
            ("pre", MetaValue::Text(pre.into())),
            ("tokens", texts(&tokens)),
            ("merges", texts(&["a b"])),
            (
                "token_type",
                MetaValue::Numbers(vec![NORMAL, NORMAL, CONTROL, CONTROL, NORMAL, CONTROL, CONTROL]),
            ),
            ("bos_token_id", MetaValue::Int(2)),
            ("eos_token_id", MetaValue::Int(6)),
        ]);
        if let Some(adds) = adds_bos {
            meta.insert("add_bos_token", MetaValue::Int(adds));
        }
        let meta = meta.into_iter().map(|(key, value)| (format!("tokenizer.ggml.{key}"), value));
        build(&Gguf::of(meta.collect(), BTreeMap::new()))
    }

    /// As `llama-vocab.cpp` has it.
    #[test]
    fn pre_tokenizer_name_selects_its_defaults() -> Result<(), StoreError> {
        for (pre, declared, ignores_merges, adds_bos) in [
            ("llama-bpe", None, true, true),
            ("llama-bpe", Some(0), true, false),
            ("smollm", None, false, false),
            ("smollm", Some(1), false, true),
        ] {
            let made = with(pre, declared)?;
            assert_eq!(made.tokenizer["model"]["ignore_merges"], ignores_merges, "{pre}");
            assert_eq!(made.config["add_bos_token"], adds_bos, "{pre} {declared:?}");
        }
        assert!(with("other", None).is_err());
        Ok(())
    }

    #[test]
    fn end_of_turn_token_always_stops_generation() -> Result<(), StoreError> {
        let made = with("llama-bpe", None)?;
        assert_eq!(made.eos, Some(6));
        assert_eq!(Vec::from_iter(made.ends), [3, 5, 6], "`</s>` is an ordinary text here");
        Ok(())
    }
}
