//! Files as people save them, bad lines and cut uploads.

use std::io::Write;
use std::net::TcpStream;

use pomona_tests::batches::{Client, FORM_HEAD, FORM_TYPE, blobs, has_ended, id_of, input, text_of};
use pomona_tests::{Machine, SOON, eventually};
use serde_json::{Value, json};

use super::{chat, start};

#[test]
fn bad_input_is_named_before_any_work_and_leaves_nothing_behind() {
    let machine = start(Machine::empty());
    for port in [machine.node, machine.coordinator] {
        cut_upload(&machine, port, "/v1/files", FORM_TYPE, FORM_HEAD);
        let head = r#"{"requests":["#;
        cut_upload(&machine, port, "/v1/messages/batches", "application/json", head);
    }
    let client = Client { port: machine.node, key: "none" };
    bad_messages(client);
    eventually("a refused body is deleted", SOON, || blobs(&machine).is_empty());
    bad_lines(client);
    let classes = machine.json(&["report"])["classes"].take();
    let has_worked = |row: &Value| row["name"] == "batch" && row["requests"] != 0;
    assert!(!classes.as_array().unwrap().iter().any(has_worked), "{classes}");

    let plain = input((0..3).map(chat));
    let saved = format!("\u{feff}\r\n{}", plain.replace('\n', "\r\n \r\n"));
    let ids = [plain.as_str(), saved.as_str(), plain.trim_end()].map(|file| client.submit(file));
    let [plain, saved, unterminated] = ids.map(|id| {
        let output = client.complete_output(&id, 3);
        output.iter().map(|line| text_of(&line["response"]["body"]).to_owned()).collect::<Vec<_>>()
    });
    assert_eq!([&saved, &unterminated], [&plain; 2]);
}

/// Sends half of a body, and hangs up when the coordinator has begun to store it.
fn cut_upload(machine: &Machine, port: u16, path: &str, content_type: &str, head: &str) {
    let request =
        |index: usize| json!({ "custom_id": format!("r{index}"), "params": chat(index) }).to_string() + ",";
    let half = head.to_owned() + &(0..4000).map(request).collect::<String>();
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let length = 2 * half.len();
    let headers =
        format!("host: 127.0.0.1:{port}\r\ncontent-type: {content_type}\r\ncontent-length: {length}");
    let text = format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{half}");
    socket.write_all(text.as_bytes()).unwrap();
    eventually(&format!("{path} streams to disk"), SOON, || blobs(machine).values().any(|bytes| *bytes > 0));
    drop(socket);
    eventually(&format!("{path} deletes a cut upload"), SOON, || blobs(machine).is_empty());
    assert_eq!(pomona_tests::batches::owners_list(machine, port, path), json!([]));
}

fn bad_messages(client: Client<'_>) {
    let request = |id: &str, params: Value| json!({ "custom_id": id, "params": params });
    let mut too_hot = chat(1);
    too_hot["temperature"] = 9.into();
    let mut unknown = chat(1);
    unknown["model"] = "no-such-model".into();
    let create =
        |requests: Value| client.call("POST", "/v1/messages/batches", &json!({ "requests": requests }));
    for (first, second, cause) in [
        (chat(0), request("a", chat(1)), "custom_id"),
        (chat(0), request("b", unknown), "no-such-model"),
        (too_hot.clone(), request("b", too_hot.clone()), "temperature"),
    ] {
        let (status, answer) = create(json!([request("a", first), second]));
        let message = answer["error"]["message"].as_str().unwrap_or_default();
        assert!(status == 400 && message.contains("requests.") && message.contains(cause), "{answer}");
    }
}

#[test]
fn an_invalid_request_of_anthropics_batch_fails_alone() {
    let machine = start(Machine::empty());
    let client = Client { port: machine.node, key: "none" };
    let mut too_hot = chat(1);
    too_hot["temperature"] = 9.into();
    let requests = json!([{ "custom_id": "a", "params": chat(0) }, { "custom_id": "b", "params": too_hot }]);

    let id = id_of(&client.ok("POST", "/v1/messages/batches", &json!({ "requests": requests })));

    let counts = client.wait_for(&id, has_ended)["request_counts"].take();
    assert_eq!((&counts["succeeded"], &counts["errored"]), (&json!(1), &json!(1)), "{counts}");
    assert!(client.download(&format!("/v1/messages/batches/{id}/results")).contains("temperature"));
}

fn bad_lines(client: Client<'_>) {
    let good = input((0..2).map(chat));
    let (first, second) = good.trim_end().split_once('\n').unwrap();
    for (line, cause) in [
        (second[..second.len() - 9].to_owned(), "JSON"),
        (first.to_owned(), "lines 1 and 3"),
        (second.replace("custom_id", "id"), "custom_id"),
        (second.replace("chat/completions", "embeddings"), "url"),
        (second.replace(r#""temperature":0"#, r#""temperature":9"#), "temperature"),
        (second.replace(pomona_tests::MODEL, "no-such-model"), "no-such-model"),
    ] {
        // Empty rows count, as in an editor.
        let batch = client.batch(&client.submit(&format!("{first}\n\n{line}\n")));
        let error = &batch["errors"]["data"][0];
        assert!(batch["status"] == "failed" && error["line"] == 3, "{line}: {batch}");
        assert!(error.to_string().contains(cause), "{line}: {error}");
    }
    let (status, answer) = client.try_upload(b"");
    assert!(status == 400 && answer.to_string().contains("empty"), "{answer}");
}
