//! Keeps answers to schemas that a grammar only approximates: the finished answer is validated.

use pomona_common::Failure;
use pomona_common::failure::InvalidCode;
use pomona_grammar::validate;

use crate::pipeline::answers::reader::{Delta, Piece};
use crate::request::output::{Output, approximated};

/// Collects the text of one answer.
#[derive(Debug)]
pub(crate) struct AnswerCheck(String);

impl AnswerCheck {
    /// `None` if the grammar is enough.
    pub(crate) fn new(output: Option<&Output>) -> Option<Self> {
        output.and_then(approximated).map(|_| Self(String::new()))
    }

    pub(crate) fn push(&mut self, deltas: &[Delta]) {
        for delta in deltas {
            if let Delta::Piece(Piece::Text(text)) = delta {
                self.0.push_str(text);
            }
        }
    }

    /// Validates an answer that the model has ended.
    pub(crate) fn finish(self, output: &Output) -> Result<(), Failure> {
        let checked = approximated(output).map_or(Ok(()), |schema| validate(schema, &self.0));
        checked.map_err(|error| {
            let field = &output.field;
            let text = format!("the model's answer does not match `{field}`: {error}; ask again, or explain the rule in the prompt");
            Failure::invalid(field, InvalidCode::InvalidValue, text)
        })
    }
}
