//! The files of batch jobs: JSONL, Anthropic's body, and segments. Each reader gets the same bytes.

use std::io::Cursor;

use pomona_batch::{
    Ending, FinishedLine, Index, ResultFiles, convert_anthropic, scan, validate, write_results,
};
use pomona_common::{BatchId, limits};
use serde_json::Value;

pub(crate) fn read(data: &[u8]) {
    let mut input = data;
    match validate(&mut input, None, &mut |_| Ok(())).expect("a slice") {
        Ok(summary) => run(data, summary.lines),
        Err(faults) => assert!((1..=limits::JOB_FAULTS).contains(&faults.len())),
    }

    let (mut input, mut converted) = (data, Vec::new());
    if let Ok(summary) = convert_anthropic(&mut input, &mut converted, &mut |_| Ok(())).expect("a slice") {
        run(&converted, summary.lines);
    }

    let mut segment = Cursor::new(data);
    for line in scan(&mut segment).unwrap_or_default() {
        line.read_usage(&mut segment).expect("a listed line");
    }
}

/// Accepted input can be indexed, and gives one result for each request.
fn run(mut input: &[u8], requests: u32) {
    let mut file = Cursor::new(input);
    let index = Index::build(&mut file).expect("valid input");
    assert_eq!(index.order.len(), requests as usize);
    for entry in &index.entries {
        let body = entry.read_body(&mut file).expect("an indexed body");
        assert!(body.starts_with(b"{") && body.ends_with(b"}"));
    }
    let (segments, mut results) = (&mut [Cursor::new(segment())], Vec::new());
    let files = ResultFiles::Anthropic(&mut results);
    write_results(BatchId::from_bits(1), &mut input, segments, Ending::Expired, files).expect("valid input");
    let lines = results.split_inclusive(|byte| *byte == b'\n');
    let valid = lines.filter(|line| serde_json::from_slice::<Value>(line).is_ok());
    assert_eq!(valid.count(), requests as usize);
}

fn segment() -> Vec<u8> {
    let mut segment = Vec::new();
    for (index, status) in [(2, 400), (0, 200)] {
        let line = FinishedLine { index, status, body: b"{}".to_vec(), usage: b"usage".to_vec() };
        line.write(&mut segment).expect("a vector");
    }
    segment
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let body = r#"{"model":"m","stream":false,"messages":[{"role":"user","content":"a \"}], \\ \u00fc"}]}"#;
    let line =
        |id: &str| format!(r#"{{"custom_id":"{id}","method":"POST","url":"/v1/messages","body":{body}}}"#);
    let request = |id: &str| format!(r#"{{"custom_id":"{id}","params":{body}}}"#);
    vec![
        format!("\u{feff}{}\r\n\r\n{}\r{}", line("a"), line("b"), line("c")).into_bytes(),
        format!("{{\"x\": [1],\n\"requests\": [\n{},\n{}\n]}}", request("a"), request("b")).into_bytes(),
        segment(),
    ]
}
