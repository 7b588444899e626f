//! A hub on loopback with the real one's ways: commits, git's ids for small files, weights behind a redirect to another
//! host, ranges, and a tree in pages.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use pomona_common::hex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use serde_json::{Value, json};

use super::MODEL;

const PAGE_FILES: usize = 2;

pub(crate) type Files = BTreeMap<String, Vec<u8>>;
type Interceptor = Box<dyn FnMut(&Request) -> Option<Vec<u8>> + Send>;

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) path: String,
    pub(crate) token: Option<String>,
    /// Start of the requested range.
    pub(crate) from: Option<usize>,
    /// Its last byte, unless it is open.
    pub(crate) to: Option<usize>,
    pub(crate) is_to_cdn: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    /// The summary has sizes and digests.
    #[default]
    Full,
    /// Only the tree has them, as at mirrors.
    Tree,
    /// There is no tree either.
    NamesOnly,
}

#[derive(Default)]
pub(crate) struct State {
    /// `main` is the last one.
    pub(crate) commits: Vec<Files>,
    /// Becomes `main` after the next summary.
    pub(crate) next_commit: Option<Files>,
    pub(crate) listing: Listing,
    /// Bodies of files break off after so many bytes.
    pub(crate) cut_after: Option<usize>,
    /// The real CDN's 50 GB. A larger file is served only in closed ranges of at most this size.
    pub(crate) response_limit: Option<usize>,
    pub(crate) requests: Vec<Request>,
    interceptor: Option<Interceptor>,
}

pub(crate) struct Hub {
    pub(crate) endpoint: String,
    state: Arc<Mutex<State>>,
}

impl Hub {
    /// Serves until the test's process ends.
    pub(crate) fn start(files: Files) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(Mutex::new(State { commits: vec![files], ..State::default() }));
        let shared = state.clone();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let answer = shared.lock().unwrap().answer(&read_request(&socket), port);
                let _ = socket.write_all(&answer);
            }
        });
        Self { endpoint: format!("http://127.0.0.1:{port}"), state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Replaces the answers for which the function returns one.
    pub(crate) fn intercept(&self, interceptor: impl FnMut(&Request) -> Option<Vec<u8>> + Send + 'static) {
        self.state().interceptor = Some(Box::new(interceptor));
    }

    /// Returns and forgets the requests for files' contents.
    pub(crate) fn take_downloads(&self) -> Vec<Request> {
        let mut requests = std::mem::take(&mut self.state().requests);
        requests.retain(|request| request.path.starts_with("/files/"));
        requests
    }
}

fn read_request(socket: &TcpStream) -> Request {
    let lines = BufReader::new(socket).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let after = |prefix: &str| head.iter().find_map(|line| line.strip_prefix(prefix));
    let range = after("range: bytes=").and_then(|range| range.split_once('-'));
    Request {
        path: after("GET ").unwrap_or_default().trim_end_matches(" HTTP/1.1").to_owned(),
        token: after("authorization: Bearer ").map(str::to_owned),
        from: range.map(|(from, _)| from.parse().unwrap()),
        to: range.and_then(|(_, to)| to.parse().ok()),
        is_to_cdn: after("host: localhost").is_some(),
    }
}

impl State {
    fn answer(&mut self, request: &Request, port: u16) -> Vec<u8> {
        self.requests.push(request.clone());
        let intercepted = self.interceptor.as_mut().and_then(|intercept| intercept(request));
        intercepted
            .or_else(|| self.route(request, port))
            .unwrap_or_else(|| response("404 Not Found", "", b"{}"))
    }

    fn route(&mut self, request: &Request, port: u16) -> Option<Vec<u8>> {
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        if let Some(revision) = path.strip_prefix(&format!("/api/models/{MODEL}/revision/")) {
            let Some(commit) = self.commit(revision) else {
                return Some(response("404 Not Found", "x-error-code: RevisionNotFound\r\n", b"{}"));
            };
            let summary = self.summary(commit, query.contains("blobs=true"));
            self.commits.extend(self.next_commit.take());
            return Some(summary);
        }
        if let Some(revision) = path.strip_prefix(&format!("/api/models/{MODEL}/tree/")) {
            let cursor = query.split_once("cursor=").map_or(0, |(_, at)| at.parse().unwrap());
            let next = format!("http://localhost:{port}{path}?recursive=true&cursor={}", cursor + PAGE_FILES);
            let commit = self.commit(revision).filter(|_| self.listing != Listing::NamesOnly)?;
            return Some(self.tree(commit, cursor, &next));
        }
        if let Some(rest) = path.strip_prefix(&format!("/{MODEL}/resolve/")) {
            let (revision, file) = rest.split_once('/')?;
            let host = if is_lfs(file) { format!("http://localhost:{port}") } else { String::new() };
            let location = format!("location: {host}/files/{}/{file}\r\n", self.commit(revision)?);
            return Some(response("302 Found", &location, b""));
        }
        let (commit, file) = path.strip_prefix("/files/")?.split_once('/')?;
        let bytes = self.commits[commit.parse::<usize>().ok()?].get(file)?;
        let asked = request.from.zip(request.to);
        let asked = asked.map_or(bytes.len(), |(from, to)| to + 1 - from);
        if request.is_to_cdn && self.response_limit.is_some_and(|limit| asked > limit) {
            return Some(response("400 Bad Request", "", b"<h1>400</h1>"));
        }
        Some(ranged(bytes, request, self.cut_after.unwrap_or(bytes.len())))
    }

    fn commit(&self, revision: &str) -> Option<usize> {
        match revision {
            "main" => Some(self.commits.len() - 1),
            sha => sha.parse().ok().filter(|commit| *commit < self.commits.len()),
        }
    }

    fn summary(&self, commit: usize, with_blobs: bool) -> Vec<u8> {
        let sibling = |(name, bytes): (&String, &Vec<u8>)| {
            if with_blobs && self.listing == Listing::Full {
                entry(name, bytes, ["rfilename", "blobId", "sha256"])
            } else {
                json!({ "rfilename": name })
            }
        };
        let siblings: Value = self.commits[commit].iter().map(sibling).collect();
        let summary = json!({ "sha": format!("{commit:040}"), "private": false, "siblings": siblings });
        response("200 OK", "", summary.to_string().as_bytes())
    }

    fn tree(&self, commit: usize, cursor: usize, next: &str) -> Vec<u8> {
        let files = &self.commits[commit];
        let page = files.iter().skip(cursor).take(PAGE_FILES);
        let page: Value = page.map(|(name, bytes)| entry(name, bytes, ["path", "oid", "oid"])).collect();
        let link = if cursor + PAGE_FILES < files.len() {
            format!("link: <{next}>; rel=\"next\"\r\n")
        } else {
            String::new()
        };
        response("200 OK", &link, page.to_string().as_bytes())
    }
}

fn is_lfs(name: &str) -> bool {
    name.ends_with(".safetensors") || name.ends_with(".gguf")
}

fn entry(name: &str, bytes: &[u8], [path, blob, lfs_digest]: [&str; 3]) -> Value {
    // Of a large file git has only a pointer.
    let in_git: &[u8] = if is_lfs(name) { b"pointer" } else { bytes };
    let object = [format!("blob {}\0", in_git.len()).as_bytes(), in_git].concat();
    let id = hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &object).as_ref());
    let mut entry = json!({ path: name, blob: id, "size": bytes.len() });
    if is_lfs(name) {
        entry["lfs"] = json!({ lfs_digest: sha256(bytes), "size": bytes.len() });
    }
    entry
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes).as_ref())
}

pub(crate) fn response(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Announces the requested part of a file, and sends at most `sent` bytes of it.
pub(crate) fn ranged(bytes: &[u8], request: &Request, sent: usize) -> Vec<u8> {
    let len = bytes.len();
    let end = request.to.map_or(len, |to| len.min(to + 1));
    let rest = bytes.get(request.from.unwrap_or(0)..end).unwrap_or_default();
    let mut answer = match request.from {
        None => response("200 OK", "", rest),
        Some(_) if rest.is_empty() => response("416 Range Not Satisfiable", "", b""),
        Some(from) => response(
            "206 Partial Content",
            &format!("content-range: bytes {from}-{}/{len}\r\n", end - 1),
            rest,
        ),
    };
    answer.truncate(answer.len() - rest.len().saturating_sub(sent));
    answer
}
