//! Checks all requests of a job before any of them runs.

use std::collections::BTreeMap;
use std::io::{self, Read};

use pomona_common::{BatchDialect, BatchEndpoint, limits};
use sha2::{Digest, Sha256};

use crate::fault::Fault;
use crate::json;
use crate::lines::Lines;
use crate::request::Request;

/// The caller's check of a well-formed request. It has to bound the number of JSON values in the body.
pub type Check<'a> = &'a mut dyn FnMut(&Request<'_>) -> Result<(), Fault>;

/// Describes valid input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Requests, without blank lines.
    pub lines: u32,
    pub endpoint: BatchEndpoint,
    /// Names as written, each with its first line.
    pub models: BTreeMap<String, u32>,
}

/// Checks a JSONL file, up to [`limits::JOB_FAULTS`] faults. Without `endpoint`, the first request decides it.
pub fn validate(
    input: &mut dyn Read,
    endpoint: Option<BatchEndpoint>,
    check: Check<'_>,
) -> io::Result<Result<Summary, Vec<Fault>>> {
    let mut input = Read::take(input, limits::JOB_INPUT_BYTES + 1);
    let mut lines = Lines::new(&mut input);
    let mut validator = Validator::new(BatchDialect::OpenAi, endpoint, check);
    let mut has_objects = false;
    while let Some(line) = lines.next_line()? {
        if !has_objects && let Some(message) = other_format(line.bytes) {
            let fault = Fault::new("invalid_file_format", None, message);
            return Ok(Err(validator.abort(fault.at(line.number))));
        }
        has_objects |= line.bytes.starts_with(b"{");
        // The limit has cut this line, so its syntax says nothing.
        if line.offset + line.bytes.len() as u64 > limits::JOB_INPUT_BYTES {
            break;
        }
        validator.add(line.number, Request::of_line(line, validator.endpoint));
        if validator.is_full() {
            break;
        }
    }
    if lines.position() > limits::JOB_INPUT_BYTES {
        return Ok(Err(validator.abort(Fault::input_too_large(limits::JOB_INPUT_BYTES))));
    }
    Ok(validator.finish())
}

/// Recognises a file that is not JSONL by an early line, so that it gets one fault and not one for each line.
fn other_format(line: &[u8]) -> Option<&'static str> {
    let is_table = || !line.starts_with(b"{") && line.iter().any(|byte| b",;\t".contains(byte));
    Some(match line {
        [b'P', b'K', 3, 4, ..] => {
            "the file is a zip archive or a spreadsheet; upload JSONL, or save it as CSV for `pomona batch run`"
        }
        [0x1f, 0x8b, ..] => "the file is compressed with gzip; unpack it first",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, ..] | [_, 0, ..] => "the file is UTF-16; save it as UTF-8",
        [b'[', ..] => "the file is a JSON array; write one request on each line, as `jq -c '.[]'` does",
        [b'{'] => "the file is indented JSON; write one request on each line, as `jq -c .` does",
        _ if is_table() => {
            "the file looks like CSV; upload JSONL, or use `pomona batch run FILE --prompt TEMPLATE`"
        }
        _ => return None,
    })
}

/// The vectors that a request asks for. A list of token ids is one input.
fn embedding_inputs(request: &Request<'_>) -> u64 {
    if request.endpoint != BatchEndpoint::Embeddings {
        return 0;
    }
    let [input] = json::members(request.body, ["input"]);
    let input = input.unwrap_or_default();
    match input.strip_prefix('[').map(str::trim_ascii_start) {
        Some(elements) if elements.starts_with(['"', '[']) => json::count_elements(input),
        _ => 1,
    }
}

/// The checks that span requests.
pub(crate) struct Validator<'a> {
    dialect: BatchDialect,
    endpoint: Option<BatchEndpoint>,
    check: Check<'a>,
    requests: u32,
    embedding_inputs: u64,
    /// The first line of each `custom_id`, by digest to bound the memory.
    custom_ids: BTreeMap<[u8; 32], u32>,
    models: BTreeMap<String, u32>,
    faults: Vec<Fault>,
}

impl<'a> Validator<'a> {
    pub(crate) fn new(dialect: BatchDialect, endpoint: Option<BatchEndpoint>, check: Check<'a>) -> Self {
        Self {
            dialect,
            endpoint,
            check,
            requests: 0,
            embedding_inputs: 0,
            custom_ids: BTreeMap::new(),
            models: BTreeMap::new(),
            faults: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, line: u32, request: Result<Request<'_>, Fault>) {
        self.requests += 1;
        let verdict = if self.requests > limits::JOB_LINES {
            let message = format!("a batch has at most {} requests; split it", limits::JOB_LINES);
            Err(Fault::new("too_many_requests", None, message))
        } else {
            request.and_then(|request| self.check_request(line, &request))
        };
        self.faults.extend(verdict.err().map(|fault| fault.at(line)));
    }

    fn check_request(&mut self, line: u32, request: &Request<'_>) -> Result<(), Fault> {
        self.endpoint = Some(request.endpoint);
        let digest: [u8; 32] = Sha256::digest(request.custom_id.as_bytes()).into();
        let first = *self.custom_ids.entry(digest).or_insert(line);
        if first != line {
            let both = match self.dialect {
                BatchDialect::OpenAi => format!("lines {first} and {line}"),
                BatchDialect::Anthropic => format!("requests.{} and requests.{}", first - 1, line - 1),
            };
            let message = format!("{both} have the same `custom_id`; give each request its own");
            return Err(Fault::new("duplicate_custom_id", Some("custom_id"), message));
        }
        (self.check)(request)?;
        self.embedding_inputs += embedding_inputs(request);
        if self.embedding_inputs > limits::JOB_EMBEDDING_INPUTS {
            let message = format!(
                "a batch has at most {} embedding inputs in all its requests; split it",
                limits::JOB_EMBEDDING_INPUTS
            );
            return Err(Fault::new("too_many_inputs", Some("input"), message));
        }
        if !self.models.contains_key(&request.model) {
            if self.models.len() == limits::JOB_MODELS {
                let message = format!("a batch names at most {} models; split it", limits::JOB_MODELS);
                return Err(Fault::new("too_many_models", Some("model"), message));
            }
            self.models.insert(request.model.clone(), line);
        }
        Ok(())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.faults.len() >= limits::JOB_FAULTS
            || self.requests > limits::JOB_LINES
            || self.embedding_inputs > limits::JOB_EMBEDDING_INPUTS
    }

    /// Ends with a fault that prevents further reading.
    pub(crate) fn abort(mut self, fault: Fault) -> Vec<Fault> {
        self.faults.truncate(limits::JOB_FAULTS - 1);
        self.faults.push(fault);
        self.faults
    }

    pub(crate) fn finish(self) -> Result<Summary, Vec<Fault>> {
        if !self.faults.is_empty() {
            return Err(self.faults);
        }
        match self.endpoint {
            Some(endpoint) if self.requests > 0 => {
                Ok(Summary { lines: self.requests, endpoint, models: self.models })
            }
            _ => Err(vec![Fault::new("empty_file", None, "the batch has no requests")]),
        }
    }
}

#[cfg(test)]
mod tests;
