//! A client of `/v1/files` and `/v1/batches` that repeats calls while the cluster is out of reach.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use indicatif::ProgressBar;
use serde_json::Value;
use ureq::http::{Response, StatusCode};
use ureq::{Body, RequestBuilder, SendBody};

use super::Endpoint;
use crate::terminal::progress::Progress;

/// Longest silence of a call that the cluster answers from its state.
const QUERY_SILENCE: Duration = Duration::from_secs(30);
/// The same while it validates a file, or copies it between machines.
const TRANSFER_SILENCE: Duration = Duration::from_mins(15);
/// Outlasts the election of a leader.
const SHORT_OUTAGE: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

enum Failure {
    Temporary(anyhow::Error),
    Final(anyhow::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Final(anyhow!(error).context("cannot use a temporary file"))
    }
}

pub(crate) struct BatchClient<'a> {
    endpoint: &'a Endpoint,
    progress: &'a Progress,
    /// How long a call is repeated.
    pub(crate) retry_timeout: Duration,
    /// An endpoint that has never answered is not started, and waiting does not help.
    has_answered: Cell<bool>,
}

impl<'a> BatchClient<'a> {
    pub(crate) fn new(endpoint: &'a Endpoint, progress: &'a Progress) -> Self {
        Self { endpoint, progress, retry_timeout: SHORT_OUTAGE, has_answered: Cell::new(false) }
    }

    pub(crate) fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.retry(|| {
            let mut request = self.prepared(self.endpoint.agent.get(self.url(path)), QUERY_SILENCE);
            if let Some(secret) = self.owner_secret() {
                request = request.header(pomona_api::OWNER_HEADER, secret);
            }
            self.json(request.call())
        })
    }

    /// A repeated call has one effect, because all attempts carry one idempotency key.
    pub(crate) fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let key = random_token()?;
        self.retry(|| {
            let request = self.prepared(self.endpoint.agent.post(self.url(path)), TRANSFER_SILENCE);
            self.json(request.header("idempotency-key", &key).send_json(body))
        })
    }

    /// A file that is gone already is no error.
    pub(crate) fn delete_file(&self, id: &str) -> anyhow::Result<()> {
        self.retry(|| match self.send_delete(id) {
            Ok(response) if response.status() == StatusCode::NOT_FOUND => Ok(()),
            sent => self.accepted(sent).map(drop),
        })
    }

    /// Tries once: a file that stays expires by itself.
    pub(crate) fn discard_file(&self, id: &str) {
        drop(self.send_delete(id));
    }

    fn send_delete(&self, id: &str) -> Result<Response<Body>, ureq::Error> {
        let request = self.endpoint.agent.delete(self.url(&format!("files/{id}")));
        self.prepared(request, QUERY_SILENCE).call()
    }

    /// Returns the file's id. `name` needs no escaping.
    pub(crate) fn upload(&self, name: &'static str, mut file: &File) -> anyhow::Result<String> {
        let boundary = random_token()?;
        let part = format!("--{boundary}\r\nContent-Disposition: form-data; name=");
        let head = format!("{part}\"purpose\"\r\n\r\nbatch\r\n{part}\"file\"; filename=\"{name}\"\r\n\r\n");
        let tail = format!("\r\n--{boundary}--\r\n");
        let length = file.metadata()?.len() + (head.len() + tail.len()) as u64;
        let uploaded = self.retry(|| {
            file.rewind()?;
            let bar = self.bar("uploading", Some(length));
            let mut form = bar.wrap_read(head.as_bytes().chain(file).chain(tail.as_bytes()));
            let request = self
                .prepared(self.endpoint.agent.post(self.url("files")), TRANSFER_SILENCE)
                .header("content-length", length)
                .content_type(format!("multipart/form-data; boundary={boundary}"));
            let sent = request.send(SendBody::from_reader(&mut form));
            bar.finish_and_clear();
            self.json(sent)
        })?;
        Ok(uploaded["id"].as_str().context("the uploaded file has no id")?.to_owned())
    }

    /// Returns a temporary file without a name, at its beginning.
    pub(crate) fn download(&self, id: &str) -> anyhow::Result<File> {
        self.retry(|| {
            let request = self.endpoint.agent.get(self.url(&format!("files/{id}/content")));
            let body = self.accepted(self.prepared(request, TRANSFER_SILENCE).call())?.into_body();
            let mut file = tempfile::tempfile()?;
            let bar = self.bar("downloading", body.content_length());
            let copied = io::copy(&mut bar.wrap_read(body.into_reader()), &mut file);
            bar.finish_and_clear();
            match copied {
                Ok(_) => Ok(file.rewind().map(|()| file)?),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(error.into()),
                Err(error) => Err(Failure::Temporary(anyhow!(error).context("the download was cut"))),
            }
        })
    }

    /// Lets this machine's endpoint list the jobs that have no key. Without it, the endpoint's refusal says what to do.
    fn owner_secret(&self) -> Option<String> {
        if self.endpoint.is_remote {
            return None;
        }
        pomona_api::owner_secret(&self.endpoint.config.state).ok()
    }

    fn bar(&self, message: &'static str, length: Option<u64>) -> ProgressBar {
        let bar = self.progress.bytes().with_message(message);
        bar.set_length(length.unwrap_or_default());
        bar
    }

    fn url(&self, path: &str) -> String {
        format!("{}/{path}", self.endpoint.base)
    }

    fn prepared<B>(&self, request: RequestBuilder<B>, silence: Duration) -> RequestBuilder<B> {
        let config = self.endpoint.with_key(request).config();
        config.timeout_per_read(Some(silence)).timeout_per_write(Some(silence)).build()
    }

    fn json(&self, sent: Result<Response<Body>, ureq::Error>) -> Result<Value, Failure> {
        let value = self.accepted(sent)?.body_mut().read_json();
        value.map_err(|error| Failure::Temporary(self.endpoint.failure(error)))
    }

    fn accepted(&self, sent: Result<Response<Body>, ureq::Error>) -> Result<Response<Body>, Failure> {
        let response = sent.map_err(|error| {
            if self.has_answered.get() {
                Failure::Temporary(self.endpoint.failure(error))
            } else {
                Failure::Final(self.endpoint.failure(error))
            }
        })?;
        self.has_answered.set(true);
        let is_final = response.headers().get("x-should-retry").is_some_and(|value| value == "false");
        let status = response.status();
        let is_temporary = !is_final && (status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS);
        self.endpoint.checked(response).map_err(if is_temporary {
            Failure::Temporary
        } else {
            Failure::Final
        })
    }

    fn retry<T>(&self, mut call: impl FnMut() -> Result<T, Failure>) -> anyhow::Result<T> {
        let (mut failing_since, mut shown) = (None::<Instant>, String::new());
        loop {
            let error = match call() {
                Ok(value) => return Ok(value),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Temporary(error)) => error,
            };
            ensure!(failing_since.get_or_insert_with(Instant::now).elapsed() < self.retry_timeout, error);
            let reason = format!("trying again: {error:#}");
            if reason != shown {
                self.progress.inform(&reason);
                shown = reason;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

fn random_token() -> anyhow::Result<String> {
    let mut bits = [0; 16];
    getrandom::fill(&mut bits).context("the system's random number generator failed")?;
    Ok(pomona_common::hex::encode(bits))
}
