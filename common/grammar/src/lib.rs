//! Grammars that answers keep to. A request's JSON schema or tools become one text, which is checked where the request enters
//! the cluster and travels with it; the engine turns it into masks over its model's tokens.
#![forbid(unsafe_code)]

mod approximate;
mod keywords;
mod mask;
mod parts;
mod source;
mod subschemas;
mod tagged;
mod text_type;
mod validator;

pub use keywords::keyword_call;
pub use mask::{Constraint, Vocabulary};
pub use parts::{after_reasoning, after_text, call_or_text, calls_in_text, text_without_calls};
pub use source::{Schema, call, check, choice, either, json, regex};
pub use tagged::{ArgumentTags, tagged_call};
pub use text_type::may_be_text;
pub use validator::{check_validation, needs_validation, validate};

/// A grammar that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrammarError {
    /// The grammar itself, with what is wrong.
    #[error("{0}")]
    Grammar(String),
    /// The model's tokenizer is of a kind without known bytes.
    #[error("this model's tokenizer does not allow structured output: {0}")]
    Tokenizer(String),
}

impl GrammarError {
    /// The first line says what is wrong, and of a regular expression the last one why; the library adds its state.
    fn grammar(message: &str) -> Self {
        let mut lines = message.lines();
        let first = lines.next().unwrap_or_default();
        let why = lines.find_map(|line| line.trim().strip_prefix("error: "));
        let text = [first, why.unwrap_or_default()].join(" ");
        GrammarError::Grammar(text.trim().to_owned())
    }
}
