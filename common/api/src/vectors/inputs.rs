//! Tokenises the inputs of a request, and names the one at fault.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use pomona_text::{InputError, InputTokens, ModelText};
use serde_json::Value;

use super::options::Options;
use super::request::EncodeRequest;
use crate::request::fields::{out_of_range, wrong_type};

const REMEDY: &str = "split it, or set `truncate` to true";
/// LangChain sends the ids of OpenAI's tokenizer by default.
const TEXT_REMEDY: &str = "send text instead (LangChain: `check_embedding_ctx_length=False`)";

type Fitted = Result<InputTokens, InputError>;

pub(super) fn tokenize(
    text: &ModelText,
    request: &EncodeRequest,
    options: Options,
    truncate: bool,
) -> Result<Vec<InputTokens>, Failure> {
    check_token_ids(text, request.inputs())?;
    let query = request.query().map(|query| bounded("query", query, truncate));
    let query = query.transpose()?;
    let instruction = super::instruction::checked(&request.completion, text.encoder())?;
    let prompt = selected_prompt(text, request)?;
    let prefix = instruction.or(prompt.as_deref());
    let field = if query.is_some() { "documents" } else { "input" };
    let mut inputs = Vec::new();
    for (index, input) in request.inputs().iter().enumerate() {
        let name = format!("{field}[{index}]");
        let fitted = match input {
            Value::String(input) if input.is_empty() && !options.allows_empty_texts => Err(InputError::Empty),
            Value::String(input) => {
                let kept = bounded(&name, input, truncate)?;
                let fitted = fitted_text(text, prefix, (query, kept), options, truncate);
                fitted.map(|tokens| mark_cut(tokens, kept, input))
            }
            Value::Array(ids) => fitted_ids(text, token_ids(&name, ids, text.vocab())?, options, truncate),
            _ => return Err(wrong_type(&name, "a string or a list of token ids")),
        };
        inputs.push(fitted.map_err(|error| failure(&name, query.is_some(), options, &error))?);
    }
    Ok(inputs)
}

fn selected_prompt(text: &ModelText, request: &EncodeRequest) -> Result<Option<String>, Failure> {
    let Some(choice) = &request.prompt else {
        return Ok(None);
    };
    let prompt = choice.among(&text.prompts())?;
    if request.inputs().iter().any(Value::is_array) {
        Err(out_of_range(choice.field(), "left out with token ids, which get no prefix"))
    } else {
        Ok(prompt)
    }
}

/// `prefix` replaces the model's default: a reranker's instruction, or an embedding model's prompt.
fn fitted_text(
    text: &ModelText,
    prefix: Option<&str>,
    (query, input): (Option<&str>, &str),
    options: Options,
    truncate: bool,
) -> Fitted {
    let kept = match options.document_tokens {
        Some(tokens) => text.first_tokens(input, tokens)?,
        None => input,
    };
    let tokens = match (query, prefix, options.context) {
        (Some(query), ..) => text.encode_instructed_pair(prefix, query, kept, truncate),
        (None, Some(prompt), context) => text.encode_prompted_input(prompt, kept, context, truncate),
        (None, None, Some(context)) => text.encode_input_within(kept, context, truncate),
        (None, None, None) => text.encode_input(kept, truncate),
    };
    Ok(mark_cut(tokens?, kept, input))
}

/// Records a cut that was made before tokenising.
fn mark_cut(mut tokens: InputTokens, kept: &str, whole: &str) -> InputTokens {
    tokens.is_cut |= kept.len() < whole.len();
    tokens
}

fn failure(name: &str, is_pair: bool, options: Options, error: &InputError) -> Failure {
    match error {
        InputError::TooLong { tokens, max } => {
            let with_query = if is_pair { " with the query" } else { "" };
            let limit = if options.context == Some(*max) {
                "the context length of `options.num_ctx`"
            } else {
                "this model's maximum context length"
            };
            let message =
                format!("`{name}` has {tokens} tokens{with_query}, and {limit} is {max} tokens: {REMEDY}");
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
        return Err(Failure::invalid(name, InvalidCode::ContextLengthExceeded, message));
    }
    Ok(&input[..input.floor_char_boundary(most)])
}

/// Refuses the ids of another tokenizer. It comes first, because no advice about their length would help.
fn check_token_ids(text: &ModelText, inputs: &[Value]) -> Result<(), Failure> {
    let mut lists = Vec::new();
    for (index, input) in inputs.iter().enumerate() {
        if let Value::Array(ids) = input {
            lists.push(token_ids(&format!("input[{index}]"), ids, text.vocab())?);
        }
    }
    if lists.is_empty() || !text.are_openai_ids(&lists) {
        return Ok(());
    }
    let expected = format!(
        "token ids of this model, with its special tokens, but these read as text in OpenAI's tokenizer: {TEXT_REMEDY}"
    );
    Err(out_of_range("input", &expected))
}

fn token_ids(name: &str, ids: &[Value], vocab: u32) -> Result<Vec<u32>, Failure> {
    if ids.is_empty() {
        return Err(failure(name, false, Options::default(), &InputError::Empty));
    }
    let token_id = |id: &Value| match id.as_u64() {
        Some(id) if id < u64::from(vocab) => Ok(id as u32),
        Some(id) => {
            let expected = format!("token ids of this model, below {vocab}, not {id}: {TEXT_REMEDY}");
            Err(out_of_range(name, &expected))
        }
        None => Err(wrong_type(name, "a string or a list of token ids")),
    };
    ids.iter().map(token_id).collect()
}

/// Token ids get no special tokens. A cut keeps their closing one, which some models pool.
fn fitted_ids(text: &ModelText, mut ids: Vec<u32>, options: Options, truncate: bool) -> Fitted {
    let own_max = text.encoder().ok_or(InputError::NoEncoder)?.max_tokens;
    let max = own_max.min(options.context.unwrap_or(own_max));
    let tokens = ids.len();
    let is_cut = tokens > max as usize;
    if is_cut && !truncate {
        return Err(InputError::TooLong { tokens, max });
    }
    if is_cut {
        let closing = text.special_tokens().closing;
        let kept_end = if ids.ends_with(&closing) { closing.len().min(max as usize) } else { 0 };
        ids.drain(max as usize - kept_end..tokens - kept_end);
    }
    let first_segment = ids.len() as u32;
    Ok(InputTokens { ids, first_segment, is_cut })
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
