//! The HTTP server: limits on connections, headers and time. With TLS, one port serves both: a connection's first
//! byte tells which it is, and plain HTTP is served only to this machine.

mod client_stream;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::HOST;
use axum::http::uri::Authority;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use pomona_common::lasting::EndOnPanic;
use pomona_common::limits;
use pomona_link::https::Tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use self::client_stream::ClientStream;
use crate::http::error::{Dialect, ErrorReply};
use crate::http::routes::is_batch_api;

/// The first byte of a TLS connection. No HTTP method begins with it.
const TLS_HANDSHAKE_RECORD: u8 = 22;
/// Time that running responses have after a stop.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Marks a request whose connection began on this machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FromThisMachine;

/// Marks a request that came over TLS.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OverTls;

/// Lets responses without an end of their own end when the server stops.
#[derive(Debug, Clone)]
pub(crate) struct Stopping(watch::Receiver<bool>);

impl Stopping {
    pub(crate) async fn wait(mut self) {
        let _ = self.0.wait_for(|is_stopping| *is_stopping).await;
    }
}

/// A running server; dropping it cuts every connection.
#[derive(Debug)]
pub struct HttpServer {
    task: JoinSet<()>,
    stop: watch::Sender<bool>,
}

impl HttpServer {
    /// Serves `router` on connections that `listener` accepts.
    pub fn start(listener: TcpListener, router: Router, tls: Option<Tls>) -> Self {
        let (stop, stopped) = watch::channel(false);
        let mut task = JoinSet::new();
        if let Some(listener) = same_in_ipv6(&listener) {
            task.spawn(serve(listener, router.clone(), tls.clone(), stopped.clone()));
        }
        task.spawn(serve(listener, router, tls, stopped));
        Self { task, stop }
    }

    /// Stops accepting, and returns when all responses have finished or after five seconds.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        while self.task.join_next().await.is_some() {}
    }
}

/// Binds a port with a backlog for a crowd: a connection that finds the backlog full waits a second for its next try,
/// or is reset. The system caps the backlog at its `somaxconn`, which is 128 on macOS.
///
/// # Errors
/// The address is taken, or not this machine's.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(limits::HTTP_CONNECTIONS as u32)
}

/// `localhost` is `::1` to many programs. It is no fault if that port is taken, or there is no IPv6.
fn same_in_ipv6(listener: &TcpListener) -> Option<TcpListener> {
    let address = listener.local_addr().ok()?;
    let is_loopback = address.ip() == Ipv4Addr::LOCALHOST;
    is_loopback.then(|| listen((Ipv6Addr::LOCALHOST, address.port()).into()))?.ok()
}

/// The address that was meant by one with doubled slashes, a doubled or missing `/v1`, or a slash at its end.
fn tidied(uri: &Uri) -> Option<Uri> {
    const BELOW_V1: [&str; 9] = [
        "batches",
        "chat",
        "completions",
        "embeddings",
        "files",
        "messages",
        "models",
        "rerank",
        "responses",
    ];
    let mut parts: Vec<&str> = uri.path().split('/').filter(|part| !part.is_empty()).collect();
    parts.dedup_by(|part, before| *part == "v1" && *before == "v1");
    if parts.first().is_some_and(|first| BELOW_V1.contains(first)) {
        parts.insert(0, "v1");
    }
    let mut path = format!("/{}", parts.join("/"));
    if path == uri.path() {
        return None;
    }
    if let Some(query) = uri.query() {
        path = format!("{path}?{query}");
    }
    path.parse().ok()
}

async fn serve(listener: TcpListener, router: Router, tls: Option<Tls>, stopped: watch::Receiver<bool>) {
    let _lasting = EndOnPanic;
    let permits = Arc::new(Semaphore::new(limits::HTTP_CONNECTIONS));
    let mut connections = JoinSet::new();
    let mut stop = stopped.clone();
    loop {
        let permit = tokio::select! {
            permit = permits.clone().acquire_owned() => permit,
            _ = stop.changed() => break,
        };
        let socket = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => socket,
                Err(error) => {
                    // Out of file descriptors, most likely: wait for some to close.
                    tracing::warn!(%error, lasting = true, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            },
            _ = stop.changed() => break,
        };
        while connections.try_join_next().is_some() {}
        // Tokens are small writes, which must not wait to be merged.
        let _ = socket.set_nodelay(true);
        let ends = socket.peer_addr().ok().zip(socket.local_addr().ok());
        let connection = Connection {
            router: router.clone(),
            tls: tls.clone(),
            stopping: Stopping(stopped.clone()),
            is_local: ends.is_some_and(|(peer, own)| peer.ip().is_loopback() || peer.ip() == own.ip()),
        };
        connections.spawn(async move {
            let _permit = permit;
            Box::pin(connection.run(socket)).await;
        });
    }
    let finish = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_GRACE, finish).await.is_err() {
        connections.shutdown().await;
    }
}

/// One accepted connection. Its handshake runs in its own task, so it never delays the listener.
struct Connection {
    router: Router,
    tls: Option<Tls>,
    stopping: Stopping,
    is_local: bool,
}

impl Connection {
    async fn run(mut self, socket: TcpStream) {
        let Some(tls) = self.tls.take() else {
            return self.serve_http(Box::new(socket), false).await;
        };
        let opened = tokio::select! {
            opened = open(socket, &tls) => opened,
            () = self.stopping.clone().wait() => return,
        };
        match opened {
            Ok((stream, is_tls)) => {
                if !is_tls && !self.is_local {
                    self.router = Router::new().fallback(tls_required);
                }
                self.serve_http(stream, is_tls).await;
            }
            Err(error) => tracing::debug!(%error, "a connection ended before its first request"),
        }
    }

    async fn serve_http(self, stream: Box<dyn Transport>, is_tls: bool) {
        let routes = TowerToHyperService::new(self.router);
        let (is_local, stopping) = (self.is_local, self.stopping.clone());
        let is_transfer = Arc::new(AtomicBool::new(false));
        let stream = ClientStream::new(stream, is_transfer.clone());
        let service = service_fn(move |mut request: Request<Incoming>| {
            if let Some(uri) = tidied(request.uri()) {
                *request.uri_mut() = uri;
            }
            is_transfer.store(is_batch_api(request.uri().path()), Ordering::Relaxed);
            if is_local {
                request.extensions_mut().insert(FromThisMachine);
            }
            if is_tls {
                request.extensions_mut().insert(OverTls);
            }
            request.extensions_mut().insert(stopping.clone());
            routes.call(request)
        });
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits::HEADER_READ_TIMEOUT)
            .max_buf_size(4 * limits::HEADER_BYTES)
            .max_headers(limits::HEADER_COUNT)
            .half_close(false)
            .serve_connection(TokioIo::new(stream), service);
        let ended = tokio::select! {
            ended = &mut connection => Some(ended.is_ok()),
            () = self.stopping.wait() => None,
        };
        match ended {
            Some(true) => {
                let stream = connection.into_parts().io.into_inner();
                stream.linger().await;
            }
            // The client went away or broke the protocol.
            Some(false) => {}
            None => {
                Pin::new(&mut connection).graceful_shutdown();
                let _ = connection.await;
            }
        }
    }
}

/// A socket, with or without TLS.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Transport for S {}

/// Completes a handshake if the client begins one, and returns whether it did.
async fn open(socket: TcpStream, tls: &Tls) -> io::Result<(Box<dyn Transport>, bool)> {
    let mut first = [0];
    tokio::time::timeout(limits::HEADER_READ_TIMEOUT, socket.peek(&mut first)).await??;
    let is_tls = first == [TLS_HANDSHAKE_RECORD];
    let stream: Box<dyn Transport> =
        if is_tls { Box::new(tls.accept(socket).await?) } else { Box::new(socket) };
    Ok((stream, is_tls))
}

/// Refuses without a redirect, which would hide from the user that every request first sends its key in the clear.
async fn tls_required(uri: Uri, headers: HeaderMap) -> Response<Body> {
    let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let host = host.as_ref().map_or("HOST:PORT", Authority::as_str);
    let message = format!(
        "this endpoint requires TLS from other machines: use https://{host}/v1, and trust the certificate from its \
         operator's `pomona tls root`"
    );
    ErrorReply::new(StatusCode::BAD_REQUEST, "tls_required", message).respond(Dialect::of_path(uri.path()))
}

#[cfg(test)]
mod tests {
    use pomona_common::ClusterId;
    use pomona_link::Authority;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn with_tls_plain_http_is_served_only_to_this_machine() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
        let tls = Tls::from_authority(Arc::new(authority), vec!["studio".into()]).unwrap();
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let (_stop, stopped) = watch::channel(false);
        for (tls, is_local, status, body) in [
            (Some(tls.clone()), true, "HTTP/1.1 200", "served"),
            (Some(tls), false, "HTTP/1.1 400", "https://a/v1"),
            (None, false, "HTTP/1.1 200", "served"),
        ] {
            let connection = Connection {
                router: Router::new().fallback(async || "served"),
                tls,
                stopping: Stopping(stopped.clone()),
                is_local,
            };
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let request = b"GET /v1/models HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
            client.write_all(request).await.unwrap();
            Box::pin(connection.run(listener.accept().await.unwrap().0)).await;
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with(status) && response.contains(body), "{response}");
        }
    }

    #[test]
    fn near_miss_paths_are_normalised() -> Result<(), hyper::http::uri::InvalidUri> {
        for (written, meant) in [
            ("/v1//chat/completions", "/v1/chat/completions"),
            ("//chat/completions", "/v1/chat/completions"),
            ("/v1/v1/messages?beta=true", "/v1/messages?beta=true"),
            ("/batch/v1/v1/responses/", "/batch/v1/responses"),
            ("/models/", "/v1/models"),
        ] {
            assert_eq!(tidied(&written.parse()?), Some(meant.parse()?), "{written}");
        }
        for right in ["/", "/v1/models/org/a", "/batch/v1/chat/completions", "/metrics"] {
            assert_eq!(tidied(&right.parse()?), None, "{right}");
        }
        Ok(())
    }
}
