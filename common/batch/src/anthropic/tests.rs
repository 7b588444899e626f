use std::io::repeat;

use pomona_common::BatchEndpoint;
use serde_json::{Value, json};

use super::*;
use crate::validate::validate;

fn request(id: &str) -> Value {
    let messages = json!([{ "role": "user", "content": "a \"}], \\\n ü" }]);
    json!({ "params": { "model": "m", "max_tokens": 5, "messages": messages }, "custom_id": id })
}

fn convert(mut input: impl Read) -> Result<(Summary, String), Vec<Fault>> {
    let mut output = Vec::new();
    let summary = convert_anthropic(&mut input, &mut output, &mut |_| Ok(())).unwrap()?;
    Ok((summary, String::from_utf8(output).unwrap()))
}

#[test]
fn an_indented_body_becomes_valid_lines_wherever_a_read_ends() {
    let body = json!({ "before": { "requests": [1] }, "requests": [request("a"), request("b")], "after": 1 });
    let body = format!("\u{feff}{body:#}\n").replace('\n', "\r\n").into_bytes();
    let params = &request("a")["params"];
    let expected = ["a", "b"]
        .map(|id| json!({ "custom_id": id, "method": "POST", "url": "/v1/messages", "body": params }));
    for cut in 0..body.len() {
        let (summary, output) = convert(body[..cut].chain(&body[cut..])).unwrap();
        let lines: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines, expected, "{cut}");
        let again = validate(&mut output.as_bytes(), Some(BatchEndpoint::Messages), &mut |_| Ok(()));
        assert_eq!(again.unwrap(), Ok(summary));
    }
}

#[test]
fn a_cut_body_is_never_accepted() {
    let body = json!({ "requests": [request("a"), request("b")] }).to_string().into_bytes();
    assert_eq!(convert(body.as_slice()).unwrap().0.lines, 2);
    for length in 0..body.len() {
        assert!(convert(&body[..length]).is_err(), "{length}");
    }
}

#[test]
fn faults_of_a_body_name_their_cause_and_request() {
    let a = request("a");
    for (body, line, cause) in [
        (format!("[{a}]"), None, "not a JSON object"),
        ("{}".to_owned(), None, "`requests` is missing"),
        (r#"{"requests":{}}"#.to_owned(), None, "not an array"),
        (r#"{"requests":[ ]}"#.to_owned(), None, "no requests"),
        (format!(r#"{{"requests":[{a}],"requests":[]}}"#), None, "twice"),
        (format!(r#"{{"requests":[{a}],"x":nope}}"#), None, "not valid JSON"),
        (format!(r#"{{"requests":[{a}]}} {{}}"#), None, "goes on"),
        (format!(r#"{{"requests":[{a},]}}"#), Some(2), "not a JSON object"),
        (format!(r#"{{"requests":[{a} {a}]}}"#), Some(1), "not valid JSON"),
        (format!(r#"{{"requests":[{a},{a}]}}"#), Some(2), "requests.0 and requests.1"),
        (r#"{"requests":[{"custom_id":"a","params":{}}]}"#.to_owned(), Some(1), "`params.model` is missing"),
    ] {
        let faults = convert(body.as_bytes()).unwrap_err();
        assert!(faults.len() == 1 && faults[0].message.contains(cause), "{body}: {faults:?}");
        assert_eq!(faults[0].line, line, "{body}");
    }
}

#[test]
fn endless_bodies_are_refused() {
    let start = br#"{"requests":["#.as_slice();
    let faults = convert(start.chain(repeat(b'['))).unwrap_err();
    assert_eq!(faults, [Fault::request_too_large().at(1)]);
    let faults = convert(start.chain(repeat(b','))).unwrap_err();
    assert_eq!(faults.len(), limits::JOB_FAULTS);
    let faults = convert(start.chain(repeat(b' '))).unwrap_err();
    assert_eq!(faults, [Fault::input_too_large(limits::JOB_MESSAGES_BYTES)]);
}
