//! Answers that a target has granted, and requests for them.

mod stages;
mod upload;

use std::time::Duration;

use pomona_api::StopHandle;
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Failure, ModelName, NodeId, Request, limits};
use pomona_link::{FrameReceiver, FrameSender, LinkError, Session};
use pomona_wire::WireError;
use tokio::sync::mpsc;

use self::upload::Patience;
pub use stages::{StageEvent, StageGrant, Stages};

/// An answer that a target has granted. Dropping it cancels the answer there.
pub struct GrantedStream {
    /// The node that generates it.
    pub node: NodeId,
    events: Events,
    stages: Option<Box<Stages>>,
    _held: Option<Box<dyn Send>>,
}

enum Events {
    Local { events: mpsc::Receiver<GenerationEvent>, stop_handle: StopHandle },
    Remote { send: Option<FrameSender>, receive: FrameReceiver },
}

impl Events {
    /// Cancel-safe.
    async fn next(&mut self) -> Option<GenerationEvent> {
        match self {
            Events::Local { events, .. } => events.recv().await,
            Events::Remote { receive, .. } => receive.next().await.ok().flatten(),
        }
    }
}

impl GrantedStream {
    /// An answer of this process.
    pub fn here(node: NodeId, events: mpsc::Receiver<GenerationEvent>, stop_handle: StopHandle) -> Self {
        Self { node, events: Events::Local { events, stop_handle }, stages: None, _held: None }
    }

    /// Keeps a value as long as the answer runs, such as a count.
    #[must_use]
    pub fn holding(mut self, value: impl Send + 'static) -> Self {
        self._held = Some(Box::new(value));
        self
    }

    /// Ties the stages of a shared prefill to the answer.
    #[must_use]
    pub fn with_stages(mut self, stages: Option<Stages>) -> Self {
        self.stages = stages.map(Box::new);
        self
    }

    /// Sets the generating node.
    #[must_use]
    pub fn made_by(mut self, node: NodeId) -> Self {
        self.node = node;
        self
    }

    /// The next event; `None` when the target is gone. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<GenerationEvent> {
        let Some(stages) = &mut self.stages else {
            return self.events.next().await;
        };
        let event = stages.next(&mut self.events).await;
        // The stream is kept while another target is found, and the stages' nodes are among the candidates.
        if matches!(event, None | Some(GenerationEvent::Failed(_))) {
            self.stages = None;
        }
        event
    }

    /// Stops the generation; the last event still comes.
    pub(crate) fn stop(&mut self) {
        match &mut self.events {
            Events::Local { stop_handle, .. } => stop_handle.stop(),
            Events::Remote { send, .. } => {
                if let Some(send) = send.take() {
                    send.finish();
                }
            }
        }
    }

    /// Ends the stream after the last event.
    pub(crate) fn finish(self) {
        if let Events::Remote { send: Some(send), .. } = self.events {
            send.finish();
        }
    }
}

/// When to ask a busy machine again, in seconds.
const BUSY_RETRY_AFTER_S: u32 = 2;

/// Slowest link for which a peer gets time to pass a request's images on: 1 Mbit/s.
const MIN_IMAGE_BYTES_PER_MS: usize = 125;

/// Asks a peer for an answer, which it has to grant or refuse within `timeout` plus the time to forward its images.
/// `node` is the generating node unless the peer names another.
///
/// # Errors
/// The peer's refusal, or [`Failure::NodeLost`] when it is gone or silent.
pub async fn ask(
    session: &Session,
    node: NodeId,
    request: Request,
    timeout: Duration,
) -> Result<GrantedStream, Failure> {
    let timeout = timeout + forwarding_time(&request) + upload::extra_time(&request);
    request_grant(session, node, request, Patience::fixed(timeout), Failure::NodeLost).await
}

/// As [`ask`], for a client that could be answered here instead: `timeout` covers the upload too.
///
/// # Errors
/// The peer's refusal, or [`Failure::NodeLost`] when it is gone or too slow.
pub async fn ask_within(
    session: &Session,
    node: NodeId,
    request: Request,
    timeout: Duration,
) -> Result<GrantedStream, Failure> {
    let asked = request_grant(session, node, request, Patience::fixed(timeout), Failure::NodeLost);
    let answer = tokio::time::timeout(timeout, asked).await;
    answer.unwrap_or(Err(Failure::NodeLost))
}

fn forwarding_time(request: &Request) -> Duration {
    transfer_time(request.images.iter().map(|image| image.file.len()).sum())
}

fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes / MIN_IMAGE_BYTES_PER_MS) as u64)
}

/// As [`ask`], for a node: one that is connected but silent counts as busy, not as lost.
///
/// # Errors
/// The node's refusal, [`Failure::Overloaded`] when it is silent, or [`Failure::NodeLost`].
pub async fn request_from_node(
    session: &Session,
    node: NodeId,
    request: Request,
    timeout: Duration,
) -> Result<GrantedStream, Failure> {
    let busy = Failure::Overloaded {
        detail: "the machine is busy and did not answer in time".to_owned(),
        retry_after_s: BUSY_RETRY_AFTER_S,
    };
    // The end of its images is still on the line when the send returns.
    let in_flight = forwarding_time(&request).min(transfer_time(limits::QUIC_STREAM_WINDOW as usize));
    let patience = Patience { timeout: timeout + in_flight, for_upload: upload::extra_time(&request) };
    request_grant(session, node, request, patience, busy).await
}

/// Sends a request on a new stream. `silent` is the failure if the peer neither grants nor refuses it in time.
async fn request_grant(
    session: &Session,
    node: NodeId,
    request: Request,
    patience: Patience,
    silent: Failure,
) -> Result<GrantedStream, Failure> {
    let lost = |error: LinkError| {
        tracing::debug!(%error, "stream to peer failed");
        Failure::NodeLost
    };
    let frame = pomona_wire::encode(&StreamRequest::Run(Box::new(request)));
    let frame = frame.map_err(WireError::into_failure)?;
    let (mut send, mut receive) = session.open().await.map_err(lost)?;
    send.send_owned(frame).await.map_err(lost)?;
    // The first event is the grant or the refusal.
    let first = match patience.wait(receive.next(), || session.backlog_bytes()).await {
        Some(event) => event.map_err(lost)?.ok_or(Failure::NodeLost)?,
        None => return Err(silent),
    };
    let node = match first {
        GenerationEvent::Granted => node,
        GenerationEvent::GrantedBy(node) => node,
        GenerationEvent::Failed(failure) => return Err(failure),
        // Tokens were asked for.
        GenerationEvent::GrantedByCloud(_)
        | GenerationEvent::Text(_)
        | GenerationEvent::Part(_)
        | GenerationEvent::Prompt(_)
        | GenerationEvent::Progress
        | GenerationEvent::Prefill { .. }
        | GenerationEvent::Parked { .. }
        | GenerationEvent::Vectors(_)
        | GenerationEvent::Energy(_)
        | GenerationEvent::Reuse(_)
        | GenerationEvent::Looped { .. }
        | GenerationEvent::AwaitsStages
        | GenerationEvent::Chunk(_)
        | GenerationEvent::Finished { .. } => return Err(Failure::NodeLost),
    };
    Ok(GrantedStream {
        node,
        events: Events::Remote { send: Some(send), receive },
        stages: None,
        _held: None,
    })
}

/// Tokenizers are megabytes, and a coordinator fetches them from a node.
const FETCH_TEXT_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches what tokenising for a model needs from a peer.
///
/// # Errors
/// The peer does not have it, or is gone.
pub async fn fetch_text(session: &Session, model: &ModelName) -> Result<TextBundle, LinkError> {
    let (mut send, mut receive) = session.open().await?;
    send.send(&StreamRequest::FetchText(model.clone())).await?;
    let bundle = receive.expect(FETCH_TEXT_TIMEOUT).await?;
    send.finish();
    Ok(bundle)
}

#[cfg(test)]
mod tests {
    use pomona_common::request::PromptImage;
    use pomona_common::{ClusterId, Seek};
    use pomona_link::{Accepted, Authority, Endpoint, Purpose, Role};

    use super::*;

    const NODE: NodeId = NodeId::from_bits(7);
    /// Below the link's own limit for a send.
    const HANG: Duration = Duration::from_secs(20);

    /// A search for a better target, with one image.
    fn search(image_bytes: usize) -> Request {
        let image =
            PromptImage { start: 0, end: 8, width: 64, height: 128, file: vec![0; image_bytes].into() };
        Request { images: vec![image], seek: Seek::Better, ..Request::new("m".parse().unwrap()) }
    }

    #[test]
    fn a_move_gets_time_for_its_images() {
        assert_eq!(forwarding_time(&Request::new("m".parse().unwrap())), Duration::ZERO);
        assert_eq!(forwarding_time(&search(3_000_000)), Duration::from_secs(24));
    }

    #[tokio::test]
    async fn a_try_gives_up_during_its_upload() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
        let loopback = "127.0.0.1:0".parse().unwrap();
        let server = Endpoint::server(loopback, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
        let client = Endpoint::client(loopback, authority.issue(Role::Node(NODE)).unwrap()).unwrap();
        // It reads nothing, so the upload stalls after one window.
        let coordinator = Box::pin(async {
            let Accepted::Session(session) = server.accept().await.unwrap().finish().await.unwrap() else {
                panic!("a member gets a session");
            };
            session.ended().await;
        });
        let node = Box::pin(async {
            let address = server.local_address().unwrap();
            let session = client.dial(address, Purpose::Control).await.unwrap();
            let request = search(2 * limits::QUIC_STREAM_WINDOW as usize);
            let answer = ask_within(&session, NODE, request, Duration::from_millis(50)).await;
            session.close("done");
            answer.err()
        });
        let both = tokio::time::timeout(HANG, async { tokio::join!(coordinator, node) });
        assert_eq!(both.await.expect("the upload has no deadline").1, Some(Failure::NodeLost));
    }
}
