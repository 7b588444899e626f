//! One request of a job, and its line of JSONL.

use std::io::{self, Read, Write};

use pomona_common::{BatchEndpoint, limits};

use crate::fault::Fault;
use crate::json;
use crate::lines::{Line, Lines};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request<'a> {
    pub custom_id: String,
    pub endpoint: BatchEndpoint,
    pub model: String,
    /// A JSON object, as the client wrote it.
    pub body: &'a str,
}

impl<'a> Request<'a> {
    /// Parses OpenAI's `{custom_id, method, url, body}`. Other members are ignored.
    pub(crate) fn of_line(line: Line<'a>, expected: Option<BatchEndpoint>) -> Result<Self, Fault> {
        if line.is_too_long {
            return Err(Fault::request_too_large());
        }
        let names = ["custom_id", "method", "url", "body"];
        let [custom_id, method, url, body] = json::members(object(line.bytes)?, names);
        if custom_id.is_none() && body.is_none() {
            let message = r#"the line has neither `custom_id` nor `body`; write {"custom_id": "1", "method": "POST", "url": "/v1/chat/completions", "body": {…}}"#;
            return Err(Fault::new("missing_required_parameter", Some("custom_id"), message));
        }
        if !string(method, "method")?.eq_ignore_ascii_case("POST") {
            return Err(Fault::new("invalid_method", Some("method"), "`method` must be POST"));
        }
        let endpoint = endpoint(&string(url, "url")?, expected)?;
        Self::new(custom_id, endpoint, body, "body")
    }

    /// Parses Anthropic's `{custom_id, params}`.
    pub(crate) fn of_anthropic(bytes: &'a [u8]) -> Result<Self, Fault> {
        let [custom_id, params] = json::members(object(bytes)?, ["custom_id", "params"]);
        Self::new(custom_id, BatchEndpoint::Messages, params, "params")
    }

    fn new(
        custom_id: Option<&str>,
        endpoint: BatchEndpoint,
        body: Option<&'a str>,
        body_name: &str,
    ) -> Result<Self, Fault> {
        let custom_id = name(custom_id, "custom_id", limits::CUSTOM_ID_BYTES)?;
        let body = required(body, body_name)?;
        if !body.starts_with('{') {
            let message = format!("`{body_name}` must be a JSON object");
            return Err(Fault::new("invalid_type", Some(body_name), message));
        }
        if body.len() > limits::CHAT_BODY_BYTES {
            return Err(Fault::request_too_large());
        }
        let [model, stream] = json::members(body, ["model", "stream"]);
        let model = name(model, &format!("{body_name}.model"), limits::JOB_MODEL_BYTES)?;
        if stream == Some("true") {
            let param = format!("{body_name}.stream");
            let message = format!("a batch cannot stream; remove `{param}`");
            return Err(Fault::new("streaming_unsupported", Some(&param), message));
        }
        Ok(Self { custom_id, endpoint, model, body })
    }
}

/// Checks that the bytes are one JSON object.
fn object(bytes: &[u8]) -> Result<&str, Fault> {
    let invalid = |message: String| Fault::new("invalid_json_line", None, message);
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let byte = error.valid_up_to() + 1;
        invalid(format!("byte {byte} of the request is not UTF-8; save the file as UTF-8"))
    })?;
    if !text.starts_with('{') {
        return Err(invalid("the request is not a JSON object".to_owned()));
    }
    json::check_syntax(text).map_err(|error| {
        let cause = error.to_string().replace(" line 1 column ", " column ");
        let hint = if error.is_eof() {
            r"; it is cut off, or has a line break that is not written as \n"
        } else if text.ends_with(',') {
            "; remove the comma at its end"
        } else if text.starts_with("{'") {
            "; JSON has double quotes, so write it with json.dumps"
        } else {
            ""
        };
        invalid(format!("the request is not valid JSON: {cause}{hint}"))
    })?;
    Ok(text)
}

fn required<'a>(value: Option<&'a str>, param: &str) -> Result<&'a str, Fault> {
    value
        .ok_or_else(|| Fault::new("missing_required_parameter", Some(param), format!("`{param}` is missing")))
}

fn string(value: Option<&str>, param: &str) -> Result<String, Fault> {
    json::string(required(value, param)?)
        .ok_or_else(|| Fault::new("invalid_type", Some(param), format!("`{param}` must be a string")))
}

fn name(value: Option<&str>, param: &str, limit: usize) -> Result<String, Fault> {
    let name = string(value, param)?;
    if name.is_empty() || name.len() > limit {
        let message = format!("`{param}` has {} bytes; use 1 to {limit}", name.len());
        return Err(Fault::new("invalid_value", Some(param), message));
    }
    Ok(name)
}

fn endpoint(url: &str, expected: Option<BatchEndpoint>) -> Result<BatchEndpoint, Fault> {
    let (code, message) = match (BatchEndpoint::from_path(url), expected) {
        (Some(endpoint), _) if expected.is_none_or(|expected| expected == endpoint) => return Ok(endpoint),
        (_, Some(expected)) => {
            ("mismatched_endpoint", format!("`url` must be {}, the endpoint of the batch", expected.path()))
        }
        (_, None) => {
            let paths = BatchEndpoint::ALL.map(BatchEndpoint::path).join(", ");
            ("invalid_url", format!("`url` must be one of {paths}"))
        }
    };
    Err(Fault::new(code, Some("url"), message))
}

/// Writes one line of input. `body` is a JSON object, and may be indented.
pub fn write_request(
    output: &mut dyn Write,
    custom_id: &str,
    endpoint: BatchEndpoint,
    body: &str,
) -> io::Result<()> {
    let (custom_id, url) = (serde_json::to_string(custom_id)?, endpoint.path());
    write!(output, r#"{{"custom_id":{custom_id},"method":"POST","url":"{url}","body":"#)?;
    for piece in body.split(['\n', '\r']) {
        output.write_all(piece.as_bytes())?;
    }
    output.write_all(b"}\n")
}

/// Reads validated input, in which a fault is [`io::ErrorKind::InvalidData`].
pub struct RequestReader<'a> {
    lines: Lines<'a>,
}

impl<'a> RequestReader<'a> {
    pub fn new(input: &'a mut dyn Read) -> Self {
        Self { lines: Lines::new(input) }
    }

    pub fn next_request(&mut self) -> io::Result<Option<Request<'_>>> {
        Ok(self.next_with_line()?.map(|(request, _)| request))
    }

    pub(crate) fn next_with_line(&mut self) -> io::Result<Option<(Request<'_>, Line<'_>)>> {
        let Some(line) = self.lines.next_line()? else {
            return Ok(None);
        };
        match Request::of_line(line, None) {
            Ok(request) => Ok(Some((request, line))),
            Err(fault) => Err(io::Error::new(io::ErrorKind::InvalidData, fault.at(line.number))),
        }
    }
}
