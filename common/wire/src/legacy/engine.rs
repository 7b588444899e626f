//! Starts of sequences between a node and an engine, one of which is of 0.3.0 or older.

use std::sync::Arc;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{Request, Task};

use super::shapes::{Extension, Generation, Text};
use crate::error::WireError;
use crate::positional::{decode_fields, encode};

const START: u8 = 2;
const START_TEXT: u8 = 6;
const START_WITHIN: u8 = 10;
const START_SCORING: u8 = 11;
const START_TEXT_WITH: u8 = 12;
const START_WITH_BOUNDARIES: u8 = 13;
const START_ENCODING: u8 = 15;

pub(crate) fn encode_start(sequence: u64, request: &Request, frame: &mut Vec<u8>) -> Result<(), WireError> {
    let head = (sequence, Generation::of(request)?);
    let boundaries = &request.hints.boundaries;
    match (&request.task, &request.grammar) {
        (Task::Encode(encoding), _) => encode(&(START_ENCODING, head, encoding), frame),
        (Task::Forward(text), _) => {
            let shape = Text(text.as_ref().clone());
            match &text.body {
                Some(body) => encode(&(START_TEXT_WITH, head, shape, body), frame),
                None => encode(&(START_TEXT, head, shape), frame),
            }
        }
        (Task::Score, _) => encode(&(START_SCORING, head), frame),
        (_, grammar) if !boundaries.is_empty() => {
            encode(&(START_WITH_BOUNDARIES, head, boundaries, grammar), frame)
        }
        (_, Some(grammar)) => encode(&(START_WITHIN, head, grammar), frame),
        (_, None) => encode(&(START, head), frame),
    }
}

pub(crate) fn decode_start(tag: u8, fields: &[u8]) -> Result<EngineCommand, WireError> {
    let ((sequence, generation), extensions) = decode_parts(tag, fields)?;
    let mut request = generation.into_request(extensions)?;
    // A node of 0.3.0 or older does not know the event with which the guard ends an answer.
    request.hints.loop_guard = false;
    Ok(EngineCommand::Start { sequence, request: Box::new(request) })
}

/// The fields with which every start begins: the sequence and its generation.
type Head = (u64, Generation);

fn decode_parts(tag: u8, fields: &[u8]) -> Result<(Head, Vec<Extension>), WireError> {
    match tag {
        START => Ok((decode_fields(fields)?, Vec::new())),
        START_SCORING => Ok((decode_fields(fields)?, vec![Extension::ScoresPrompt])),
        START_TEXT => {
            let (head, text) = decode_fields(fields)?;
            Ok((head, vec![Extension::Text(text)]))
        }
        START_TEXT_WITH => {
            let (head, text, body) = decode_fields(fields)?;
            Ok((head, vec![Extension::Text(text), Extension::Body(body, false)]))
        }
        START_WITHIN => {
            let (head, grammar) = decode_fields(fields)?;
            Ok((head, vec![Extension::Grammar(grammar)]))
        }
        START_WITH_BOUNDARIES => {
            let (head, boundaries, grammar): (Head, Vec<u32>, Option<Arc<str>>) = decode_fields(fields)?;
            let mut extensions = vec![Extension::Boundaries(boundaries)];
            extensions.extend(grammar.map(Extension::Grammar));
            Ok((head, extensions))
        }
        START_ENCODING => {
            let (head, encoding) = decode_fields(fields)?;
            Ok((head, vec![Extension::Encoding(encoding)]))
        }
        _ => Err(WireError::Tag(tag)),
    }
}
