//! Requests between nodes and coordinators of 0.3.0 or older.

use std::collections::BTreeMap;
use std::sync::Arc;

use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Failure, Pools, Request, Seek, Task, TextRequest, limits};
use serde::de::IgnoredAny;

use super::release::Release;
use super::shapes::{Extension, Generation, SeekShape, Text};
use crate::error::{WireError, too_old_for};
use crate::positional::{decode_fields, encode};

const GENERATE: u8 = 0;
const GENERATE_IN: u8 = 2;
const SPILL: u8 = 3;
const GENERATE_TEXT: u8 = 4;
const GENERATE_BETTER: u8 = 5;
const GENERATE_WITH: u8 = 6;
const SPILL_WITH: u8 = 7;

pub(crate) fn encode_run(request: &Request, release: Release, frame: &mut Vec<u8>) -> Result<(), WireError> {
    check_needs(request, release).map_err(WireError::refused)?;
    let payload_start = frame.len();
    let generation = Generation::of(request)?;
    let extensions = extensions(request, release);
    if extensions.iter().all(has_own_tag) {
        encode_without_extensions(generation, request, frame)?;
    } else {
        encode(&(GENERATE_WITH, generation, extensions), frame)?;
    }
    if !fits(frame.len() - payload_start, release) {
        return Err(WireError::refused(Failure::NodeLost));
    }
    Ok(())
}

pub(crate) fn encode_spill(
    text: &TextRequest,
    release: Release,
    frame: &mut Vec<u8>,
) -> Result<(), WireError> {
    let payload_start = frame.len();
    let knows_body = release >= Release::V0_2;
    match &text.body {
        Some(body) if knows_body => encode(&(SPILL_WITH, Text(text.clone()), body), frame)?,
        _ => encode(&(SPILL, Text(text.clone())), frame)?,
    }
    if (needs_body(text) && !knows_body) || !fits(frame.len() - payload_start, release) {
        return Err(WireError::refused(Failure::NoCloud {
            detail: "the coordinator is too old for this request: update it".to_owned(),
            asked: false,
        }));
    }
    Ok(())
}

pub(crate) fn decode_stream_request(tag: u8, fields: &[u8]) -> Result<StreamRequest, WireError> {
    match tag {
        SPILL => {
            let Text(text) = decode_fields(fields)?;
            Ok(StreamRequest::Spill(Box::new(text)))
        }
        SPILL_WITH => {
            let (Text(mut text), body): (Text, Arc<str>) = decode_fields(fields)?;
            text.body = Some(body);
            Ok(StreamRequest::Spill(Box::new(text)))
        }
        _ => {
            let (generation, extensions) = decode_generation(tag, fields)?;
            Ok(StreamRequest::Run(Box::new(generation.into_request(extensions)?)))
        }
    }
}

fn decode_generation(tag: u8, fields: &[u8]) -> Result<(Generation, Vec<Extension>), WireError> {
    match tag {
        GENERATE => Ok((decode_fields(fields)?, Vec::new())),
        GENERATE_IN => {
            let (generation, pools) = decode_fields(fields)?;
            Ok((generation, vec![Extension::Pools(pools)]))
        }
        GENERATE_TEXT => {
            let (generation, pools, text) = decode_fields(fields)?;
            Ok((generation, vec![Extension::Pools(pools), Extension::Text(text)]))
        }
        GENERATE_BETTER => {
            let (generation, pools, text): (Generation, Pools, Option<Box<Text>>) = decode_fields(fields)?;
            let mut extensions = vec![Extension::Pools(pools), Extension::Better];
            extensions.extend(text.map(Extension::Text));
            Ok((generation, extensions))
        }
        GENERATE_WITH => decode_fields(fields),
        _ => Err(WireError::Tag(tag)),
    }
}

/// Refuses a request that a release would reject, or answer without one of its needs.
fn check_needs(request: &Request, release: Release) -> Result<(), Failure> {
    let text = request.task.text();
    if release < Release::V0_3 {
        if request.task.encoding().is_some() {
            return Err(too_old_for(&request.model, "embeddings and reranking"));
        }
        // Its node would not translate the field for an adopted server, which might ignore it.
        if text.is_some_and(has_suffix) {
            return Err(too_old_for(&request.model, "`suffix`"));
        }
    }
    let needs_extensions = request.grammar.is_some() || request.task == Task::Score;
    if release < Release::V0_2 && (needs_extensions || text.is_some_and(needs_body)) {
        // As if the peer were gone, so that the next one is asked.
        return Err(Failure::NodeLost);
    }
    Ok(())
}

fn needs_body(text: &TextRequest) -> bool {
    text.needs_body && text.body.is_some()
}

fn has_suffix(text: &TextRequest) -> bool {
    let Some(body) = text.body.as_deref().filter(|body| body.contains("\"suffix\":")) else {
        return false;
    };
    let fields = serde_json::from_str::<BTreeMap<String, IgnoredAny>>(body);
    fields.is_ok_and(|fields| fields.contains_key("suffix"))
}

/// Whether a release reads a request of this size.
fn fits(payload_bytes: usize, release: Release) -> bool {
    release >= Release::V0_3 || payload_bytes <= limits::STREAM_FRAME_BYTES
}

/// The parts beside the generation that a release knows, in the order in which it sends them.
fn extensions(request: &Request, release: Release) -> Vec<Extension> {
    let mut extensions = Vec::new();
    extensions.extend(request.grammar.clone().map(Extension::Grammar));
    if !request.pools.is_any() {
        extensions.push(Extension::Pools(request.pools.clone()));
    }
    if let Some(text) = request.task.text() {
        extensions.push(Extension::Text(Box::new(Text(text.clone()))));
        if let Some(body) = text.body.clone().filter(|_| release >= Release::V0_2) {
            extensions.push(Extension::Body(body, text.needs_body));
        }
    }
    if request.seek.is_optional() {
        extensions.push(Extension::Better);
    }
    if release >= Release::V0_3 {
        extensions.extend(refined_seek(request).map(Extension::Seek));
    }
    if request.task == Task::Score {
        extensions.push(Extension::ScoresPrompt);
    }
    if release >= Release::V0_3 {
        if !request.hints.boundaries.is_empty() {
            extensions.push(Extension::Boundaries(request.hints.boundaries.clone()));
        }
        if let Task::Encode(encoding) = &request.task {
            extensions.push(Extension::Encoding(encoding.clone()));
        }
        extensions.extend(request.hints.kv_source.map(Extension::KvSource));
    }
    extensions
}

/// What `Extension::Better` does not say.
fn refined_seek(request: &Request) -> Option<SeekShape> {
    match (&request.task, request.seek) {
        (_, Seek::Any) => None,
        (Task::WarmUp { max_tokens }, seek) => {
            Some(SeekShape::WarmUp { max_tokens: *max_tokens, node: seek.node() })
        }
        (_, Seek::Better) => None,
        (_, Seek::At(node)) => Some(SeekShape::At(node)),
    }
}

/// Whether 0.1.0, which has no extensions, has a request for it.
fn has_own_tag(extension: &Extension) -> bool {
    matches!(extension, Extension::Pools(_) | Extension::Text(_) | Extension::Better)
}

fn encode_without_extensions(
    generation: Generation,
    request: &Request,
    frame: &mut Vec<u8>,
) -> Result<(), WireError> {
    let pools = &request.pools;
    let text = request.task.text().cloned().map(Text);
    if request.seek.is_optional() {
        encode(&(GENERATE_BETTER, generation, pools, text), frame)
    } else if let Some(text) = text {
        encode(&(GENERATE_TEXT, generation, pools, text), frame)
    } else if pools.is_any() {
        encode(&(GENERATE, generation), frame)
    } else {
        encode(&(GENERATE_IN, generation, pools), frame)
    }
}
