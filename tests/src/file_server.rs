//! A folder over HTTP on loopback. Below `/cut`, long bodies break off half-way; a path with `/stalled/` gets no answer.
//! The files of a model named `gated` are refused.

use std::cmp::Reverse;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use crate::{MODEL, Machine, ModelWeights, SOON, eventually};

/// The first argument of a test program that is to [`run`] a server.
pub const ARGUMENT: &str = "serve-files";
const MAX_REQUESTS: usize = 1000;
/// In a hub's folder: the entries of its search, one a line.
const SEARCH_INDEX: &str = "search.jsonl";
/// While a folder has this file, weights stop half-way.
const HOLD: &str = "hold";
/// In a served folder: the head of each request, one a line.
const REQUESTS: &str = "requests.log";
/// The commit of [`Hub::with_commit`].
pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// Returns the base URL.
pub fn serve(folder: &Path) -> String {
    serve_at("127.0.0.1:0", folder)
}

/// Serves on a host of the test's own network, until standard input closes.
pub fn run(address: &str, folder: &Path) {
    serve_at(address, folder);
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
}

fn serve_at(address: &str, folder: &Path) -> String {
    let listener = TcpListener::bind(address).expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let folder = folder.to_owned();
    std::thread::spawn(move || {
        for client in listener.incoming().take(MAX_REQUESTS).flatten() {
            let _ = answer(&client, &folder);
        }
    });
    url
}

fn answer(mut client: &TcpStream, folder: &Path) -> io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: String = lines.take_while(|line| !line.is_empty()).collect();
    if let Ok(mut log) = fs::File::options().append(true).open(folder.join(REQUESTS)) {
        writeln!(log, "{head}")?;
    }
    let path = head.split([' ', '?']).nth(1).unwrap_or_default();
    if path.contains("/stalled/") {
        client.set_read_timeout(Some(Duration::from_mins(1)))?;
        return client.peek(&mut [0]).map(drop);
    }
    let file = match path {
        "/api/models" => search(folder, head.split([' ', '?']).nth(2).unwrap_or_default()),
        _ => fs::read(folder.join(path.trim_start_matches("/cut").trim_start_matches('/'))),
    };
    let (status, body) = match file {
        _ if path.contains("/gated/resolve/") => (401, Vec::new()),
        Ok(body) => (200, body),
        Err(_) => (404, Vec::new()),
    };
    let length = body.len();
    write!(client, "HTTP/1.1 {status} -\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n")?;
    let hold = folder.join(HOLD);
    if path.ends_with(".safetensors") && hold.exists() {
        // A client that only reads the header disconnects here, and is not held.
        client.write_all(&body[..length / 2])?;
        eventually("the weights are released", SOON, || !hold.exists());
        return client.write_all(&body[length / 2..]);
    }
    let is_cut = path.starts_with("/cut") && length > 1000;
    client.write_all(&body[..if is_cut { length / 2 } else { length }])
}

/// Answers a query with the parameters `search`, `filter`, `sort` and `limit`.
fn search(folder: &Path, query: &str) -> io::Result<Vec<u8>> {
    let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let words = parameter("search").unwrap_or_default().to_lowercase();
    let matches = |entry: &Value| {
        let id = entry["id"].as_str().unwrap_or_default().to_lowercase();
        let has_tag = |tag: &str| entry["tags"].as_array().is_some_and(|tags| tags.contains(&json!(tag)));
        words.split('+').all(|word| id.contains(word)) && parameter("filter").is_none_or(has_tag)
    };
    let index = fs::read_to_string(folder.join(SEARCH_INDEX))?;
    let entries = index.lines().filter_map(|line| serde_json::from_str(line).ok());
    let limit = parameter("limit").and_then(|limit| limit.parse().ok());
    let mut found: Vec<Value> = entries.filter(matches).collect();
    if parameter("sort") == Some("downloads") {
        found.sort_by_key(|entry| Reverse(entry["downloads"].as_u64()));
    }
    found.truncate(limit.unwrap_or(usize::MAX));
    Ok(Value::Array(found).to_string().into_bytes())
}

/// A model hub that has the default model's files, and lists them without sizes as mirrors do.
pub struct Hub {
    pub url: String,
    folder: tempfile::TempDir,
}

impl Hub {
    pub fn with_model(name: &str) -> Self {
        Self::with_weights(name, ModelWeights::usual())
    }

    pub fn with_weights(name: &str, weights: ModelWeights) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        publish_model(folder.path(), name, weights);
        let hub = Self { url: serve(folder.path()), folder };
        hub.list(name, "mlx");
        hub
    }

    /// A hub that names the commit of a model, as the public one does. `summary` has further fields, and `model` is moved.
    pub fn with_commit(name: &str, model: &Path, mut summary: Value) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let files = publish_folder(folder.path(), name, model);
        fs::rename(&files, files.with_file_name(COMMIT)).expect("a folder");
        fs::write(folder.path().join(REQUESTS), "").expect("a file");

        let listing = folder.path().join(format!("api/models/{name}/revision/main"));
        let listed: Value = serde_json::from_slice(&fs::read(&listing).expect("a listing")).expect("JSON");
        (summary["sha"], summary["siblings"]) = (json!(COMMIT), listed["siblings"].clone());
        fs::write(listing, summary.to_string()).expect("a listing");
        Self { url: serve(folder.path()), folder }
    }

    /// Publishes one more model, whose folder is moved.
    pub fn add_folder(&self, name: &str, model: &Path) {
        publish_folder(self.folder.path(), name, model);
    }

    /// The heads of the requests so far, of a hub [with a commit](Hub::with_commit).
    pub fn requests(&self) -> String {
        fs::read_to_string(self.folder.path().join(REQUESTS)).expect("a log")
    }

    /// Stops downloads of weights half-way, and returns how many bytes of this model's arrive. The hub answers no other
    /// request while it holds one.
    pub fn hold_weights(&self, name: &str) -> u64 {
        let folder = self.folder.path();
        fs::write(folder.join(HOLD), "").expect("a file");
        let weights = folder.join(name).join("resolve/main/model.safetensors");
        fs::metadata(weights).expect("weights").len() / 2
    }

    pub fn release_weights(&self) {
        fs::remove_file(self.folder.path().join(HOLD)).expect("held weights");
    }

    /// Adds a model of which only the configuration can be downloaded.
    pub fn describe(&self, name: &str, config: &Value, weight_bytes: u64) {
        let config = config.to_string();
        let siblings = json!([
            { "rfilename": "config.json", "size": config.len() },
            { "rfilename": "tokenizer.json", "size": 0 },
            { "rfilename": "model.safetensors", "size": weight_bytes },
        ]);
        let summary = json!({ "siblings": siblings }).to_string();
        for (path, text) in [
            (format!("{name}/resolve/main/config.json"), config),
            (format!("api/models/{name}/revision/main"), summary),
        ] {
            let path = self.folder.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
            fs::write(path, text).expect("a file");
        }
        self.list(name, "transformers");
    }

    /// Adds `team/markup`, whose refusal quotes markup and an escape sequence, and a name that has both.
    pub fn add_markup(&self) {
        let markup = "<script>alert(1)</script>\u{1b}[2J";
        self.describe("team/markup", &json!({ "model_type": markup }), 1 << 30);
        self.list(&format!("team/{markup}"), "mlx");
    }

    /// Adds an entry to the search, with the fields that `ModelInfo` of huggingface_hub reads.
    /// Later entries have more downloads.
    fn list(&self, id: &str, library: &str) {
        let path = self.folder.path().join(SEARCH_INDEX);
        let index = fs::read_to_string(&path).unwrap_or_default();
        let downloads = 1200 + index.lines().count();
        let entry = json!({
            "id": id, "private": false, "downloads": downloads, "likes": 3, "library_name": library,
            "tags": [library, "safetensors", "text-generation"], "pipeline_tag": "text-generation",
        });
        fs::write(path, format!("{index}{entry}\n")).expect("a file");
    }
}

/// Puts the default model into a hub's folder under this name, and returns the folder of its files.
pub fn publish_model(root: &Path, name: &str, weights: ModelWeights) -> PathBuf {
    let machine = Machine::empty();
    machine.pull_model_with(weights);
    publish_folder(root, name, &machine.path("node/models").join(MODEL))
}

/// The same for any model, whose folder is moved.
pub fn publish_folder(root: &Path, name: &str, model: &Path) -> PathBuf {
    let [files, listing] = [format!("{name}/resolve"), format!("api/models/{name}/revision")].map(|folder| {
        fs::create_dir_all(root.join(&folder)).expect("a folder");
        root.join(folder).join("main")
    });
    fs::rename(model, &files).expect("a model");
    let siblings = fs::read_dir(&files)
        .expect("a folder")
        .flatten()
        .map(|file| json!({ "rfilename": file.file_name().to_str() }));
    fs::write(listing, json!({ "private": false, "siblings": siblings.collect::<Value>() }).to_string())
        .expect("a listing");
    files
}
