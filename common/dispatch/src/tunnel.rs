//! Both ends of an [admin call](pomona_common::protocol::admin) or a [batch call](pomona_common::protocol::batch_call):
//! HTTP from a node to a coordinator, on one stream of their session. Streamed bodies pass in constant memory.

#[cfg(test)]
mod tests;

use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::{Response, header::CONTENT_TYPE};
use futures_util::{StreamExt, stream};
use pomona_common::limits::TRANSFER_WRITE_TIMEOUT;
use pomona_common::protocol::admin::{AdminFrame, DATA_BYTES};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_link::{FrameReceiver, FrameSender, LinkError, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// A node sends `Proceed` one round trip after `Ready`.
const PROCEED_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a coordinator says that its handler of a batch call still works.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_mins(1);

/// The two encodings of heads and bodies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// The content type is the only header, and a body is `Data` frames.
    Admin,
    /// All headers pass, and a body is plain bytes that wait behind the session's tokens.
    Batch,
}

/// The node's end of a call that a coordinator has accepted.
#[derive(Debug)]
pub struct AcceptedCall {
    send: FrameSender,
    receive: FrameReceiver,
}

impl AcceptedCall {
    /// Sends a call. Returns `None` unless the coordinator accepts it in time, so that another one can be tried.
    pub async fn offer(session: &Session, request: &StreamRequest, within: Duration) -> Option<Self> {
        let offer = async {
            let (mut send, mut receive) = session.open().await.ok()?;
            send.send(request).await.ok()?;
            let first = receive.next::<AdminFrame>().await.ok()?;
            (first == Some(AdminFrame::Ready)).then_some(Self { send, receive })
        };
        timeout(within, offer).await.ok()?
    }

    /// Tells the coordinator to run an admin call, and returns the response.
    ///
    /// # Errors
    /// The coordinator was lost before its response began. It may have run the call.
    pub async fn confirm(mut self, head_timeout: Duration) -> Result<Response<Body>, LinkError> {
        self.send.send(&AdminFrame::Proceed).await?;
        self.send.finish();
        let AdminFrame::Head { status, content_type } =
            self.receive.expect::<AdminFrame>(head_timeout).await?
        else {
            return Err(closed("the coordinator sent no response"));
        };
        let body = received_body(Framing::Admin, self.receive, ());
        let response = Response::builder().header(CONTENT_TYPE, content_type);
        response.status(status).body(body).map_err(closed)
    }

    /// Sends the body of a batch call, and returns the response. `guard` lives as long as the response's body.
    ///
    /// # Errors
    /// The coordinator was lost before its response began.
    pub async fn exchange(self, body: Body, guard: impl Send + 'static) -> Result<Response<Body>, LinkError> {
        let Self { send, mut receive } = self;
        let upload = async {
            // The response explains a failure: the handler has refused the body, or sees that it was cut.
            let _ = send_body(Framing::Batch, body, send).await;
            std::future::pending().await
        };
        let head = async {
            loop {
                match receive.expect::<AdminFrame>(HEARTBEAT_TIMEOUT).await {
                    Ok(AdminFrame::Ready) => {}
                    other => return other,
                }
            }
        };
        let head = tokio::select! {
            never = upload => never,
            head = head => head,
        };
        let AdminFrame::HeadWith { status, headers } = head? else {
            return Err(closed("the coordinator sent no response"));
        };
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(name, value);
        }
        let body = received_body(Framing::Batch, receive, guard);
        response.body(body).map_err(closed)
    }
}

/// Runs `handler` once the node confirms its admin call, and streams the response until either side ends it.
///
/// # Errors
/// The node did not confirm the call, `access_lost` cut a streamed response, or the response could not be sent.
pub async fn serve_admin_call<F: Future<Output = Response<Body>>>(
    mut send: FrameSender,
    mut receive: FrameReceiver,
    handler: impl FnOnce() -> F,
    access_lost: impl Future<Output = ()>,
) -> Result<(), LinkError> {
    send.send(&AdminFrame::Ready).await?;
    if receive.expect::<AdminFrame>(PROCEED_TIMEOUT).await? != AdminFrame::Proceed {
        return Err(closed("the node did not confirm its admin call"));
    }
    let given_up = send.given_up();
    let respond = async {
        let response = handler().await;
        // Revocation cuts only streams, so a call that revokes its own grant still gets its response.
        let is_stream = response.body().size_hint().exact().is_none();
        tokio::select! {
            biased;
            () = access_lost, if is_stream => Err(closed("the node lost its access")),
            sent = send_response(Framing::Admin, response, send) => sent,
        }
    };
    tokio::select! {
        sent = respond => sent,
        () = given_up => Ok(()),
    }
}

/// Answers a batch call with `handler`, which is dropped if the node gives the call up.
///
/// # Errors
/// The session ended, the node is stuck, or the response's body failed.
pub async fn serve_batch_call<F: Future<Output = Response<Body>>>(
    mut send: FrameSender,
    receive: FrameReceiver,
    handler: impl FnOnce(Body) -> F,
) -> Result<(), LinkError> {
    send.send(&AdminFrame::Ready).await?;
    let mut given_up = pin!(send.given_up());
    let mut handling = Box::pin(handler(received_body(Framing::Batch, receive, ())));
    let response = loop {
        tokio::select! {
            response = &mut handling => break response,
            () = &mut given_up => return Ok(()),
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
        }
        send.send(&AdminFrame::Ready).await?;
    };
    send_response(Framing::Batch, response, send).await
}

async fn send_response(
    framing: Framing,
    response: Response<Body>,
    mut send: FrameSender,
) -> Result<(), LinkError> {
    let status = response.status().as_u16();
    let head = match framing {
        Framing::Admin => {
            let content_type = response.headers().get(CONTENT_TYPE);
            let content_type = content_type.and_then(|value| value.to_str().ok());
            let content_type = content_type.unwrap_or("application/json").to_owned();
            AdminFrame::Head { status, content_type }
        }
        Framing::Batch => {
            let headers = response.headers().iter();
            let headers = headers
                .filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())))
                .collect();
            AdminFrame::HeadWith { status, headers }
        }
    };
    send.send(&head).await?;
    send_body(framing, response.into_body(), send).await
}

/// Any failure drops `send` unfinished, which resets the stream.
async fn send_body(framing: Framing, body: Body, mut send: FrameSender) -> Result<(), LinkError> {
    if framing == Framing::Batch {
        send.lower_priority();
    }
    let mut parts = body.into_data_stream();
    while let Some(part) = parts.next().await {
        let part = part.map_err(closed)?;
        for chunk in part.chunks(DATA_BYTES) {
            match framing {
                Framing::Admin => send.send(&AdminFrame::Data(chunk.to_vec())).await?,
                Framing::Batch => timeout(TRANSFER_WRITE_TIMEOUT, send.write_all(chunk))
                    .await
                    .map_err(|_| LinkError::Deadline(TRANSFER_WRITE_TIMEOUT))?
                    .map_err(closed)?,
            }
        }
    }
    send.finish();
    Ok(())
}

/// The rest of a stream as a body, which fails unless the sender finishes it.
fn received_body(framing: Framing, receive: FrameReceiver, guard: impl Send + 'static) -> Body {
    let parts = stream::try_unfold((receive, guard), move |(mut receive, guard)| async move {
        let part = match framing {
            // The session's own watchdog ends the stream of a frozen coordinator.
            Framing::Admin => match receive.next::<AdminFrame>().await.map_err(io::Error::other)? {
                Some(AdminFrame::Data(data)) => Some(data),
                Some(_) => return Err(io::Error::from(io::ErrorKind::InvalidData)),
                None => None,
            },
            Framing::Batch => {
                let mut part = Vec::with_capacity(DATA_BYTES);
                let length = timeout(TRANSFER_WRITE_TIMEOUT, receive.read_buf(&mut part)).await??;
                (length > 0).then_some(part)
            }
        };
        Ok::<_, io::Error>(part.map(|part| (part, (receive, guard))))
    });
    Body::from_stream(parts.fuse())
}

fn closed(reason: impl std::fmt::Display) -> LinkError {
    LinkError::Closed(reason.to_string())
}
