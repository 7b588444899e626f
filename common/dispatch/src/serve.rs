//! The serving side of [`ask`](crate::ask).

use std::time::Duration;

use pomona_api::GenerationStream;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{AnswerSource, Failure};
use pomona_link::{FrameReceiver, FrameSender, LinkError};
use pomona_wire::{Message, WireError};

/// Events that wait are sent together, up to about this many bytes.
const COALESCE_BYTES: usize = 16 * 1024;

/// Time for which a peer that has opened a stream may make no progress with its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the request that opens a stream. A frame that cannot be used ends only this stream, and the peer is told why.
///
/// # Errors
/// The frame is bad, or did not come in time.
pub async fn read_request(
    send: FrameSender,
    receive: &mut FrameReceiver,
) -> Result<(StreamRequest, FrameSender), LinkError> {
    match receive.expect(REQUEST_TIMEOUT).await {
        Ok(request) => Ok((request, send)),
        // A peer that sent another kind of message reads no events.
        Err(LinkError::Frame(error)) if !matches!(error, WireError::Kind { .. }) => {
            let failure = error.into_failure();
            let reason = failure.to_string();
            send_last(send, &GenerationEvent::Failed(failure)).await?;
            Err(LinkError::Closed(reason))
        }
        Err(error) => Err(error),
    }
}

/// Sends an answer's events to a peer; the first one names the node or cloud that generates it. A peer that gives up
/// the stream cancels the answer. One that only ends its own direction stops generation, and still gets the last event.
///
/// # Errors
/// The session ended, or the peer is stuck.
pub async fn serve(
    answer: Result<GenerationStream, Failure>,
    (mut send, mut receive): (FrameSender, FrameReceiver),
) -> Result<(), LinkError> {
    let mut stream = match answer {
        Ok(stream) => stream,
        Err(failure) => return send_last(send, &GenerationEvent::Failed(failure)).await,
    };
    let granted = match &stream.source {
        AnswerSource::Node(node) => GenerationEvent::GrantedBy(*node),
        AnswerSource::Cloud(cloud) => GenerationEvent::GrantedByCloud(cloud.clone()),
    };
    let mut frames = pomona_wire::encode(&granted)?;
    // A short answer may be there already: then it goes out in one packet.
    tokio::task::yield_now().await;
    let mut next = stream.events.try_recv().ok();
    loop {
        // Everything that waits goes out in one write.
        let mut last = false;
        while let Some(event) = next.take() {
            last = matches!(event, GenerationEvent::Finished { .. } | GenerationEvent::Failed(_));
            frames.extend(pomona_wire::encode(&event)?);
            if last || frames.len() >= COALESCE_BYTES {
                break;
            }
            next = stream.events.try_recv().ok();
        }
        send.send_bytes(&frames).await?;
        frames.clear();
        if last {
            send.finish();
            return Ok(());
        }
        next = tokio::select! {
            event = stream.events.recv() => event,
            () = send.given_up() => return Ok(()),
            // The peer sends nothing after its request: the end of its direction asks for a stop.
            more = receive.next::<GenerationEvent>(), if !stream.stop_handle.is_stopped() => match more {
                Ok(None) => {
                    stream.stop_handle.stop();
                    continue;
                }
                Ok(Some(_)) | Err(_) => return Ok(()),
            },
        };
        if next.is_none() {
            return send_last(send, &GenerationEvent::Failed(Failure::EngineLost)).await;
        }
    }
}

/// Sends a message and ends the stream.
///
/// # Errors
/// As [`serve`].
pub async fn send_last<M: Message>(mut send: FrameSender, message: &M) -> Result<(), LinkError> {
    send.send(message).await?;
    send.finish();
    Ok(())
}
