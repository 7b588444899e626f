//! The client of an admin socket. While it waits it pings, so a frozen peer is detected on slow endpoints too.

use std::fmt::Display;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use pomona_common::sse::Decoder;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use crate::{AdminError, Endpoint, ErrorCode, Events, PING, Route, USER_HEADER};

/// Silence before a ping.
const PING_AFTER: Duration = Duration::from_secs(2);
/// Longer than a node waits for its coordinators, so that the node's own error arrives.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// A lost coordinator fails a call and its ping at once, and only the call's error says whether it changed anything.
const OWN_ERROR_WAIT: Duration = Duration::from_secs(1);
/// A month's usage or the audit log of a large cluster.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
const MAX_EVENT_BYTES: usize = 16 << 20;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(
        "cannot connect to this machine's coordinator or node ({0}): `pomona up` or `pomona node` starts it"
    )]
    Connect(io::Error),
    /// The process accepts connections, but does not even answer a ping.
    #[error(
        "this machine's coordinator or node does not respond: its process is stopped or hung, so restart it"
    )]
    Unresponsive,
    #[error("the coordinator is running, but sent no response within {} s: see `pomona logs` on its machine", .0.as_secs())]
    TimedOut(Duration),
    #[error("the connection to the coordinator was lost ({0}): check `pomona status`, then try again")]
    Disconnected(String),
    #[error("cannot read the coordinator's response ({0}): run the same version of Pomona on both machines")]
    Invalid(#[from] serde_json::Error),
    #[error(transparent)]
    Refused(#[from] AdminError),
}

impl ClientError {
    /// The code of a refusal.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused(error) => Some(error.code),
            _ => None,
        }
    }
}

fn disconnected(error: impl Display) -> ClientError {
    ClientError::Disconnected(error.to_string())
}

/// A response or an event.
#[derive(Debug, Clone)]
pub struct Reply<T> {
    pub value: T,
    /// Everything that was sent, with the fields that this version does not know.
    pub json: Value,
}

impl<T: DeserializeOwned> Reply<T> {
    fn parse(body: &[u8]) -> Result<Self, ClientError> {
        let json: Value = serde_json::from_slice(body)?;
        let value = T::deserialize(&json)?;
        Ok(Self { value, json })
    }
}

/// Calls the admin API, on a new connection each time.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    user: String,
}

impl Client {
    /// `user` is the name for the audit log.
    pub fn new(socket: impl Into<PathBuf>, user: impl Into<String>) -> Self {
        Self { socket: socket.into(), user: user.into() }
    }

    pub async fn call<Q: Serialize, R: DeserializeOwned, const N: usize>(
        &self,
        endpoint: &Endpoint<Q, R, N>,
        parameters: [&dyn Display; N],
        body: &Q,
    ) -> Result<Reply<R>, ClientError> {
        self.call_path(endpoint, &endpoint.path(parameters), body).await
    }

    /// As [`Self::call`], with the result of [`Endpoint::path`]. This future is `Send`, since it holds no `dyn Display`.
    pub async fn call_path<Q: Serialize, R: DeserializeOwned, const N: usize>(
        &self,
        endpoint: &Endpoint<Q, R, N>,
        path: &str,
        body: &Q,
    ) -> Result<Reply<R>, ClientError> {
        let route = endpoint.route;
        let request = self.request(route.method.as_str(), path, body)?;
        match self.send(request, route.timeout).await? {
            (status, body) if status.is_success() => Reply::parse(&body),
            (status, body) => Err(AdminError::from_response(status, &body).into()),
        }
    }

    /// Calls `each` for every event, until it breaks (`Some`) or the stream ends (`None`).
    pub async fn follow<Q: Serialize, E: DeserializeOwned, B, const N: usize>(
        &self,
        endpoint: &Endpoint<Q, Events<E>, N>,
        parameters: [&dyn Display; N],
        body: &Q,
        mut each: impl FnMut(Reply<E>) -> ControlFlow<B>,
    ) -> Result<Option<B>, ClientError> {
        let route = endpoint.route;
        let request = self.request(route.method.as_str(), &endpoint.path(parameters), body)?;
        let open = async {
            let response = self.open(request).await?;
            if response.status().is_success() {
                return Ok(response.into_body());
            }
            let (status, body) = read(response).await?;
            Err(AdminError::from_response(status, &body).into())
        };
        let mut stream = self.within(route.timeout, open).await?;
        let mut decoder = Decoder::<MAX_EVENT_BYTES>::default();
        // Silence leads to a ping and not to an error: a coordinator may only be busy.
        while let Some(frame) = self.while_alive(async { Ok(stream.frame().await) }).await? {
            let chunk = frame.map_err(disconnected)?.into_data().unwrap_or_default();
            let mut input = &chunk[..];
            while let Some(data) = decoder.next_event(&mut input).map_err(disconnected)? {
                if let ControlFlow::Break(result) = each(Reply::parse(data.as_bytes())?) {
                    return Ok(Some(result));
                }
            }
        }
        Ok(None)
    }

    /// Builds an untyped request. A body that serializes to null is left out.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Request<Body>, ClientError> {
        let body = match serde_json::to_vec(body)? {
            body if body == b"null" => Body::empty(),
            body => body.into(),
        };
        let request = Request::builder().method(method).uri(path);
        let request = request.header(USER_HEADER, &self.user).body(body);
        request.map_err(|error| AdminError::new(ErrorCode::BadRequest, error).into())
    }

    /// Sends an untyped request, and returns the response whatever its status.
    pub async fn send(
        &self,
        request: Request<Body>,
        limit: Duration,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        self.within(limit, async { read(self.open(request).await?).await }).await
    }

    /// A router that forwards requests to the socket, for the page on a node. It carries no streams.
    pub fn into_router(self) -> Router {
        Router::new().fallback(move |request: Request<Body>| async move {
            let (route, _) = Route::find(request.method().as_str(), request.uri().path())
                .ok_or_else(AdminError::unknown_route)?;
            match self.send(request, route.timeout).await {
                Ok((status, body)) => Ok((status, [(header::CONTENT_TYPE, "application/json")], body)),
                Err(ClientError::Refused(error)) => Err(error),
                Err(error) => Err(AdminError::new(ErrorCode::Unreachable, error)),
            }
        })
    }

    async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let result = timeout(limit, self.while_alive(work)).await;
        result.map_err(|_| ClientError::TimedOut(limit))?
    }

    async fn while_alive<T>(
        &self,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        tokio::select! {
            biased;
            result = work => result,
            error = self.ping_until_failure() => Err(error),
        }
    }

    async fn ping_until_failure(&self) -> ClientError {
        loop {
            sleep(PING_AFTER).await;
            if let Err(error) = self.ping().await {
                if error.code().is_some() {
                    sleep(OWN_ERROR_WAIT).await;
                }
                return error;
            }
        }
    }

    /// Fails if the peer is frozen, or is a node that reaches no coordinator.
    pub async fn ping(&self) -> Result<(), ClientError> {
        let ping = async { read(self.open(self.request("GET", PING.route.path, &())?).await?).await };
        match timeout(PING_TIMEOUT, ping).await {
            Err(_) | Ok(Err(ClientError::Unresponsive)) => Err(ClientError::Unresponsive),
            Ok(Ok((status @ StatusCode::SERVICE_UNAVAILABLE, body))) => {
                Err(AdminError::from_response(status, &body).into())
            }
            // A refusal is a sign of life too, and a process that ended fails the request itself.
            Ok(_) => Ok(()),
        }
    }

    /// Returns the response's head. Its body owns the connection, so dropping it closes that.
    async fn open(&self, mut request: Request<Body>) -> Result<Response<Body>, ClientError> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| match error.kind() {
            // The backlog is full: nothing accepts.
            io::ErrorKind::WouldBlock => ClientError::Unresponsive,
            _ => ClientError::Connect(error),
        })?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(disconnected)?;
        let mut driver = tokio::task::JoinSet::new();
        driver.spawn(connection);
        let host = header::HeaderValue::from_static("localhost");
        request.headers_mut().insert(header::HOST, host);
        let response = sender.send_request(request).await.map_err(disconnected)?;
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _ = &driver;
                frame
            }))
        }))
    }
}

async fn read(response: Response<Body>) -> Result<(StatusCode, Bytes), ClientError> {
    let status = response.status();
    let body = to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
    Ok((status, body.map_err(disconnected)?))
}

/// A [`Client`] for code outside a runtime.
#[derive(Debug)]
pub struct BlockingClient {
    client: Client,
    runtime: tokio::runtime::Runtime,
}

impl BlockingClient {
    pub fn new(client: Client) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { client, runtime })
    }

    /// Runs calls of the client to their end.
    pub fn run<T>(&self, calls: impl AsyncFnOnce(&Client) -> T) -> T {
        self.runtime.block_on(calls(&self.client))
    }
}

#[cfg(test)]
mod tests;
