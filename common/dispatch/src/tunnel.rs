//! Both ends of a [`BatchCall`](pomona_common::protocol::batch_call::BatchCall). Bodies pass in constant memory, and
//! behind the session's tokens.

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::Response;
use futures_util::{StreamExt, stream};
use pomona_common::limits;
use pomona_common::protocol::admin::{AdminFrame, DATA_BYTES};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_link::{FrameReceiver, FrameSender, LinkError, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Interval at which a coordinator says that its handler still works.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);

/// A call that a coordinator has accepted.
#[derive(Debug)]
pub struct AcceptedCall {
    send: FrameSender,
    receive: FrameReceiver,
}

impl AcceptedCall {
    /// Sends a [`StreamRequest::Batch`] without its body, so that another coordinator can be tried if this one is
    /// silent. The caller sets the deadline.
    ///
    /// # Errors
    /// The session has ended, or the coordinator did not accept the call.
    pub async fn offer(session: &Session, request: &StreamRequest) -> Result<Self, LinkError> {
        let (mut send, mut receive) = session.open().await?;
        send.send(request).await?;
        match receive.next::<AdminFrame>().await? {
            Some(AdminFrame::Ready) => Ok(Self { send, receive }),
            _ => Err(closed("the coordinator did not accept the call")),
        }
    }

    /// Sends the body, and returns the response. `guard` lives as long as the response's body.
    ///
    /// # Errors
    /// The coordinator was lost before its response began.
    pub async fn exchange(self, body: Body, guard: impl Send + 'static) -> Result<Response<Body>, LinkError> {
        let Self { send, mut receive } = self;
        let upload = async {
            // The response explains a failure: the handler has refused the body, or sees that it was cut.
            let _ = send_body(body, send).await;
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
        response.body(received_body(receive, guard)).map_err(closed)
    }
}

/// Answers a call with `handler`, which is dropped if the node gives the call up.
///
/// # Errors
/// The session ended, the node is stuck, or the response's body failed.
pub async fn serve_batch_call<F: Future<Output = Response<Body>>>(
    (mut send, receive): (FrameSender, FrameReceiver),
    handler: impl FnOnce(Body) -> F,
) -> Result<(), LinkError> {
    send.send(&AdminFrame::Ready).await?;
    let mut given_up = pin!(send.given_up());
    let mut handling = Box::pin(handler(received_body(receive, ())));
    let (head, body) = loop {
        tokio::select! {
            response = &mut handling => break response.into_parts(),
            () = &mut given_up => return Ok(()),
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
        }
        send.send(&AdminFrame::Ready).await?;
    };
    let mut headers = Vec::new();
    for (name, value) in &head.headers {
        headers.extend(
            value
                .to_str()
                .ok()
                .map(|value| (name.to_string(), value.to_owned())),
        );
    }
    let status = head.status.as_u16();
    send.send(&AdminFrame::HeadWith { status, headers }).await?;
    send_body(body, send).await
}

/// Any failure drops `send` unfinished, which resets the stream.
async fn send_body(body: Body, mut send: FrameSender) -> Result<(), LinkError> {
    send.lower_priority();
    let mut parts = body.into_data_stream();
    while let Some(part) = parts.next().await {
        let part = part.map_err(closed)?;
        for chunk in part.chunks(DATA_BYTES) {
            let written = timeout(limits::TRANSFER_WRITE_TIMEOUT, send.write_all(chunk)).await;
            let written = written.map_err(|_| LinkError::Deadline(limits::TRANSFER_WRITE_TIMEOUT))?;
            written.map_err(closed)?;
        }
    }
    send.finish();
    Ok(())
}

/// The rest of a stream as a body, which fails unless the sender finishes it.
fn received_body(receive: FrameReceiver, guard: impl Send + 'static) -> Body {
    let parts = stream::try_unfold((receive, guard), |(mut receive, guard)| async move {
        let mut part = Vec::with_capacity(DATA_BYTES);
        let length = timeout(limits::TRANSFER_WRITE_TIMEOUT, receive.read_buf(&mut part)).await??;
        Ok::<_, std::io::Error>((length > 0).then_some((part, (receive, guard))))
    });
    Body::from_stream(parts.fuse())
}

fn closed(reason: impl std::fmt::Display) -> LinkError {
    LinkError::Closed(reason.to_string())
}
