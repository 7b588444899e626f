//! Converts the body of Anthropic's `POST /v1/messages/batches` to JSONL.

use std::io::{self, BufRead, BufReader, Read, Take, Write};

use pomona_common::{BatchDialect, limits};

use crate::fault::Fault;
use crate::json::{self, Nesting};
use crate::lines::{BYTE_ORDER_MARK, READ_BYTES};
use crate::request::{Request, write_request};
use crate::validate::{Check, Summary, Validator};

/// Converts and validates `{"requests": [{custom_id, params}]}`. The line of a fault is the number of its request,
/// from 1. After a fault the output is incomplete.
pub fn convert_anthropic(
    input: &mut dyn Read,
    output: &mut dyn Write,
    check: Check<'_>,
) -> io::Result<Result<Summary, Vec<Fault>>> {
    let mut validator = Validator::new(BatchDialect::Anthropic, None, check);
    let mut body = Body {
        input: BufReader::with_capacity(READ_BYTES, Read::take(input, limits::JOB_MESSAGES_BYTES + 1)),
        text: Vec::new(),
    };
    match convert_body(&mut body, output, &mut validator) {
        Ok(()) | Err(Stop::Full) => Ok(validator.finish()),
        Err(Stop::Fault(fault)) => Ok(Err(validator.abort(fault))),
        Err(Stop::Io(error)) => Err(error),
    }
}

/// Reasons to stop before the end of the body.
enum Stop {
    Io(io::Error),
    Fault(Fault),
    /// The validator takes no more faults.
    Full,
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl Stop {
    fn malformed(cause: &str) -> Self {
        let message = format!(r#"{cause}; send {{"requests": [{{"custom_id": "1", "params": {{…}}}}]}}"#);
        Self::Fault(Fault::new("invalid_json", None, message))
    }

    fn at(self, line: u32) -> Self {
        match self {
            Self::Fault(fault) => Self::Fault(fault.at(line)),
            other => other,
        }
    }
}

fn require(condition: bool, cause: &str) -> Result<(), Stop> {
    if condition { Ok(()) } else { Err(Stop::malformed(cause)) }
}

fn convert_body(
    body: &mut Body<'_>,
    output: &mut dyn Write,
    validator: &mut Validator<'_>,
) -> Result<(), Stop> {
    const INVALID: &str = "the body is not valid JSON";
    for byte in BYTE_ORDER_MARK {
        body.skip(*byte)?;
    }
    require(!matches!(body.peek()?, Some(0 | 0xfe | 0xff)), "the body is UTF-16, not UTF-8")?;
    require(body.skip(b'{')?, "the body is not a JSON object")?;
    let mut has_requests = false;
    let mut is_closed = body.skip(b'}')?;
    while !is_closed {
        require(body.read_value()? == b':', INVALID)?;
        let key = body.value().and_then(json::string);
        if key.ok_or_else(|| Stop::malformed(INVALID))? == "requests" {
            require(!has_requests, "the body has `requests` twice")?;
            require(body.skip(b'[')?, "`requests` is not an array")?;
            has_requests = true;
            convert_requests(body, output, validator)?;
            is_closed = body.skip(b'}')?;
            require(is_closed || body.skip(b',')?, INVALID)?;
        } else {
            let delimiter = body.read_value()?;
            let is_valid = body.value().is_some_and(|value| json::check_syntax(value).is_ok());
            is_closed = delimiter == b'}';
            require(is_valid && (is_closed || delimiter == b','), INVALID)?;
        }
    }
    require(has_requests, "`requests` is missing")?;
    require(body.peek()?.is_none(), "the body goes on after its JSON object")
}

/// Converts the elements of the array, and consumes its `]`.
fn convert_requests(
    body: &mut Body<'_>,
    output: &mut dyn Write,
    validator: &mut Validator<'_>,
) -> Result<(), Stop> {
    let mut is_closed = body.skip(b']')?;
    let mut number = 0;
    while !is_closed {
        number += 1;
        let delimiter = body.read_value().map_err(|stop| stop.at(number))?;
        is_closed = delimiter == b']';
        if !is_closed && delimiter != b',' {
            return Err(Stop::malformed("the request is not valid JSON").at(number));
        }
        let request = Request::of_anthropic(body.text.trim_ascii());
        if let Ok(request) = &request {
            write_request(output, &request.custom_id, request.endpoint, request.body)?;
        }
        validator.add(number, request);
        if validator.is_full() {
            return Err(Stop::Full);
        }
    }
    Ok(())
}

struct Body<'a> {
    input: BufReader<Take<&'a mut dyn Read>>,
    /// The key or value that was read last.
    text: Vec<u8>,
}

impl Body<'_> {
    /// Fills the buffer, which stays empty at the end of the body.
    fn fill(&mut self) -> Result<(), Stop> {
        self.input.fill_buf()?;
        match self.input.get_ref().limit() {
            0 => Err(Stop::Fault(Fault::input_too_large(limits::JOB_MESSAGES_BYTES))),
            _ => Ok(()),
        }
    }

    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> Result<Option<u8>, Stop> {
        loop {
            self.fill()?;
            let piece = self.input.buffer();
            let rest = piece.trim_ascii_start();
            let (spaces, next) = (piece.len() - rest.len(), rest.first().copied());
            self.input.consume(spaces);
            if next.is_some() || spaces == 0 {
                return Ok(next);
            }
        }
    }

    /// Consumes this byte if it is the next one.
    fn skip(&mut self, byte: u8) -> Result<bool, Stop> {
        let is_next = self.peek()? == Some(byte);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    /// Reads a key or value into `text`, and consumes and returns the delimiter after it.
    fn read_value(&mut self) -> Result<u8, Stop> {
        self.text.clear();
        let mut nesting = Nesting::default();
        loop {
            self.fill()?;
            let piece = self.input.buffer();
            require(!piece.is_empty(), "the body is cut off, or lacks a closing quote or bracket")?;
            let length = nesting.find_delimiter(piece).unwrap_or(piece.len());
            if self.text.len() + length > limits::JOB_LINE_BYTES {
                return Err(Stop::Fault(Fault::request_too_large()));
            }
            self.text.extend_from_slice(&piece[..length]);
            let delimiter = piece.get(length).copied();
            self.input.consume(length + usize::from(delimiter.is_some()));
            if let Some(delimiter) = delimiter {
                return Ok(delimiter);
            }
        }
    }

    fn value(&self) -> Option<&str> {
        std::str::from_utf8(&self.text).ok()
    }
}

#[cfg(test)]
mod tests;
