//! A client of the batch APIs, and checks of what a job leaves in a cluster.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::{Machine, SOON, agent, eventually};

pub const CHAT: &str = "/v1/chat/completions";
pub const FORM_TYPE: &str = "multipart/form-data; boundary=pomona-test";
/// What precedes and follows the file in an upload.
pub const FORM_HEAD: &str = "--pomona-test\r\ncontent-disposition: form-data; name=\"purpose\"\r\n\r\nbatch\r\n\
    --pomona-test\r\ncontent-disposition: form-data; name=\"file\"; filename=\"input.jsonl\"\r\n\r\n";
const FORM_TAIL: &str = "\r\n--pomona-test--\r\n";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls one endpoint with one key. Status 0 means no answer.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    pub port: u16,
    pub key: &'a str,
}

impl Client<'_> {
    /// Waits until the endpoint knows the key, and reaches a coordinator.
    pub fn wait_ready(self) {
        eventually("the endpoint knows no such job", SOON, || {
            self.call("GET", &format!("/v1/batches/batch_{:032x}", 1), &Value::Null).0 == 404
        });
    }

    pub fn send(self, method: &str, path: &str, content_type: &str, body: &[u8]) -> (u16, Vec<u8>) {
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://127.0.0.1:{}{path}", self.port))
            .header("authorization", format!("Bearer {}", self.key))
            .header("content-type", content_type);
        let response = match method {
            "GET" | "DELETE" => agent().run(request.body(()).expect("a request")),
            _ => agent().run(request.body(body).expect("a request")),
        };
        let answer = response.and_then(|response| {
            let (status, mut bytes) = (response.status().as_u16(), Vec::new());
            response.into_body().into_reader().read_to_end(&mut bytes)?;
            Ok((status, bytes))
        });
        answer.unwrap_or_else(|error| (0, error.to_string().into_bytes()))
    }

    /// Sends JSON, or nothing for null. An answer that is not JSON comes as a string.
    pub fn call(self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let text = if body.is_null() { String::new() } else { body.to_string() };
        parsed(self.send(method, path, "application/json", text.as_bytes()))
    }

    /// A call that must succeed.
    pub fn ok(self, method: &str, path: &str, body: &Value) -> Value {
        let (status, answer) = self.call(method, path, body);
        assert_eq!(status, 200, "{method} {path}: {answer}");
        answer
    }

    pub fn try_upload(self, content: &[u8]) -> (u16, Value) {
        let form = [FORM_HEAD.as_bytes(), content, FORM_TAIL.as_bytes()].concat();
        parsed(self.send("POST", "/v1/files", FORM_TYPE, &form))
    }

    /// Returns the file's id.
    pub fn upload(self, content: &[u8]) -> String {
        let (status, file) = self.try_upload(content);
        assert_eq!(status, 200, "{file}");
        id_of(&file)
    }

    pub fn try_create(self, file: &str) -> (u16, Value) {
        let body = json!({ "input_file_id": file, "endpoint": CHAT, "completion_window": "24h" });
        self.call("POST", "/v1/batches", &body)
    }

    /// Uploads chats, and returns the id of their batch.
    pub fn submit(self, input: &str) -> String {
        let (status, batch) = self.try_create(&self.upload(input.as_bytes()));
        assert_eq!(status, 200, "{batch}");
        id_of(&batch)
    }

    /// A batch of either dialect; an error if the endpoint does not have it now.
    pub fn batch(self, id: &str) -> Value {
        self.call("GET", &path_of(id), &Value::Null).1
    }

    /// Polls a batch until it meets a condition. Fails when it has not changed for [`SOON`].
    pub fn wait_for(self, id: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let (mut most, mut deadline) = (0, Instant::now() + SOON);
        loop {
            let batch = self.batch(id);
            if condition(&batch) {
                return batch;
            }
            if succeeded(&batch) > most {
                (most, deadline) = (succeeded(&batch), Instant::now() + SOON);
            }
            assert!(!has_ended(&batch), "ended too early: {batch}");
            assert!(Instant::now() < deadline, "no progress: {batch}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub fn cancel(self, id: &str) -> Value {
        self.ok("POST", &format!("{}/cancel", path_of(id)), &Value::Null);
        self.wait_for(id, has_ended)
    }

    pub fn download(self, path: &str) -> String {
        let (status, bytes) = self.send("GET", path, "application/json", &[]);
        let text = String::from_utf8(bytes).expect("text");
        assert_eq!(status, 200, "{path}: {text}");
        text
    }

    /// The lines of a batch's `output_file_id` or `error_file_id`; none for null.
    pub fn lines(self, file: &Value) -> Vec<Value> {
        let content = file.as_str().map(|id| self.download(&format!("/v1/files/{id}/content")));
        let parse = |line: &str| line.parse().expect("JSON");
        content.unwrap_or_default().lines().map(parse).collect()
    }

    /// Waits for a batch of [`input`], and asserts that each line is answered once, in order. Returns the lines.
    pub fn complete_output(self, id: &str, lines: usize) -> Vec<Value> {
        let batch = self.wait_for(id, has_ended);
        let errors = self.lines(&batch["error_file_id"]);
        assert_eq!(errors.first(), None, "{batch}");
        assert_eq!(batch["status"], "completed", "{batch}");
        let counts = json!({ "total": lines, "completed": lines, "failed": 0 });
        assert_eq!(batch["request_counts"], counts);
        let output = self.lines(&batch["output_file_id"]);
        assert_eq!(output.len(), lines);
        for (index, line) in output.iter().enumerate() {
            assert_eq!(line["custom_id"], custom_id(index), "{line}");
            assert_eq!(line["response"]["status_code"], 200, "{line}");
        }
        assert_eq!(batch["usage"]["total_tokens"], tokens_of(&output), "{batch}");
        output
    }
}

fn parsed((status, bytes): (u16, Vec<u8>)) -> (u16, Value) {
    let text = || String::from_utf8_lossy(&bytes).into_owned().into();
    (status, serde_json::from_slice(&bytes).unwrap_or_else(|_| text()))
}

fn path_of(id: &str) -> String {
    if id.starts_with("msgbatch_") {
        format!("/v1/messages/batches/{id}")
    } else {
        format!("/v1/batches/{id}")
    }
}

pub fn id_of(object: &Value) -> String {
    object["id"].as_str().expect("an id").to_owned()
}

pub fn has_ended(batch: &Value) -> bool {
    let status = batch["status"].as_str().or(batch["processing_status"].as_str());
    matches!(status, Some("completed" | "failed" | "cancelled" | "expired" | "ended"))
}

pub fn succeeded(batch: &Value) -> u64 {
    batch["pomona"]["lines"]["succeeded"].as_u64().unwrap_or(0)
}

pub fn custom_id(index: usize) -> String {
    format!("request-{index}")
}

/// An input file with these chats.
pub fn input(bodies: impl IntoIterator<Item = Value>) -> String {
    let line = |(index, body): (usize, Value)| {
        json!({ "custom_id": custom_id(index), "method": "POST", "url": CHAT, "body": body }).to_string()
            + "\n"
    };
    bodies.into_iter().enumerate().map(line).collect()
}

/// The text of a chat's answer.
pub fn text_of(answer: &Value) -> &str {
    let text = answer["choices"][0]["message"]["content"].as_str();
    text.unwrap_or_else(|| panic!("no answer: {answer}"))
}

/// Prompt and completion tokens of an output file.
pub fn tokens_of(output: &[Value]) -> u64 {
    let tokens = |line: &Value| line["response"]["body"]["usage"]["total_tokens"].as_u64();
    output.iter().map(|line| tokens(line).expect("usage")).sum()
}

/// Makes a key, and returns its secret.
pub fn create_key(coordinator: &Machine, name: &str, terms: &[&str]) -> String {
    let made = coordinator.json(&[&["key", "create", name], terms].concat());
    made["key"].as_str().expect("a key").to_owned()
}

/// Asserts that the monthly report and the key's spending count exactly this output.
pub fn assert_billed_once(coordinator: &Machine, key_name: &str, output: &[Value]) {
    let expected = [output.len() as u64, tokens_of(output)];
    let of_key = |rows: &Value| {
        let mut rows = rows.as_array().into_iter().flatten();
        rows.find(|row| row["name"] == key_name).cloned().unwrap_or_default()
    };
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    let deadline = Instant::now() + SOON;
    loop {
        let report = coordinator.json(&["report"]);
        let row = of_key(&report["keys"]);
        let tokens = count(&row["prompt_tokens"]) + count(&row["completion_tokens"]);
        let reported = [count(&row["requests"]), tokens];
        let day = of_key(&coordinator.json(&["key", "list"]))["spent"]["day"].take();
        let spent = [count(&day["requests"]), count(&day["tokens"])];
        // Records of a coordinator that has just returned may still be on their way.
        if reported[0].min(spent[0]) >= expected[0] || Instant::now() > deadline {
            let incomplete = &report["incomplete"];
            assert_eq!([reported, spent], [expected; 2], "report and spending; {incomplete}");
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The files below a folder of a machine, with their lengths.
pub fn files_in(machine: &Machine, folder: &str) -> BTreeMap<PathBuf, u64> {
    let (mut folders, mut files) = (vec![machine.path(folder)], BTreeMap::new());
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => folders.push(entry.path()),
                Ok(found) if found.is_file() => {
                    files.insert(entry.path(), found.len());
                }
                _ => {}
            }
        }
    }
    files
}

/// Uploads and results on a machine, whole or not.
pub fn blobs(machine: &Machine) -> BTreeMap<PathBuf, u64> {
    let mut files = files_in(machine, "blobs");
    files.retain(|path, _| !path.ends_with("CACHEDIR.TAG"));
    files
}

/// The files or jobs without a key at one of a machine's endpoints, as its owner lists them.
pub fn owners_list(machine: &Machine, port: u16, path: &str) -> Value {
    let secret = pomona_api::owner_secret(machine.state.path()).expect("a secret");
    let request =
        agent().get(format!("http://127.0.0.1:{port}{path}")).header(pomona_api::OWNER_HEADER, secret);
    request.call().expect("an answer").body_mut().read_json::<Value>().expect("JSON")["data"].take()
}
