use std::io::Cursor;

use pomona_common::BatchEndpoint;
use serde_json::Value;

use super::*;
use crate::request::write_request;
use crate::segment::FinishedLine;

const CUSTOM_IDS: [&str; 5] = ["a", "b\"\u{2028}", "c", "d", "e"];

/// Five requests: 0 and 3 succeeded, 1 and 4 failed, and 2 did not finish.
fn write(ending: Ending, files: ResultFiles<'_>) {
    let mut input = b"\n".to_vec();
    for id in CUSTOM_IDS {
        write_request(&mut input, id, BatchEndpoint::Chat, r#"{"model":"m"}"#).unwrap();
    }
    let mut segments = [Cursor::new(Vec::new()), Cursor::new(Vec::new())];
    for (segment, index, status, body) in [
        (0, 3, 200, "{\r\n\"text\": \"x\u{2029}\u{85}\"\n}\n"),
        (0, 1, 400, r#"{"error":{"message":"no"}}"#),
        (1, 4, 502, "Bad\nGateway"),
        (1, 3, 200, r#"{"text":"repeated"}"#),
        (1, 0, 200, r#"{"text":"y"}"#),
    ] {
        let line = FinishedLine { index, status, body: body.into(), usage: b"usage".to_vec() };
        line.write(&mut segments[segment]).unwrap();
    }
    let counts =
        write_results(BatchId::from_bits(7), &mut input.as_slice(), &mut segments, ending, files).unwrap();
    assert_eq!((counts.succeeded, counts.failed, counts.unfinished), (2, 2, 1));
}

fn lines(file: &[u8]) -> Vec<Value> {
    let text = std::str::from_utf8(file).unwrap();
    assert!(text.ends_with('\n'));
    let lines = text.split_terminator(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
    lines.map(|line| serde_json::from_str(line).expect(line)).collect()
}

#[test]
fn openai_files_have_each_request_once_in_input_order() {
    let finished = |index: usize, status: u16, body: Value| {
        let id = format!("{:032x}{index:05x}", 7);
        let response = json!({ "status_code": status, "request_id": format!("req_{id}"), "body": body });
        json!({ "id": format!("batch_req_{id}"), "custom_id": CUSTOM_IDS[index], "response": response, "error": null })
    };
    for (ending, code) in [
        (Ending::Cancelled, "batch_cancelled"),
        (Ending::Expired, "batch_expired"),
        (Ending::Completed, "result_lost"),
    ] {
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        write(ending, ResultFiles::OpenAi { output: &mut output, errors: &mut errors });
        assert_eq!(
            lines(&output),
            [
                finished(0, 200, json!({ "text": "y" })),
                finished(3, 200, json!({ "text": "x\u{2029}\u{85}" }))
            ]
        );
        let mut errors = lines(&errors);
        let unfinished = errors.remove(1);
        assert_eq!(
            errors,
            [
                finished(1, 400, json!({ "error": { "message": "no" } })),
                finished(4, 502, json!("Bad\nGateway"))
            ]
        );
        assert_eq!(unfinished["custom_id"], "c");
        assert_eq!(unfinished["error"]["code"], code);
        assert_eq!(unfinished.get("response"), Some(&Value::Null));
    }
}

#[test]
fn anthropic_results_have_each_request_once_in_input_order() {
    for (ending, kind) in
        [(Ending::Cancelled, "canceled"), (Ending::Expired, "expired"), (Ending::Completed, "errored")]
    {
        let mut file = Vec::new();
        write(ending, ResultFiles::Anthropic(&mut file));
        let lines = lines(&file);
        let texts = |pointer: &str| -> Vec<&str> {
            lines.iter().filter_map(|line| line.pointer(pointer)?.as_str()).collect()
        };
        assert_eq!(texts("/custom_id"), CUSTOM_IDS);
        assert_eq!(texts("/result/type"), ["succeeded", "errored", kind, "succeeded", "errored"]);
        assert_eq!(lines[0]["result"]["message"], json!({ "text": "y" }));
        assert_eq!(lines[1]["result"]["error"], json!({ "error": { "message": "no" } }));
    }
}
