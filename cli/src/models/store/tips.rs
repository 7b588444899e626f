//! Tips for a model's name that is not OWNER/MODEL.

use pomona_admin::{misspelling_of, shell_word};

use crate::models::built_in::BUILT_IN;
use crate::models::untagged;

/// The model of the built-in list that a name without an owner stands for.
pub(super) fn built_in(text: &str) -> Option<&'static str> {
    misspelling_of(untagged(text).unwrap_or(text), BUILT_IN.iter().map(|model| model.name))
}

/// Says how to get a model from the hub.
pub(crate) fn hub_tip(text: &str) -> String {
    match built_in(text) {
        Some(name) => format!("`pomona pull {name}` downloads it, and `pomona model search` lists others"),
        None => format!("`pomona model search{}` finds models of the Hugging Face hub", search_words(text)),
    }
}

/// Says how to get a model that is named as in Ollama.
pub(super) fn ollama_tip(text: &str) -> String {
    let source = shell_word(&format!("ollama:{text}"));
    format!("{}; `pomona pull {source}` imports what Ollama has on this machine", hub_tip(text))
}

/// Each word follows a space. The version becomes a word, because Ollama's `llama3.2` is the hub's `Llama-3.2`.
fn search_words(text: &str) -> String {
    let parts = untagged(text).unwrap_or(text).split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    let words = parts.enumerate().flat_map(|(index, part)| {
        let version = part.find(|c: char| c.is_ascii_digit()).filter(|_| index == 0);
        <[&str; 2]>::from(part.split_at(version.unwrap_or(0)))
    });
    words.filter(|word| !word.is_empty()).flat_map(|word| [" ", word]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_an_owner_leads_to_a_built_in_model_or_a_search() {
        for (typed, command) in [
            ("Qwen3.5-9B-4bit", "pull mlx-community/Qwen3.5-9B-4bit"),
            ("gpt-oss-20b-mxfp4-q8:latest", "pull mlx-community/gpt-oss-20b-MXFP4-Q8"),
            ("Qwen3.5-9B-8bit", "model search Qwen 3.5 9B 8bit"),
            ("qwen3:8b", "model search qwen 3 8b"),
            ("llama3.2:latest", "model search llama 3.2"),
            ("-x; $(y)", "model search x y"),
            ("", "model search"),
        ] {
            assert!(hub_tip(typed).starts_with(&format!("`pomona {command}`")), "{}", hub_tip(typed));
        }
    }
}
