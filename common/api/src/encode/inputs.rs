//! Tokenises the inputs of a request, and names the one at fault.

use pomona_common::protocol::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_text::{InputError, InputTokens, ModelText};
use serde_json::Value;

use super::request::EncodeRequest;
use crate::fields::{out_of_range, wrong_type};

const REMEDY: &str = "split it, or set `truncate` to true";

pub(super) fn tokenize(
    text: &ModelText,
    request: &EncodeRequest,
    truncate: bool,
) -> Result<Vec<InputTokens>, Failure> {
    let query = request.query().map(|query| bounded("query", query, truncate));
    let query = query.transpose()?;
    let instruction = super::instruction::checked(&request.completion, text.encoder())?;
    let field = if query.is_some() { "documents" } else { "input" };
    let tokenize_one = |(index, input): (usize, &Value)| {
        let name = format!("{field}[{index}]");
        let encoded = match input {
            Value::String(input) if input.is_empty() => Err(InputError::Empty),
            Value::String(input) => {
                let input = bounded(&name, input, truncate)?;
                match query {
                    Some(query) => text.encode_instructed_pair(instruction, query, input, truncate),
                    None => text.encode_input(input, truncate),
                }
            }
            Value::Array(ids) => fitted(text, token_ids(&name, ids, text.vocab())?, truncate),
            _ => return Err(wrong_type(&name, "a string or a list of token ids")),
        };
        encoded.map_err(|error| failure(&name, query.is_some(), &error))
    };
    request.inputs().iter().enumerate().map(tokenize_one).collect()
}

fn failure(name: &str, is_pair: bool, error: &InputError) -> Failure {
    match error {
        InputError::TooLong { tokens, max } => {
            let with_query = if is_pair { " with the query" } else { "" };
            let message = format!(
                "`{name}` has {tokens} tokens{with_query}, and this model's maximum context length is {max} tokens: \
                 {REMEDY}"
            );
            Failure::invalid(name, InvalidCode::ContextLengthExceeded, message)
        }
        InputError::Empty => {
            let message = format!("`{name}` is empty: leave it out");
            Failure::invalid(name, InvalidCode::InvalidValue, message)
        }
        other => Failure::invalid(name, InvalidCode::InvalidValue, format!("`{name}`: {other}")),
    }
}

fn bounded<'a>(name: &str, input: &'a str, truncate: bool) -> Result<&'a str, Failure> {
    let (bytes, most) = (input.len(), limits::ENCODER_INPUT_BYTES);
    if bytes > most && !truncate {
        let message = format!("`{name}` has {bytes} bytes, and the limit is {most}: {REMEDY}");
        return Err(Failure::invalid(
            name,
            InvalidCode::ContextLengthExceeded,
            message,
        ));
    }
    Ok(&input[..input.floor_char_boundary(most)])
}

fn token_ids(name: &str, ids: &[Value], vocab: u32) -> Result<Vec<u32>, Failure> {
    let token_id = |id: &Value| match id.as_u64() {
        Some(id) if id < u64::from(vocab) => Ok(id as u32),
        // LangChain sends the ids of OpenAI's tokenizer by default.
        Some(id) => {
            let expected = format!(
                "token ids of this model, below {vocab}, not {id}: send text instead (LangChain: \
                 `check_embedding_ctx_length=False`)"
            );
            Err(out_of_range(name, &expected))
        }
        None => Err(wrong_type(name, "a string or a list of token ids")),
    };
    ids.iter().map(token_id).collect()
}

/// Token ids are taken as they are, without special tokens.
fn fitted(text: &ModelText, mut ids: Vec<u32>, truncate: bool) -> Result<InputTokens, InputError> {
    let max = text.encoder().ok_or(InputError::NoEncoder)?.max_tokens;
    let tokens = ids.len();
    if tokens == 0 {
        return Err(InputError::Empty);
    }
    if tokens > max as usize && !truncate {
        return Err(InputError::TooLong { tokens, max });
    }
    ids.truncate(max as usize);
    Ok(InputTokens {
        first_segment: ids.len() as u32,
        ids,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_input_is_refused_or_cut_between_characters_before_tokenising() {
        let input = "€".repeat(limits::ENCODER_INPUT_BYTES);
        let refusal = bounded("input[3]", &input, false).unwrap_err().to_string();
        assert!(refusal.contains("`input[3]` has 3145728 bytes"), "{refusal}");
        assert_eq!(bounded("input[3]", &input, true).map(str::len), Ok(1_048_575));
    }
}
