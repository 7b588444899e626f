//! Downloads over HTTP that outlast outages. Only a file with a digest is resumed, since only a digest shows that its
//! pieces belong together.

mod local_file;
mod pieces;

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use ureq::Body;
use ureq::http::Response;

use super::agent::{Agent, CHECK_NETWORK, FailureKind};
use super::checksum::Checksum;
use super::crawl::CrawlDetector;
use super::retry::{Backoff, Retries, requested_delay};
use super::{Progress, PullError, without_secrets};
use local_file::{LocalFile, Writer};

/// Time after which a wait between attempts notices a cancellation.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);
const READ_BYTES: usize = 1 << 18;
/// Size limit of one downloaded file.
pub(super) const FILE_BYTES: u64 = 1 << 40;
/// Size limit of a list of files.
const LISTING_BYTES: u64 = 32 << 20;
/// Larger files are downloaded in ranges of this size: the hub's CDN refuses a response above 50 GB with status 400.
pub const RANGE_BYTES: u64 = 8 << 30;

/// A file at a server.
pub(super) struct RemoteFile {
    pub(super) url: String,
    /// File name in the local folder.
    pub(super) name: String,
    pub(super) size: Option<u64>,
    pub(super) checksum: Option<Checksum>,
}

/// A client of one server.
pub(super) struct Downloads {
    agent: Agent,
    token: Option<String>,
    /// Advice for a file that is refused.
    refused: &'static str,
    retries: Retries,
    /// A server that never answered gets few attempts: the machine is probably offline.
    has_answered: AtomicBool,
    /// Cleared for good once the server refuses a request for its load, or a further connection.
    allows_pieces: AtomicBool,
    /// Shared by all files, since a file's connection may crawl from its first byte.
    crawl: Mutex<CrawlDetector>,
    pub(super) cancel: CancellationToken,
    pub(super) range_bytes: u64,
}

/// A server's answer to the request for a file from some offset on.
pub(crate) enum Opened<R> {
    /// `start` is that offset, or 0 at a server without ranges.
    Body { start: u64, body: R },
    /// The server asks for this pause.
    Busy(Duration),
    /// The server lacks the file, or refuses it.
    Refused,
}

enum AttemptError {
    Transient {
        problem: String,
        /// For a server that never answered.
        advice: &'static str,
        requested_delay: Option<Duration>,
        /// The file is longer than ever before.
        has_advanced: bool,
    },
    Permanent(PullError),
}

fn transient(problem: impl ToString) -> AttemptError {
    transient_with(problem.to_string(), CHECK_NETWORK)
}

fn transient_with(problem: String, advice: &'static str) -> AttemptError {
    AttemptError::Transient { problem, advice, requested_delay: None, has_advanced: false }
}

pub(super) fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |meta| meta.len())
}

pub(super) fn header<'a, T>(response: &'a Response<T>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

impl Downloads {
    pub(super) fn new(token: Option<String>, refused: &'static str, retries: Retries) -> Self {
        Self {
            agent: Agent::new(&|name| std::env::var(name).ok()),
            token,
            refused,
            retries,
            has_answered: false.into(),
            allows_pieces: true.into(),
            crawl: Mutex::default(),
            cancel: CancellationToken::new(),
            range_bytes: RANGE_BYTES,
        }
    }

    pub(super) fn check_cancelled(&self) -> Result<(), PullError> {
        if self.cancel.is_cancelled() { Err(PullError::Cancelled) } else { Ok(()) }
    }

    fn sleep_unless_cancelled(&self, delay: Duration) -> Result<(), PullError> {
        let start = Instant::now();
        while let Some(left) = delay.checked_sub(start.elapsed()) {
            self.check_cancelled()?;
            std::thread::sleep(left.min(CANCEL_POLL_INTERVAL));
        }
        Ok(())
    }

    /// Reads a list of files. A status that a retry cannot change is the caller's to judge.
    pub(super) fn listing(&self, url: &str, accept: &str) -> Result<Response<Vec<u8>>, PullError> {
        self.with_retries(url, || {
            let (head, mut body) = self.request(url, &[("accept", accept)])?.into_parts();
            match body.with_config().limit(LISTING_BYTES).read_to_vec() {
                Ok(body) => Ok(Response::from_parts(head, body)),
                Err(error @ ureq::Error::BodyExceedsLimit(_)) => {
                    Err(AttemptError::Permanent(PullError::at(url, error.to_string())))
                }
                Err(error) => Err(transient(error)),
            }
        })
    }

    /// The length that the server announces for a file.
    pub(super) fn size(&self, url: &str) -> Option<u64> {
        let response = self.request(url, &[]).ok()?;
        // The file is too large for one response.
        if response.status() == 400 {
            let response = self.request(url, &[("range", "bytes=0-0")]).ok()?;
            let (_, size) = header(&response, "content-range")?.rsplit_once('/')?;
            return size.parse().ok();
        }
        response.body().content_length().filter(|_| response.status() == 200)
    }

    /// The tensors' names in a safetensors file; `None` if it has no header.
    pub(super) fn tensor_names(&self, url: &str) -> Result<Option<BTreeSet<String>>, PullError> {
        let range = format!("bytes=0-{}", pomona_store::header::START_BYTES - 1);
        self.with_retries(url, || {
            let response = self.request(url, &[("range", &range)])?;
            match response.status().as_u16() {
                200 | 206 => {
                    pomona_store::header::tensor_names(response.into_body().into_reader()).map_err(transient)
                }
                // The file is empty.
                416 => Ok(None),
                status => Err(AttemptError::Permanent(self.refusal(url, status))),
            }
        })
    }

    /// Opens a file at `from`. A wait that the server asks for is returned, since the caller has other sources.
    pub(super) fn open(&self, url: &str, from: u64) -> Result<Opened<impl Read + use<>>, PullError> {
        let attempt = || match self.request(url, &[("range", &range_header(from, None))]) {
            Err(AttemptError::Transient { requested_delay: Some(delay), .. }) => Ok(Err(delay)),
            outcome => outcome.map(Ok),
        };
        let response = match self.with_retries(url, attempt)? {
            Ok(response) => response,
            Err(delay) => return Ok(Opened::Busy(delay)),
        };

        let start = match response.status().as_u16() {
            200 => 0,
            206 if !is_misplaced(&response, from) => from,
            _ => return Ok(Opened::Refused),
        };
        Ok(Opened::Body { start, body: response.into_body().into_reader() })
    }

    pub(super) fn refusal(&self, url: &str, status: u16) -> PullError {
        match status {
            401 | 403 => PullError::at(url, format!("status {status}: {}", self.refused)),
            _ => PullError::at(url, format!("status {status}")),
        }
    }

    /// Downloads and verifies a file. A wrong one is removed.
    pub(super) fn fetch(
        &self,
        file: &RemoteFile,
        folder: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), PullError> {
        let path = folder.join(&file.name);
        let was_begun = length(&path) > 0;
        let mut attempt = || {
            let mut local = LocalFile::new(path.clone());
            self.download(file, &mut local, u64::MAX, progress)?;
            let verdict = file.checksum.as_ref().map_or(Ok(()), |checksum| local.verify(checksum));
            verdict.inspect_err(|_| drop(fs::remove_file(&path)))
        };
        match attempt() {
            // Its start may have been of another revision.
            Err(PullError::Damaged { .. }) if was_begun => attempt(),
            result => result,
        }
    }

    /// Downloads a file until at least `bytes` of it are on the disk, unverified.
    pub(super) fn fetch_start(
        &self,
        file: &RemoteFile,
        folder: &Path,
        bytes: u64,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), PullError> {
        self.download(file, &mut LocalFile::new(folder.join(&file.name)), bytes, progress)
    }

    fn download(
        &self,
        file: &RemoteFile,
        local: &mut LocalFile,
        bytes: u64,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), PullError> {
        let path = local.path.clone();
        let mut longest = length(&path);
        self.with_retries(&file.url, || {
            let mut result = self.append(file, local, bytes, progress);
            if let Err(AttemptError::Transient { has_advanced, .. }) = &mut result {
                *has_advanced = length(&path) > longest;
                longest = longest.max(length(&path));
            }
            result
        })
    }

    fn with_retries<T>(
        &self,
        url: &str,
        mut attempt: impl FnMut() -> Result<T, AttemptError>,
    ) -> Result<T, PullError> {
        let mut backoff = Backoff::default();
        loop {
            self.check_cancelled()?;
            let (problem, advice, requested_delay) = match attempt() {
                Ok(value) => return Ok(value),
                Err(AttemptError::Permanent(error)) => return Err(error),
                Err(AttemptError::Transient { problem, advice, requested_delay, has_advanced }) => {
                    if has_advanced {
                        backoff = Backoff::default();
                    }
                    (problem, advice, requested_delay)
                }
            };
            let is_offline =
                !self.has_answered.load(Ordering::Relaxed) && backoff.failures + 1 >= Retries::BRIEF.attempts;
            match backoff.next(self.retries, requested_delay).filter(|_| !is_offline) {
                Some(delay) => {
                    if delay >= Duration::from_secs(1) {
                        tracing::warn!(
                            problem,
                            seconds = delay.as_secs(),
                            "the download failed, retrying after a delay"
                        );
                    }
                    self.sleep_unless_cancelled(delay)?;
                }
                None if self.has_answered.load(Ordering::Relaxed) => {
                    return Err(PullError::Interrupted {
                        url: without_secrets(url),
                        problem: format!("{problem}, {} attempts", backoff.failures),
                    });
                }
                None => return Err(unreachable(url, problem, advice)),
            }
        }
    }

    fn append(
        &self,
        file: &RemoteFile,
        local: &mut LocalFile,
        bytes: u64,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), AttemptError> {
        let limit = file.size.unwrap_or(FILE_BYTES);
        let have = Some(length(&local.path)).filter(|have| file.checksum.is_some() && *have <= limit);
        let mut have = have.unwrap_or(0);
        if have > 0 && have >= bytes.min(limit) {
            return Ok(());
        }
        local.hash_up_to(have).map_err(AttemptError::Permanent)?;

        loop {
            let may_divide =
                file.checksum.is_some() && bytes >= limit && self.allows_pieces.load(Ordering::Relaxed);
            let rest = file.size.filter(|_| may_divide).map(|size| have..size);
            let mut pieces =
                rest.and_then(|rest| pieces::divide(rest, self.range_bytes)).map(Iterator::peekable);
            let first_end = pieces.as_mut().and_then(|pieces| Some(pieces.peek()?.end));
            let end = first_end.or_else(|| self.range_end(file, have));

            let response = self.request_range(file, &local.path, have, end)?;
            let is_range = response.status() == 206;
            let out = local.write_from(if is_range { have } else { 0 }).map_err(AttemptError::Permanent)?;
            let is_divided = is_range && pieces.is_some();
            match pieces.filter(|_| is_range) {
                Some(pieces) => self.receive_pieces((file, limit), out, (response, pieces), progress)?,
                None => self.receive(file, out, response, bytes, progress)?,
            }

            have = length(&local.path);
            let Some(size) = file.size.filter(|size| have < bytes.min(*size)) else {
                return Ok(());
            };
            if !is_divided && end != Some(have) {
                return Err(transient(format!("the body ended at {have} of {size} bytes")));
            }
        }
    }

    /// End of the range that begins at `from`; `None` for a file that fits one response.
    fn range_end(&self, file: &RemoteFile, from: u64) -> Option<u64> {
        let large_size = file.size.filter(|size| *size > self.range_bytes);
        large_size.map(|size| size.min(from.saturating_add(self.range_bytes)))
    }

    /// Appends a body until it ends, or until the file has `wanted` bytes.
    fn receive(
        &self,
        file: &RemoteFile,
        mut out: Writer<'_>,
        response: Response<Body>,
        wanted: u64,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), AttemptError> {
        let (limit, start) = (file.size.unwrap_or(FILE_BYTES), out.len());
        let mut done = start;
        let total = file.size.or_else(|| response.body().content_length()?.checked_add(done));
        let mut body = response.into_body().into_reader();
        let mut buffer = vec![0; READ_BYTES];
        while done < wanted {
            self.check_cancelled().map_err(AttemptError::Permanent)?;
            let began = Instant::now();
            let n = body.read(&mut buffer).map_err(transient)?;
            let waited = began.elapsed();
            if n == 0 {
                break;
            }
            done += n as u64;
            if done > limit {
                out.remove();
                let problem = "the file is larger than its announced size";
                return Err(AttemptError::Permanent(PullError::at(&file.url, problem)));
            }
            out.append(&buffer[..n]).map_err(AttemptError::Permanent)?;
            progress(Progress { file: file.name.clone(), done, total: total.unwrap_or(0) });

            let crawls = self.crawl.lock().note_read(n as u64, waited);
            if crawls && let Some(rest) = self.reconnect(file, done, self.range_end(file, start)) {
                body = rest.into_body().into_reader();
            }
        }
        Ok(())
    }

    /// Requests the rest of a response on a new connection. `None` if the file cannot be resumed or the server does not
    /// send that range: the old connection then goes on, which loses nothing and counts as no failed attempt.
    fn reconnect(&self, file: &RemoteFile, from: u64, end: Option<u64>) -> Option<Response<Body>> {
        if file.checksum.is_none() || end.or(file.size).is_some_and(|end| from >= end) {
            return None;
        }

        tracing::warn!(file = file.name, "the download has become very slow, trying a new connection");
        let response = self.request(&file.url, &[("range", &range_header(from, end))]).ok()?;
        (response.status() == 206 && !is_misplaced(&response, from)).then_some(response)
    }

    /// Returns a response with the whole file, or with its bytes from `from` to `end`, or else to its own end.
    fn request_range(
        &self,
        file: &RemoteFile,
        path: &Path,
        from: u64,
        end: Option<u64>,
    ) -> Result<Response<Body>, AttemptError> {
        let range = (from > 0 || end.is_some()).then(|| range_header(from, end));
        let response = match &range {
            Some(range) => self.request(&file.url, &[("range", range.as_str())])?,
            None => self.request(&file.url, &[])?,
        };
        let problem = match response.status().as_u16() {
            200 => return Ok(response),
            206 if is_misplaced(&response, from) => {
                "the server sent another range than the requested one".to_owned()
            }
            206 if range.is_some() => return Ok(response),
            416 => {
                let _ = fs::remove_file(path);
                return Err(transient("the server refused to resume"));
            }
            status => return Err(AttemptError::Permanent(self.refusal(&file.url, status))),
        };
        Err(AttemptError::Permanent(PullError::at(&file.url, problem)))
    }

    fn request(&self, url: &str, headers: &[(&str, &str)]) -> Result<Response<Body>, AttemptError> {
        let response = self.agent.get(url, self.token.as_deref(), headers);
        let response = response.map_err(|failure| {
            let is_offline =
                failure.kind == FailureKind::Timeout && !self.has_answered.load(Ordering::Relaxed);
            if is_offline || failure.kind == FailureKind::Lasting {
                AttemptError::Permanent(unreachable(url, failure.problem, failure.advice))
            } else {
                transient_with(failure.problem, failure.advice)
            }
        })?;
        self.has_answered.store(true, Ordering::Relaxed);
        let status = response.status().as_u16();
        if !matches!(status, 408 | 429 | 500..=599) {
            return Ok(response);
        }
        if matches!(status, 429 | 503) {
            self.allows_pieces.store(false, Ordering::Relaxed);
        }
        // The hub sends `RateLimit` with every answer.
        let rate_limit = header(&response, "ratelimit").filter(|_| status == 429);
        Err(AttemptError::Transient {
            problem: format!("status {status}"),
            advice: CHECK_NETWORK,
            requested_delay: requested_delay(rate_limit, header(&response, "retry-after")),
            has_advanced: false,
        })
    }
}

fn range_header(from: u64, end: Option<u64>) -> String {
    match end {
        Some(end) => format!("bytes={from}-{}", end.saturating_sub(1)),
        None => format!("bytes={from}-"),
    }
}

fn is_misplaced(response: &Response<Body>, from: u64) -> bool {
    header(response, "content-range").is_some_and(|sent| !sent.starts_with(&format!("bytes {from}-")))
}

fn unreachable(url: &str, problem: String, advice: &'static str) -> PullError {
    let origin = url::Url::parse(url).map(|url| url.origin().ascii_serialization());
    PullError::Unreachable { server: origin.unwrap_or_else(|_| without_secrets(url)), problem, advice }
}

#[cfg(test)]
mod tests;
