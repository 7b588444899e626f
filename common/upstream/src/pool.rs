//! Sends requests to one server over reused connections.

use std::error::Error;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::header::SERVER;
use hyper::http::Extensions;
use hyper::{Request, Response};
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::connect::{Connector, Used};
use crate::error::{Phase, UpstreamError};

/// Shorter than the 5 s after which uvicorn closes an idle connection. A request to a cloud is never sent twice.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_IDLE_CONNECTIONS: usize = 16;
/// Two megabits: a body with images has megabytes.
const MIN_UPLOAD_BYTES_PER_S: u64 = 256 * 1024;
/// Time for the end of a body after its last event.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

type Http = Client<Connector, Full<Bytes>>;

pub(crate) struct Pool {
    reusing: Http,
    /// Opens a connection for each request.
    fresh: Http,
    drains: Mutex<JoinSet<()>>,
}

/// Handling of a request whose reused connection closes before a response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnStale {
    /// Sends it once more, on a new connection.
    Resend,
    /// Fails, because the server may charge for it.
    Fail,
}

struct Failed {
    error: UpstreamError,
    was_reused: bool,
}

impl Pool {
    pub(crate) fn new(connector: Connector) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new());
        builder.pool_idle_timeout(IDLE_TIMEOUT);
        Self {
            reusing: builder.pool_max_idle_per_host(MAX_IDLE_CONNECTIONS).build(connector.clone()),
            fresh: builder.pool_max_idle_per_host(0).build(connector),
            drains: Mutex::default(),
        }
    }

    /// Returns the response once its status has come, within `limit` and the time for the upload.
    pub(crate) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        limit: Duration,
        on_stale: OnStale,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let upload = Duration::from_secs(request.body().size_hint().lower() / MIN_UPLOAD_BYTES_PER_S);
        let deadline = Instant::now() + upload + limit;
        let response = match attempt(&self.reusing, request.clone(), deadline).await {
            Err(Failed { error: UpstreamError::BrokeOff, was_reused: true })
                if on_stale == OnStale::Resend =>
            {
                attempt(&self.fresh, request, deadline).await
            }
            response => response,
        };
        response.map_err(|failed| failed.error)
    }

    /// Reads the rest of a complete answer in the background: only a body that has ended frees its connection.
    pub(crate) fn drain(&self, mut body: Incoming) {
        let mut drains = self.drains.lock();
        while drains.try_join_next().is_some() {}
        drains.spawn(async move {
            let rest = async { while let Some(Ok(_)) = body.frame().await {} };
            let _ = timeout(DRAIN_TIMEOUT, rest).await;
        });
    }
}

async fn attempt(
    http: &Http,
    mut request: Request<Full<Bytes>>,
    deadline: Instant,
) -> Result<Response<Incoming>, Failed> {
    let connection = capture_connection(&mut request);
    let error = match timeout_at(deadline, http.request(request)).await {
        Ok(Ok(response)) => {
            if let Some(used) = response.extensions().get::<Used>() {
                used.0.store(true, Ordering::Relaxed);
            }
            // llama-server promises keep-alive, and closes the connection after each stream.
            if response.headers().get(SERVER).is_some_and(|server| server == "llama.cpp")
                && let Some(connected) = connection.connection_metadata().as_ref()
            {
                connected.poison();
            }
            return Ok(response);
        }
        Ok(Err(error)) => translate(&error),
        Err(_) if connection.connection_metadata().is_none() => UpstreamError::Silent(Phase::Connect),
        Err(_) => UpstreamError::Silent(Phase::Status),
    };
    let mut extras = Extensions::new();
    if let Some(connected) = connection.connection_metadata().as_ref() {
        connected.get_extras(&mut extras);
    }
    let used = extras.get::<Used>();
    let was_reused = used.is_some_and(|used| used.0.load(Ordering::Relaxed));
    Err(Failed { error, was_reused })
}

fn translate(error: &legacy::Error) -> UpstreamError {
    let source = error.source();
    if let Some(of_connector) = source.and_then(|source| source.downcast_ref::<UpstreamError>()) {
        return of_connector.clone();
    }
    match source.and_then(|source| source.downcast_ref::<hyper::Error>()) {
        Some(error) if error.is_parse() => UpstreamError::Garbage("malformed HTTP".to_owned()),
        _ => UpstreamError::BrokeOff,
    }
}
