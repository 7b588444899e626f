use std::io::repeat;

use super::*;

fn line(id: impl std::fmt::Display) -> String {
    format!(
        r#"{{"custom_id":"id-{id}","method":"POST","url":"/v1/chat/completions","body":{{"model":"m","messages":[]}}}}"#
    )
}

fn verdict(mut input: impl Read) -> Result<Summary, Vec<Fault>> {
    validate(&mut input, Some(BatchEndpoint::Chat), &mut |_| Ok(())).unwrap()
}

fn only_fault(input: impl Read) -> Fault {
    let mut faults = verdict(input).unwrap_err();
    assert_eq!(faults.len(), 1, "{faults:?}");
    faults.remove(0)
}

#[test]
fn marks_line_ends_blank_lines_and_other_members_change_nothing() {
    let (a, b) = (line(1), line(2));
    for file in [
        format!("{a}\n{b}\n"),
        format!("\u{feff}{a}\r\n\r\n  \r\n{b}"),
        format!("{a}\r{b}\r"),
        format!("\u{feff}{a} \n\u{feff}{b}\n\n"),
        format!("{a}\n{}", b.replacen('{', r#"{"row":{"url":1},"#, 1)),
    ] {
        let expected =
            Summary { lines: 2, endpoint: BatchEndpoint::Chat, models: [("m".to_owned(), 1)].into() };
        assert_eq!(verdict(file.as_bytes()), Ok(expected), "{file:?}");
    }
}

#[test]
fn other_formats_get_one_fault_that_names_them() {
    let file = format!("{}\r\n{}\r\n", line(1), line(2));
    let marked = format!("\u{feff}{file}");
    let utf16 =
        |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    for (bytes, cause) in [
        (utf16(&marked, u16::to_le_bytes), "UTF-16"),
        (utf16(&marked, u16::to_be_bytes), "UTF-16"),
        (utf16(&file, u16::to_le_bytes), "UTF-16"),
        (utf16(&file, u16::to_be_bytes), "UTF-16"),
        (format!("[{},\n{}]", line(1), line(2)).into_bytes(), "JSON array"),
        (b"{\n  \"custom_id\": \"a\"\n}\n".to_vec(), "indented"),
        (b"\xef\xbb\xbfid;text\r\n1;a\r\n".to_vec(), "CSV"),
        (b"PK\x03\x04\x14\0".to_vec(), "spreadsheet"),
        (b"\x1f\x8b\x08\0".to_vec(), "gzip"),
        (b"\xef\xbb\xbf\r\n \n".to_vec(), "no requests"),
    ] {
        let fault = only_fault(bytes.as_slice());
        assert!(fault.message.contains(cause), "{cause}: {fault}");
    }
}

#[test]
fn a_bad_line_is_named_with_its_number_and_never_quoted() {
    let good = line("secret");
    for (bad, cause) in [
        (line("first"), "lines 1 and 3 have the same `custom_id`"),
        (good.replace(r#""id-secret""#, "7"), "`custom_id` must be a string"),
        (good.replace("id-secret", ""), "`custom_id` has 0 bytes"),
        (line("secret".repeat(100)), "`custom_id` has 603 bytes"),
        (good.replace("custom_id", "secret"), "`custom_id` is missing"),
        (good.replace("POST", "GET"), "must be POST"),
        (good.replace("chat/", ""), "must be /v1/chat/completions"),
        (good.replace("chat/", "secret/"), "must be /v1/chat/completions"),
        (good.replace("body", "params"), "`body` is missing"),
        (good.replace("]}", r#"]},"body":"secret""#), "`body` must be a JSON object"),
        (good.replace(r#""m""#, "null"), "`body.model` is missing"),
        (good.replace("[]", r#"[],"stream": true"#), "remove `body.stream`"),
        (good[..40].to_owned(), "cut off"),
        (format!("{good},"), "remove the comma"),
        (good.repeat(2), "trailing characters at column"),
        (good.replace('"', "'"), "double quotes"),
        (r#"{"messages":["secret"]}"#.to_owned(), "neither `custom_id` nor `body`"),
        ("secret, too".to_owned(), "not a JSON object"),
    ] {
        let file = format!("{}\r\n\r\n{bad}\r\n{}", line("first"), line("last"));
        let text = only_fault(file.as_bytes()).to_string();
        assert!(text.starts_with("line 3: ") && text.contains(cause), "{cause}: {text}");
        assert!(!text.contains("secret") && !text.contains("first"), "{text}");
    }
    let fault = only_fault(b"{\"a\":\"caf\xe9\"}".as_slice());
    assert!(fault.message.contains("byte 10 of the request is not UTF-8"), "{fault}");
}

#[test]
fn the_callers_faults_get_their_lines() {
    let file = [line(1), line(2).replace(r#""m""#, r#""other""#), line(3)].join("\n");
    let unknown = Fault::new("model_not_found", Some("model"), "no such model");
    let mut bodies = Vec::new();
    let verdict = validate(&mut file.as_bytes(), None, &mut |request| {
        bodies.push(request.body.to_owned());
        if request.model == "m" { Ok(()) } else { Err(unknown.clone()) }
    });
    assert_eq!(verdict.unwrap(), Err(vec![unknown.at(2)]));
    assert_eq!(bodies[2], r#"{"model":"m","messages":[]}"#);
}

#[test]
fn the_first_request_decides_an_unknown_endpoint() {
    let file = [line(1).replace("chat/completions", "embeddings"), line(2)].join("\n");
    let faults = validate(&mut file.as_bytes(), None, &mut |_| Ok(())).unwrap().unwrap_err();
    assert!(faults[0].to_string().starts_with("line 2: `url` must be /v1/embeddings"), "{faults:?}");
}

#[test]
fn requests_models_and_faults_are_bounded() {
    let mut lines: Vec<String> = (0..limits::JOB_LINES).map(line).collect();
    assert_eq!(verdict(lines.join("\n").as_bytes()).unwrap().lines, limits::JOB_LINES);
    lines.extend([line("a"), line("b")]);
    let fault = only_fault(lines.join("\n").as_bytes());
    assert_eq!((fault.code.as_str(), fault.line), ("too_many_requests", Some(limits::JOB_LINES + 1)));

    let models = (0..=limits::JOB_MODELS).map(|n| line(n).replace(r#""m""#, &format!(r#""m{n}""#)));
    assert_eq!(only_fault(models.collect::<Vec<_>>().join("\n").as_bytes()).code, "too_many_models");
    assert_eq!(verdict("{}\n".repeat(1000).as_bytes()).unwrap_err().len(), limits::JOB_FAULTS);
}

#[test]
fn reading_goes_on_after_a_long_line_and_stops_in_an_endless_one() {
    let long = b"{".as_slice().chain(repeat(b'a').take(limits::JOB_LINE_BYTES as u64));
    let faults = verdict(long.chain(b"\n{}\n{".as_slice()).chain(repeat(b'a'))).unwrap_err();
    let faults: Vec<_> = faults.iter().map(|fault| (fault.line, fault.code.as_str())).collect();
    assert_eq!(
        faults,
        [
            (Some(1), "request_too_large"),
            (Some(2), "missing_required_parameter"),
            (Some(3), "request_too_large"),
            (None, "file_too_large")
        ]
    );
}

#[test]
fn embedding_inputs_are_bounded_across_lines() {
    let line = |id: usize, input: &str| {
        format!(
            r#"{{"custom_id":"{id}","method":"POST","url":"/v1/embeddings","body":{{"model":"m","input":{input}}}}}"#
        )
    };
    let list = format!("[{}]", vec![r#""""#; limits::JOB_EMBEDDING_INPUTS as usize / 100 - 1].join(","));
    let almost = (0..100).map(|id| line(id, &list)).collect::<Vec<_>>().join("\n");
    let many = |element: &str, count: usize| format!("[ {} ]", vec![element; count].join(", "));
    for (last, fits) in [
        (many(r#""a, b""#, 100), true),
        (many(r#""a""#, 101), false),
        (many("7", 500), true),
        (many("[7, 8]", 101), false),
    ] {
        let file = format!("{almost}\n{}", line(100, &last));
        let outcome = validate(&mut file.as_bytes(), None, &mut |_| Ok(())).unwrap();
        let faults = outcome.err().unwrap_or_default();
        let found: Vec<_> = faults.iter().map(|fault| (fault.code.as_str(), fault.line)).collect();
        let expected = Vec::from_iter((!fits).then_some(("too_many_inputs", Some(101))));
        assert_eq!(found, expected);
    }
}
