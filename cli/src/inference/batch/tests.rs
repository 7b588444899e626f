use pomona_common::plain_text::Encoding;
use serde_json::Value;

use super::*;

const PLAIN: &str = "id,full text\n1,Müller’s\n2,\"a, b;\nc\"\n";
const ANSWERED: &str = "id,full text,answer,error\n1,Müller’s,Müller’s,\n2,\"a, b;\nc\",\"a, b;\nc\",\n";

fn prompt(template: &str, schema: Option<Value>) -> Prompt {
    Prompt {
        template: Template::parse(template).unwrap(),
        model: "m".into(),
        system: Some("Be brief.".into()),
        max_tokens: None,
        temperature: None,
        effort: None,
        schema,
        selection: Selection::default(),
    }
}

/// Returns the requests and the rows file.
fn convert(file: &[u8], prompt: &Prompt) -> anyhow::Result<(String, Vec<u8>)> {
    let (mut requests, mut rows) = (Vec::new(), Vec::new());
    requests::from_rows(&Source::of(file, UTF_8)?, prompt, &mut requests, &mut rows)?;
    Ok((String::from_utf8(requests)?, rows))
}

fn results<'a>(output: &'a str, errors: &'a str) -> Results<&'a [u8]> {
    let [output, errors] = [output, errors].map(|text| ResultFile::new(text.as_bytes()).unwrap());
    Results { output, errors }
}

/// Runs a job whose model repeats the message. The messages `fail`, `stop` and `cut` end as they say.
fn answered(file: &[u8], prompt: &Prompt) -> (String, Written) {
    let (requests, rows) = convert(file, prompt).unwrap();
    let (mut output, mut errors) = (String::new(), String::new());
    for request in requests.lines().filter(|line| !line.is_empty()) {
        let request: Value = serde_json::from_str(request).unwrap();
        let (id, text) = (&request["custom_id"], &request["body"]["messages"][1]["content"]);
        let choice = json!({ "message": { "content": text }, "finish_reason": if text == "cut" { "length" } else { "stop" } });
        let (file, response, error) = match text.as_str().unwrap() {
            "fail" => (&mut errors, json!({ "body": { "error": { "message": "too long" } } }), Value::Null),
            "stop" => (&mut errors, Value::Null, json!({ "message": "cancelled" })),
            _ => (&mut output, json!({ "body": { "choices": [choice] } }), Value::Null),
        };
        *file += &format!("{}\n", json!({ "custom_id": id, "response": response, "error": error }));
    }
    let mut out = Vec::new();
    let written = results(&output, &errors).write_rows(&rows, &mut out).unwrap();
    (String::from_utf8(out).unwrap(), written)
}

fn notes(file: &str, template: &str) -> String {
    let source = Source::of(file.as_bytes(), UTF_8).unwrap();
    requests::from_rows(&source, &prompt(template, None), io::sink(), io::sink()).unwrap().notes().concat()
}

fn answered_text(file: &str, template: &str) -> String {
    answered(file.as_bytes(), &prompt(template, None)).0
}

#[test]
fn untidy_csv_gives_the_same_rows() {
    for file in [
        PLAIN.to_owned(),
        PLAIN.trim_end().to_owned(),
        PLAIN.replace("2,", "2,  "),
        format!("```csv\n{PLAIN}```\n"),
        PLAIN.replace('\n', "\r").replace(";\r", ";\n"),
        format!("Full text\nExported on Monday, 3 May; by Jo\n\n{PLAIN}"),
        PLAIN.replace("\n2", "\n\n,\n  \nid,full text\n2"),
        PLAIN.replace("’s", "’s,,"),
    ] {
        assert_eq!(answered_text(&file, "{full text}"), ANSWERED, "{file:?}");
    }
}

#[test]
fn other_encodings_come_back_as_marked_utf8() {
    let utf16 = |unit: fn(u16) -> [u8; 2], text: &str| text.encode_utf16().flat_map(unit).collect::<Vec<_>>();
    for file in [
        format!("\u{feff}{PLAIN}").into_bytes(),
        utf16(u16::to_le_bytes, &format!("\u{feff}{PLAIN}")),
        utf16(u16::to_be_bytes, &format!("\u{feff}{PLAIN}")),
    ] {
        let (out, _) = answered(&file, &prompt("{full text}", None));
        assert_eq!(out, format!("\u{feff}{ANSWERED}"), "{file:?}");
    }
}

#[test]
fn a_file_without_a_mark_is_utf8_unless_its_encoding_is_named() {
    for (label, text) in [
        ("windows-1252", "Grüße aus Köln"),
        ("macintosh", "it’s “fine”"),
        ("windows-1250", "Zażółć gęślą jaźń"),
        ("shift_jis", "やかんが漏れた"),
    ] {
        let (encoding, table) =
            (Encoding::for_label(label.as_bytes()).unwrap(), format!("n;t\r\n1;{text}\r\n"));
        let file = encoding.encode(&table).0;
        let error = convert(&file, &prompt("{t}", None)).unwrap_err().to_string();
        assert!(["line 2", "CSV UTF-8", "--encoding"].iter().all(|words| error.contains(words)), "{error}");

        let (source, mut requests) = (Source::of(&file, encoding).unwrap(), Vec::new());
        requests::from_rows(&source, &prompt("{t}", None), &mut requests, &mut Vec::new()).unwrap();
        assert!(String::from_utf8(requests).unwrap().contains(text) && !source.is_plain_utf8, "{label}");
    }
}

#[test]
fn a_huge_file_is_refused_by_its_length() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(6 << 30).unwrap();
    let error = Source::open(file.path(), UTF_8).err().unwrap().to_string();
    assert_eq!(error, "a job has at most 200 MiB: split the file");
}

#[test]
fn markdowns_rule_is_no_row_but_a_row_of_dashes_is() {
    for (file, rows) in [
        ("| n | t |\n|---|:-:|\n| 1 | a |\n| 2 | b |\n", 2),
        ("| n | t |\n|-|-|\n| S | \"Small |\n| M | a \\| b |\n| L | 34\" |\n", 3),
        ("| n | t |\n|-|-|\n| 1 | a |\n\n| n | t |\n|-|-|\n| 2 | b |\n", 2),
        (" n | t\n---+---\n 1 | a\n", 1),
        ("n,t\n-,-\n1,a\n", 2),
        ("n|t\n1|a\n-|-\n", 2),
    ] {
        assert_eq!(answered(file.as_bytes(), &prompt("{t}", None)).1.rows, rows, "{file}");
        assert_eq!(notes(file, "{t}"), "", "{file}");
    }
    let error = convert(b"| n | t |\n|-|-|\n| 1 | a | b |\n", &prompt("{t}", None)).unwrap_err().to_string();
    assert!(error.contains("line 3: 5 cells") && error.contains("`\\|`"), "{error}");
}

#[test]
fn rows_that_may_be_misread_run_with_a_warning() {
    for (file, words) in [
        ("n,t,u\n1,a,\n2,Sweet\nand soft,5\n", Some("warning: line 3 is the first row with fewer cells")),
        (r#"{"n":{"0":1,"1":2},"t":{"0":"a","1":"b"}}"#, Some("lines=True")),
        (r#"{"t":["a","b"]}"#, Some("lines=True")),
        ("n,t,u\n1,a,\n", None),
        ("{\"t\":{\"a\":1}}\n{\"t\":{\"a\":2}}\n", None),
        (r#"{"t":"a","n":{"0":1}}"#, None),
    ] {
        let notes = notes(file, "{t}");
        assert!(words.map_or(notes.is_empty(), |words| notes.contains(words)), "{file}: {notes}");
    }
}

#[test]
fn a_column_is_found_however_its_accents_are_composed() {
    let (composed, decomposed) = ("gr\u{f6}\u{df}e", "gro\u{308}\u{df}e");
    for (column, name) in [(composed, decomposed), (decomposed, composed)] {
        let out = answered_text(&format!("n,{column}\n1,a\n"), &format!("{{{name}}}"));
        assert_eq!(out, format!("n,{column},answer,error\n1,a,a,\n"));
    }
}

#[test]
fn other_forms_of_lines_are_named_with_the_form_that_is_needed() {
    for (file, words) in [
        ("Why do apples fall?\nWhy, then, do pears?\n", &["Line 1 must name the column", "'{text}'"][..]),
        (r#"{"custom_id":"a","params":{"model":"m"}}"#, &["Anthropic's", r#""url": "/v1/messages""#]),
        (r#"{"messages":[{"role":"user"}]}"#, &["`messages`", r#""url": "/v1/chat/completions""#]),
        (
            "\n{\"url\":\"/chat/completions\",\"body\":{}}",
            &["line 2: `url` is `/chat/completions`", "/v1/chat"],
        ),
    ] {
        let source = Source::of(file.as_bytes(), UTF_8).unwrap();
        let error = format!(
            "{:#}",
            requests::from_batch_lines(&source, Selection::default(), io::sink()).unwrap_err()
        );
        assert!(words.iter().all(|words| error.contains(words)) && !error.contains("Summarise"), "{error}");
    }
    let error = convert(b"Why do apples fall?\nWhy?\n", &prompt("{question}", None)).unwrap_err().to_string();
    assert!(error.contains("Line 1 must name the column"), "{error}");
}

#[test]
fn output_keeps_delimiter_and_line_ends_and_fills_short_rows() {
    for (file, expected) in [
        ("t;n\r\na,b,c;1,5\r\n", "t;n;answer;error\r\na,b,c;1,5;a,b,c;\r\n"),
        (
            "n,t\n5\" disk, \"a, \"\"b\"\"\n, \"\"c\"\n",
            "n,t,answer,error\n\"5\"\" disk\",\"a, \"\"b\"\"\n, \"\"c\",\"a, \"\"b\"\"\n, \"\"c\",\n",
        ),
        ("n,t\n1, a \n", "n,t,answer,error\n1, a ,a,\n"),
        ("t\tn\na\n", "t\tn\tanswer\terror\na\t\ta\t\n"),
        ("sep=:\nt:n\na:1\n", "sep=:\nt:n:answer:error\na:1:a:\n"),
        ("t\nHi, Jo\nt\n", "t,answer,error\n\"Hi, Jo\",\"Hi, Jo\",\nt,t,\n"),
        ("t,Answer\na,b\n", "t,Answer,answer_2,error\na,b,a,\n"),
    ] {
        assert_eq!(answered_text(file, "{t}"), expected, "{file:?}");
    }
}

#[test]
fn bad_files_name_the_cause_and_the_line() {
    let long = format!("t\n{}", "a\n".repeat(pomona_common::limits::JOB_LINES as usize + 1));
    let cases: [(&[u8], &str); 19] = [
        (b"PK\x03\x04\x14\0", "workbook"),
        (b"\n \n", "the file is empty"),
        (b"t,n\n\n", "no rows below the header on line 1"),
        (b"Title\n\nid;body\n1;a, b, c\n2;d\n", "no column `t`; the columns are: id, body"),
        (b"t,n\r\n\r\n\"a\r\nb\",1\r\n\r\nc,d,2\r\n", "line 6: 3 cells, but the header has 2"),
        (b"t,n\na,1\n\n\"b,2\nc,3\n", "line 4: a quote opens"),
        (b"n,t\n1,\"a\n2,b\n3,\"c\"\n", "line 2: a quote opens"),
        (b"t\n\xc3\xa4\xc3\xb6\n\xe9\n", "line 3 is not UTF-8"),
        (b"t,n\na\0b\n", "line 2 is not UTF-8 text"),
        (b"[\n {\"t\": 1}\n]", "JSON array"),
        (b"{\"t\":1}\n\n{\"t\":\n", "line 3: not a complete JSON object"),
        (b"{\"u\":1}\n{\"v\":1}\n", "no column `t`; the columns are: u"),
        (b"t,n\n,1\n ,2\n", "empty in every row"),
        (b"n,t,u\n1,\"A 27\" screen, dim\"\n", "line 2: a stray quote"),
        (b"n,t\n1,\"A 27\" screen\ndim\"\n", "line 2: a stray quote"),
        (b"n,t\n1,\"Say \\\"hi\\\", Jo\"\n", "line 2: a stray quote"),
        (b"n,t,u\n1,\"Say \"a\", \"b\" now\",\n", "line 2: a stray quote"),
        (b"# note\n{\"t\":1}\n", "line 1: not a complete JSON object"),
        (long.as_bytes(), "line 50002: a job has at most 50000 rows"),
    ];
    for (file, cause) in cases {
        let error = format!("{:#}", convert(file, &prompt("{t}", None)).unwrap_err());
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn cells_come_back_unchanged() {
    for (typed, cell) in [
        (r#""The 27" screen flickers""#, r#""The 27" screen flickers""#),
        (r#""Great, really" lamp"#, r#""Great, really" lamp"#),
        (r#""a \"b\"""#, r#""a \"b\"""#),
        (r#" "a" or "b""#, r#" "a" or "b""#),
        (r#"5" by 7""#, r#"5" by 7""#),
        ("\"a\r\n\r\nb\rc\n\u{feff}d\r\"", "a\r\n\r\nb\rc\n\u{feff}d\r"),
        ("\"a\n```\n\"\"\"", "a\n```\n\""),
        ("007.10e400", "007.10e400"),
    ] {
        for end in ["\n", "\r\n", "\r"] {
            let out = answered_text(&format!("t,u,n{end}a,{typed},1{end}b,x,2\"{end}"), "{t}");
            let records = csv::Reader::from_reader(out.as_bytes()).into_records();
            let rows: Vec<_> = records.map(Result::unwrap).collect();
            assert_eq!(rows[0], vec!["a", cell, "1", "a", ""], "{out:?}");
            assert_eq!(rows[1], vec!["b", "x", "2\"", "b", ""], "{out:?}");
        }
    }
}

#[test]
fn rows_without_text_keep_their_place_and_have_no_request() {
    let empty = r#""answer":"","error":null}"#;
    for (file, template, expected, skipped) in [
        (
            "n,t,u\n1,,\n2,,a\n3, \u{a0},\"\n\"\nTotal\n",
            "Q{t}{u}",
            "n,t,u,answer,error\n1,,,,\n2,,a,Qa,\n3, \u{a0},\"\n\",,\nTotal,,,,\n".to_owned(),
            3,
        ),
        ("t\n\"\"\n0\n \n", "Q{t}", "t,answer,error\n,,\n0,Q0,\n ,,\n".to_owned(), 2),
        (
            "{}\n{\"t\":null}\n{\"t\":0}\n{\"t\":NaN}\n{\"u\":1}\n",
            "Q{t}",
            format!(
                "{{{empty}\n{{\"t\":null,{empty}\n{{\"t\":0,\"answer\":\"Q0\",\"error\":null}}\n\
                 {{\"t\":NaN,{empty}\n{{\"u\":1,{empty}\n"
            ),
            4,
        ),
    ] {
        let prompt = prompt(template, None);
        let (out, written) = answered(file.as_bytes(), &prompt);
        assert_eq!(out, expected);
        assert_eq!((written.empty, written.errors), (skipped, 0));
        let notes = notes(file, template);
        assert!(notes.contains(&format!("empty in {skipped} rows")), "{notes}");
    }
}

#[test]
fn rows_files_of_0_3_0_are_read() {
    let row: layout::Row = serde_json::from_str(r#"{"line":2,"cells":["a"]}"#).unwrap();
    assert!(!row.is_skipped);
}

#[test]
fn requests_are_on_the_lines_of_their_rows() {
    let (requests, _) = convert(b"Title\nt,n\n\"a\nb\",1\n\nc,2\n", &prompt("{t}", None)).unwrap();
    let filled: Vec<_> = requests.lines().map(|line| !line.is_empty()).collect();
    assert_eq!(filled, [false, false, true, false, false, true]);
}

#[test]
fn failed_rows_keep_their_place_and_formulas_stay_text() {
    let file = b"t\nfail\n=1+1\nstop\ncut\n@a\n";
    let (out, written) = answered(file, &prompt("{t}", None));
    let cut = "cut,cut,the answer was cut at the token limit: raise --max-tokens";
    assert_eq!(
        out,
        format!("t,answer,error\nfail,,too long\n=1+1,'=1+1,\nstop,,cancelled\n{cut}\n@a,'@a,\n")
    );
    assert_eq!((written.rows, written.errors, written.cut), (5, 3, 0));
    assert_eq!(written.first_error.unwrap(), "line 2: too long");
    let (_, written) = answered(file, &Prompt { max_tokens: Some(1), ..prompt("{t}", None) });
    assert_eq!((written.errors, written.cut), (2, 1));
}

#[test]
fn rows_that_a_limit_has_cut_are_marked_and_are_no_errors() {
    let limited = |only_failed| Prompt { max_tokens: Some(1), ..selecting("{t}", None, None, only_failed) };
    let (first, written) = answered(b"t\ncut\nwhole\nfail\n", &limited(false));
    assert_eq!(first, "t,answer,error,answer_cut\ncut,cut,,true\nwhole,whole,,\nfail,,too long,\n");
    assert_eq!((written.errors, written.cut), (1, 1));

    // Only the failed row runs again, and its mark follows its new answer.
    let (second, written) = answered(first.replace("fail", "cut").as_bytes(), &limited(true));
    assert_eq!(second, "t,answer,error,answer_cut\ncut,cut,,true\nwhole,whole,,\ncut,cut,,true\n");
    assert_eq!(written.cut, 1);
    let unlimited = selecting("{t}", None, None, true);
    let (out, _) = answered(b"t,answer,error,answer_cut,note\na,,late,true,n\n", &unlimited);
    assert_eq!(out, "t,answer,error,answer_cut,note\na,a,,,n\n");
    let (out, _) = answered(b"t,answer,error,note\na,a,,n\ncut,,late,m\n", &limited(true));
    assert_eq!(out, "t,answer,error,note,answer_cut\na,a,,n,\ncut,cut,,m,true\n");

    let (lines, _) = answered(b"{\"t\":\"cut\"}\n{\"t\":\"fail\"}\n", &limited(false));
    let (lines, _) = answered(lines.replace("fail", "b").as_bytes(), &limited(true));
    let marks = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["answer_cut"].clone());
    assert_eq!(Vec::from_iter(marks), [true, false]);
    assert!(!lines.contains("answer_cut_2"), "{lines}");
}

#[test]
fn schema_properties_become_columns() {
    let wrapped = br#"{"name": "n", "schema": {"properties": {"topic": {}, "n": {}, "tags": {}}}}"#;
    let schema = requests::parse_schema(wrapped).unwrap();
    let prompt = prompt(r#"{{"tags": [1], "n": {n}, "topic": "-x"}}"#, Some(schema));
    let (out, _) = answered(b"n\n-3\nx\n", &prompt);
    assert_eq!(out, "n,topic,n_2,tags,error\n-3,'-x,-3,[1],\nx,,,,the answer is not JSON\n");
    assert!(requests::parse_schema(br#"{"topic": "string"}"#).is_err());
}

#[test]
fn json_objects_come_back_as_written() {
    let file = "\u{feff}{\"id\": 123456789012345678901234, \"t\": \"=a\"}\r\n\r\n{\"t\":[1],\"answer\":0}";
    assert_eq!(
        answered_text(file, "{t}"),
        "{\"id\": 123456789012345678901234, \"t\": \"=a\",\"answer\":\"=a\",\"error\":null}\n\
         {\"t\":[1],\"answer\":0,\"answer_2\":\"[1]\",\"error\":null}\n"
    );
    let open = r#"{"z": NaN, "y": [-Infinity, 1e999], "t": 0.10, "a": "\ud83d", "a": 1"#;
    assert_eq!(
        answered_text(&format!("{open}}}"), "{t}"),
        format!("{open},\"answer\":\"0.10\",\"error\":null}}\n")
    );
}

#[test]
fn batch_lines_pass_through_and_their_results_merge_in_order() {
    let line = |id: &str| format!("{{\"custom_id\":\"{id}\",\"url\":\"/v1/embeddings\",\"body\":{{}}}}\n");
    let [a, b, c] = ["a", "b", "c"].map(line);
    let copy = |file: &str| {
        let mut copy = Vec::new();
        let route = requests::from_batch_lines(
            &Source::of(file.as_bytes(), UTF_8)?,
            Selection::default(),
            &mut copy,
        )?;
        anyhow::Ok((route, String::from_utf8(copy)?))
    };
    let file = format!("{a}\n{b}{c}");
    assert_eq!(copy(&file).unwrap(), ("/v1/embeddings".to_owned(), file.clone()));
    for other in ["id,note\n1,a\n", "{\"note\": 1}"] {
        assert!(format!("{:#}", copy(other).unwrap_err()).contains("--prompt 'Summarise: {note}'"));
    }
    for (order, expected) in [(file.as_str(), format!("{a}{b}{c}")), ("", format!("{a}{c}{b}"))] {
        let mut out = Vec::new();
        let written = results(&format!("{a}{c}"), &b).write_lines(order.as_bytes(), &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), expected);
        assert_eq!((written.rows, written.errors), (3, 1));
    }
}

#[test]
fn default_output_is_a_new_file_in_the_folder() {
    let folder = tempfile::tempdir().unwrap();
    for expected in ["a.answers.csv", "a.answers-2.csv"] {
        let path = unused_path(folder.path(), "../b/a.csv");
        assert_eq!(path, folder.path().join(expected));
        File::create_new(path).unwrap();
    }
}

#[test]
fn the_summary_names_the_file_or_standard_output() {
    let written = Written { rows: 3, ..Written::default() };
    for (out, target) in [("-", "standard output"), ("a.csv", "a.csv")] {
        assert_eq!(
            summary("completed", &written, Path::new(out)),
            format!("Wrote 3 rows to {target}. Job completed.")
        );
    }
}

fn selecting(template: &str, schema: Option<Value>, limit: Option<u64>, only_failed: bool) -> Prompt {
    Prompt { selection: Selection { limit, only_failed }, ..prompt(template, schema) }
}

#[test]
fn a_limit_takes_the_first_rows_that_have_text() {
    let trial = selecting("{text}", None, Some(2), false);
    let (out, _) = answered(b"id,text\n1,a\n2,\n3,b\n4,c\n5,\n", &trial);
    assert_eq!(out, "id,text,answer,error\n1,a,a,\n2,,,\n3,b,b,\n");

    let line = r#"{"custom_id":"1","url":"/v1/chat/completions","body":{}}"#;
    let (source, mut requests) =
        (Source::of(format!("{line}\n").repeat(3).as_bytes(), UTF_8).unwrap(), Vec::new());
    requests::from_batch_lines(&source, trial.selection, &mut requests).unwrap();
    assert_eq!(requests.lines().count(), 2);
}

#[test]
fn only_failed_rows_are_asked_again_and_merged_in_their_places() {
    let mood = || Some(json!({ "properties": { "mood": {} } }));
    for (answers, schema, limit, merged, requests, errors) in [
        (
            "text,answer,error\na,'=kept,\nb,,too long\n\"c\nd\",,cancelled\n",
            None,
            None,
            "text,answer,error\na,'=kept,\nb,b,\n\"c\nd\",\"c\nd\",\n",
            2,
            0,
        ),
        ("text,answer,error\nb,,x\nc,,y\n", None, Some(1), "text,answer,error\nb,b,\nc,,y\n", 1, 1),
        (
            "text;error;answer;error_2;note\na;own;kept;;1\nfail;;;x;2\n",
            None,
            None,
            "text;error;answer;error_2;note\na;own;kept;;1\nfail;;;too long;2\n",
            1,
            1,
        ),
        (
            "text,mood,error\na,glad,\n\"{\"\"mood\"\":1}\",,x\n",
            mood(),
            None,
            "text,mood,error\na,glad,\n\"{\"\"mood\"\":1}\",1,\n",
            1,
            0,
        ),
        (
            "{\"text\": \"a\", \"answer\": \"kept\", \"error\": NaN}\n{\"n\":1.10,\"text\":\"b\",\"answer\":null,\"error\":\"x\"}\n",
            None,
            None,
            "{\"text\": \"a\", \"answer\": \"kept\", \"error\": NaN}\n{\"n\":1.10,\"text\":\"b\",\"answer\":\"b\",\"error\":null}\n",
            1,
            0,
        ),
        ("text,answer,error\na,kept,\n", None, None, "text,answer,error\na,kept,\n", 0, 0),
    ] {
        let again = selecting("{text}", schema, limit, true);
        let sent = convert(answers.as_bytes(), &again).unwrap().0;
        let (out, written) = answered(answers.as_bytes(), &again);
        assert_eq!(
            (out.as_str(), sent.matches("custom_id").count(), written.errors),
            (merged, requests, errors)
        );
    }
    assert_eq!(selection::input_name("a.b.answers-2.csv"), "a.b.csv");
}

#[test]
fn a_file_without_answers_has_no_failed_rows() {
    for file in ["text,error\na,disk full\n", "text,mood,error\na,,x\n", "{\"text\":\"a\",\"error\":\"x\"}"] {
        let refusal = convert(file.as_bytes(), &selecting("{text}", None, None, true)).unwrap_err();
        assert!(format!("{refusal:#}").contains("--failed takes a file of answers"), "{refusal:#}");
    }
}
