//! Requests answers from clouds through a coordinator.

use std::time::Duration;

use pomona_api::{GenerationStream, stop_pair};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{AnswerSource, Failure, TextRequest, limits};
use pomona_link::{LinkError, Session};
use pomona_wire::WireError;
use tokio::sync::mpsc;

/// Longest time for which a coordinator asks clouds in turn: slightly more than one may take to begin.
pub const SPILL_TIMEOUT: Duration = Duration::from_secs(330);
/// Allowance for the way to the coordinator.
const NETWORK_ALLOWANCE: Duration = Duration::from_secs(5);

/// Requests an answer from a cloud, and returns once it has begun. It cannot fail over: other servers have other
/// tokens.
///
/// # Errors
/// [`Failure::NoCloud`], what is wrong with the request, or [`Failure::NodeLost`] when the coordinator is gone.
pub async fn request_from_cloud(session: &Session, text: &TextRequest) -> Result<GenerationStream, Failure> {
    let lost = |error: LinkError| {
        tracing::debug!(%error, "stream to coordinator failed");
        Failure::NodeLost
    };
    let frame = pomona_wire::encode(&StreamRequest::Spill(Box::new(text.clone())));
    let frame = frame.map_err(WireError::into_failure)?;
    let (mut send, mut receive) = session.open().await.map_err(|error| Failure::NoCloud {
        detail: format!("cannot reach the coordinator: {error}"),
        asked: false,
    })?;
    send.send_owned(frame).await.map_err(lost)?;
    let first = receive.expect::<GenerationEvent>(SPILL_TIMEOUT + NETWORK_ALLOWANCE).await;
    let cloud = match first.map_err(lost)? {
        GenerationEvent::GrantedByCloud(cloud) => cloud,
        GenerationEvent::Failed(failure) => return Err(failure),
        _ => return Err(Failure::NodeLost),
    };
    let (sender, events) = mpsc::channel(limits::STREAM_EVENTS);
    let source = AnswerSource::Cloud(cloud.clone());
    #[expect(clippy::disallowed_methods, reason = "ends with either end of the stream")]
    tokio::spawn(async move {
        loop {
            let event = tokio::select! {
                event = receive.next::<GenerationEvent>() => event.ok().flatten(),
                () = sender.closed() => return,
            };
            let event = event.unwrap_or_else(|| {
                let detail = "the coordinator disconnected".to_owned();
                GenerationEvent::Failed(Failure::CloudLost { cloud: cloud.clone(), detail })
            });
            let is_last = matches!(event, GenerationEvent::Finished { .. } | GenerationEvent::Failed(_));
            // A slow reader slows the cloud down, until it counts as gone.
            let sent = tokio::time::timeout(limits::IDLE_WRITE_TIMEOUT, sender.send(event)).await;
            if is_last {
                return send.finish();
            }
            if !matches!(sent, Ok(Ok(()))) {
                return;
            }
        }
    });
    // Clouds apply stop strings themselves.
    let (stop_handle, _) = stop_pair();
    Ok(GenerationStream { source, events, stop_handle })
}
