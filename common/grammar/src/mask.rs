//! Masks over the tokens of a model.

use std::fmt;
use std::sync::Arc;

use llguidance::api::TopLevelGrammar;
use llguidance::toktrie::{ApproximateTokEnv, SimpleVob, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory, token_bytes_from_tokenizer_json};

use crate::GrammarError;

/// Logit of a token that the grammar does not allow; log-probabilities stay finite with it.
const FORBIDDEN: f32 = -1e9;

/// The tokens of a model.
pub struct Vocabulary {
    factory: ParserFactory,
    /// Stands for the end of an answer. No model has it.
    end: u32,
}

impl fmt::Debug for Vocabulary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Vocabulary({})", self.end)
    }
}

impl Vocabulary {
    /// Reads `tokenizer.json`.
    ///
    /// # Errors
    /// The tokenizer is of an unknown kind.
    pub fn new(tokenizer_json: &[u8]) -> Result<Self, GrammarError> {
        let unknown = |error: String| GrammarError::Tokenizer(error);
        let json = serde_json::from_slice(tokenizer_json).map_err(|error| unknown(error.to_string()))?;
        let mut words = token_bytes_from_tokenizer_json(&json).map_err(|error| unknown(error.to_string()))?;
        let end = words.len() as u32;
        words.push([&[TokTrie::SPECIAL_TOKEN_MARKER], &b"end"[..]].concat());
        let trie = TokTrie::from(&TokRxInfo::new(end + 1, end), &words);
        let environment: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let factory = ParserFactory::new_simple(&environment);
        let mut factory = factory.map_err(|error| unknown(error.to_string()))?;
        factory.quiet();
        Ok(Self { factory, end })
    }
}

/// The state of one answer in its grammar.
pub struct Constraint {
    matcher: Matcher,
    end: u32,
    stop_tokens: Vec<u32>,
}

impl fmt::Debug for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Constraint({:?})", self.matcher.stop_reason())
    }
}

impl Constraint {
    /// An answer that begins. It may end with `stop_tokens` where the grammar allows an end.
    ///
    /// # Errors
    /// The grammar cannot be used.
    pub fn new(vocabulary: &Vocabulary, source: &str, stop_tokens: &[u32]) -> Result<Self, GrammarError> {
        let grammar = TopLevelGrammar::from_lark(source.to_owned());
        let matcher = Matcher::new(vocabulary.factory.create_parser(grammar));
        match matcher.get_error() {
            Some(error) => Err(GrammarError::grammar(&error)),
            None => Ok(Self { matcher, end: vocabulary.end, stop_tokens: stop_tokens.to_vec() }),
        }
    }

    /// Follows tokens that were chosen, here or elsewhere.
    ///
    /// # Errors
    /// The grammar does not allow one.
    pub fn accept(&mut self, tokens: &[u32]) -> Result<(), GrammarError> {
        let accepted = self.matcher.consume_tokens(tokens);
        accepted.map_err(|error| GrammarError::grammar(&error.to_string()))
    }

    /// Whether nothing can follow.
    pub fn is_complete(&self) -> bool {
        self.matcher.is_stopped()
    }

    /// Forbids all tokens but those that the grammar allows next.
    ///
    /// # Errors
    /// The grammar is too complex.
    pub fn mask(&mut self, logits: &mut [f32]) -> Result<(), GrammarError> {
        let mask = self.matcher.compute_mask();
        let mask = mask.map_err(|error| GrammarError::grammar(&error.to_string()))?;
        let can_end = mask.is_allowed(self.end);
        let stops: Vec<(u32, f32)> = if can_end { self.logits_of_stops(logits) } else { Vec::new() };
        forbid(logits, &mask);
        for (token, logit) in stops {
            logits[token as usize] = logit;
        }
        Ok(())
    }

    fn logits_of_stops(&self, logits: &[f32]) -> Vec<(u32, f32)> {
        let stops = self.stop_tokens.iter();
        stops.filter_map(|token| Some((*token, *logits.get(*token as usize)?))).collect()
    }
}

fn forbid(logits: &mut [f32], mask: &SimpleVob) {
    let words = mask.as_slice().iter().chain(std::iter::repeat(&0));
    for (logits, word) in logits.chunks_mut(32).zip(words) {
        match *word {
            u32::MAX => {}
            0 => logits.fill(FORBIDDEN),
            word => {
                for (bit, logit) in logits.iter_mut().enumerate() {
                    if word >> bit & 1 == 0 {
                        *logit = FORBIDDEN;
                    }
                }
            }
        }
    }
}
