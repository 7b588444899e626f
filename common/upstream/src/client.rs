//! One server: admission and requests.

pub(crate) mod answer;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{Method, Request, Response};
use parking_lot::{Mutex, MutexGuard};
use pomona_common::policy::cloud::SPILLED_HEADER;
use pomona_common::{ServerAddress, TextRequest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use serde_json::Value;

use crate::body::{INFILL, body, is_document};
use crate::breaker::Breaker;
use crate::client::answer::{CompletionStream, accepted, document};
use crate::connect::Connector;
use crate::error::UpstreamError;
use crate::pool::{OnStale, Pool};
use crate::proxy::Proxy;
use crate::rate::Rate;
use crate::timeouts::Timeouts;

const JSON: &str = "application/json";

/// How a server is asked.
pub struct Settings {
    pub address: ServerAddress,
    /// Its API key, if it wants one.
    pub key: Option<String>,
    /// Answers under way at once.
    pub parallel: usize,
    /// Requests, and tokens of prompts and answers, in a minute.
    pub rate: Rate,
    pub timeouts: Timeouts,
    /// Whether it is left alone for a while when it fails.
    pub left_alone: bool,
    /// Certificates (PEM) of authorities beside [the usual ones](crate::trusted_roots).
    pub authorities: Option<Vec<u8>>,
    pub proxy: Proxy,
    /// Its name for the longest answer: `max_tokens`, or `max_completion_tokens`.
    pub max_tokens_field: String,
}

/// A server. Clones share it.
#[derive(Clone)]
pub struct Client(Arc<Shared>);

struct Shared {
    address: ServerAddress,
    authorization: Option<HeaderValue>,
    parallel: usize,
    slots: Arc<Semaphore>,
    pool: Pool,
    max_tokens_field: String,
    timeouts: Timeouts,
    left_alone: bool,
    breaker: Mutex<Breaker>,
    rate: Mutex<Rate>,
    began: Instant,
}

impl Client {
    /// Opens nothing yet.
    ///
    /// # Errors
    /// A key, certificate or proxy that cannot be one.
    pub fn new(settings: Settings) -> Result<Self, String> {
        let authorization = match settings.key {
            None => None,
            Some(key) => {
                let mut value = HeaderValue::from_str(&format!("Bearer {}", key.trim())).map_err(|_| {
                    "its API key has characters that are invalid in an HTTP header".to_owned()
                })?;
                value.set_sensitive(true);
                Some(value)
            }
        };
        let connector = Connector::new(&settings.address, settings.authorities.as_deref(), &settings.proxy)?;
        let pool = Pool::new(connector);
        Ok(Self(Arc::new(Shared {
            address: settings.address,
            authorization,
            parallel: settings.parallel,
            slots: Arc::new(Semaphore::new(settings.parallel)),
            pool,
            max_tokens_field: settings.max_tokens_field,
            timeouts: settings.timeouts,
            left_alone: settings.left_alone,
            breaker: Mutex::default(),
            rate: Mutex::new(settings.rate),
            began: Instant::now(),
        })))
    }

    pub fn address(&self) -> &ServerAddress {
        &self.0.address
    }

    /// Number of requests in flight.
    pub fn under_way(&self) -> usize {
        self.0.parallel - self.0.slots.available_permits()
    }

    /// Remaining time that it gets no requests, if it failed lately.
    pub fn left_alone(&self) -> Option<Duration> {
        self.0.breaker().left_alone(self.0.began.elapsed())
    }

    /// Asks for a document below its base.
    ///
    /// # Errors
    /// It is not reached, refuses, or sends something else.
    pub async fn get(&self, path: &str) -> Result<Value, UpstreamError> {
        self.get_at(&format!("{}{path}", self.0.address.base)).await
    }

    /// Asks for a document at this path, wherever its base is.
    ///
    /// # Errors
    /// As above.
    pub async fn get_at(&self, path: &str) -> Result<Value, UpstreamError> {
        let request = self.0.request(path, JSON, None)?;
        let limit = self.0.timeouts.first_text(0);
        document(self.0.pool.send(request, limit, OnStale::Resend).await?).await
    }

    /// Posts a document to this path of an adopted server, which may prefill `prompt_tokens` before it answers.
    ///
    /// # Errors
    /// As above.
    pub async fn post_at(
        &self,
        path: &str,
        body: &Value,
        prompt_tokens: u32,
    ) -> Result<Value, UpstreamError> {
        let request = self.0.request(path, JSON, Some(body))?;
        let limit = self.0.timeouts.first_text(prompt_tokens);
        document(self.0.pool.send(request, limit, self.0.on_stale()).await?).await
    }

    /// Reserves a slot for a request of at most `tokens` tokens.
    ///
    /// # Errors
    /// It is left alone, or has enough to do.
    pub fn turn(&self, tokens: u64) -> Result<Turn, UpstreamError> {
        let busy = || UpstreamError::Busy(self.0.parallel);
        let slot = self.0.slots.clone().try_acquire_owned().map_err(|_| busy())?;
        let now = self.0.began.elapsed();
        let mut breaker = self.0.breaker();
        let asked = breaker.asked_for_it();
        let is_trial = breaker.admit(now).map_err(|left| {
            if asked { UpstreamError::Overloaded(left) } else { UpstreamError::CircuitOpen(left) }
        })?;
        drop(breaker);
        let mut turn =
            Turn { client: self.clone(), outcome_recorded: false, is_trial, number: 0, _slot: slot };
        // When refused, dropping `turn` tells the breaker.
        turn.number = self.0.rate().admit(now, tokens).map_err(UpstreamError::RateLimited)?;
        Ok(turn)
    }
}

impl Shared {
    fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock()
    }

    fn rate(&self) -> MutexGuard<'_, Rate> {
        self.rate.lock()
    }

    /// A POST of `body`, or a GET without one.
    fn request(
        &self,
        path: &str,
        accepted: &str,
        body: Option<&Value>,
    ) -> Result<Request<Full<Bytes>>, UpstreamError> {
        let scheme = if self.address.tls { "https" } else { "http" };
        let mut request = Request::builder()
            .uri(format!("{scheme}://{}{path}", self.address.authority()))
            .header(USER_AGENT, concat!("pomona/", env!("CARGO_PKG_VERSION")))
            .header(SPILLED_HEADER, "1")
            .header(ACCEPT, accepted);
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.clone());
        }
        let request = match body {
            Some(body) => {
                request.method(Method::POST).header(CONTENT_TYPE, JSON).body(Full::from(body.to_string()))
            }
            None => request.body(Full::default()),
        };
        request.map_err(|error| UpstreamError::Unreachable(error.to_string()))
    }

    fn on_stale(&self) -> OnStale {
        match self.timeouts {
            Timeouts::Cloud { .. } => OnStale::Fail,
            Timeouts::Adopted(_) => OnStale::Resend,
        }
    }
}

/// Permission for one request. Dropping it does not judge the server.
pub struct Turn {
    client: Client,
    /// Whether the breaker was told.
    outcome_recorded: bool,
    /// Whether it is the breaker's trial request.
    is_trial: bool,
    /// Among the requests of its minute.
    number: u64,
    _slot: OwnedSemaphorePermit,
}

impl Turn {
    /// Sends a request; returns once the answer begins.
    ///
    /// # Errors
    /// It is not reached, refuses, or sends something else.
    pub async fn ask(mut self, ask: &TextRequest, model: &str) -> Result<CompletionStream, UpstreamError> {
        let server = &self.client.0;
        let build = || body(ask, model, &server.max_tokens_field);
        let (path, whole) = build();
        let first_text = server.timeouts.first_text(ask.prompt_tokens);
        let mut response = self.response(path, whole, first_text).await;
        // Agents send an effort to every model, and some servers refuse it for one that does not reason.
        if response.as_ref().is_err_and(UpstreamError::is_effort_refused) {
            let (_, mut reduced) = build();
            if reduced.as_object_mut().and_then(|fields| fields.remove("reasoning_effort")).is_some() {
                response = self.response(path, reduced, first_text).await;
            }
        }
        match response {
            Ok(response) => match CompletionStream::of(response, self, path, first_text).await {
                Ok(answer) => Ok(answer),
                Err((mut turn, error)) => {
                    turn.failed(&error);
                    Err(error)
                }
            },
            Err(error) => {
                self.failed(&error);
                Err(error)
            }
        }
    }

    async fn response(
        &self,
        path: &str,
        body: Value,
        limit: Duration,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let server = &self.client.0;
        let media_type = if is_document(path) { JSON } else { "text/event-stream" };
        let base = server.address.base.as_str();
        let base = base.strip_suffix("/v1").filter(|_| path == INFILL).unwrap_or(base);
        let request = server.request(&format!("{base}{path}"), media_type, Some(&body))?;
        drop(body);
        accepted(server.pool.send(request, limit, server.on_stale()).await?).await
    }

    pub(crate) fn drain(&self, body: Incoming) {
        self.client.0.pool.drain(body);
    }

    /// What the answer took, by the server's own count.
    pub(crate) fn took(&self, tokens: u64) {
        self.client.0.rate().took(self.number, tokens);
    }

    pub(crate) fn timeouts(&self) -> Timeouts {
        self.client.0.timeouts
    }

    pub(crate) fn began(&mut self) {
        self.client.0.breaker().began(std::mem::take(&mut self.is_trial));
    }

    pub(crate) fn succeeded(&mut self) {
        self.outcome_recorded = true;
        self.client.0.breaker().succeeded();
    }

    pub(crate) fn failed(&mut self, error: &UpstreamError) {
        if error.is_ill() && self.client.0.left_alone {
            self.outcome_recorded = true;
            let now = self.client.0.began.elapsed();
            let mut breaker = self.client.0.breaker();
            breaker.failed(self.is_trial, now, error.retry_after());
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.outcome_recorded {
            self.client.0.breaker().gave_up(self.is_trial);
        }
    }
}
