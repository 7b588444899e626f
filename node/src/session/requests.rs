//! Serves the streams that coordinators open.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::store::{StoreReply, StoreRequest, UNREADABLE_COPY};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Failure, Request, Task};
use pomona_link::blobs::{self, BlobFolder};
use pomona_link::{FrameReceiver, FrameSender, LinkError};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::cluster::instructions::Instructed;
use crate::endpoint::ingress::Ingress;
use crate::kv::server::KvServer;
use crate::session::store_requests::StoreRequests;
use crate::store::Store;

/// Stops serving coordinators: refuses new requests, and lets running ones finish.
#[derive(Debug, Clone, Default)]
pub(crate) struct Drain {
    begun: CancellationToken,
    answers: TaskTracker,
}

impl Drain {
    /// Waits until no answer runs any more, but not longer than `at_most`.
    pub(crate) async fn run(&self, at_most: Duration) {
        self.begun.cancel();
        self.answers.close();
        let _ = tokio::time::timeout(at_most, self.answers.wait()).await;
    }
}

pub(crate) struct Requests {
    pub(crate) ingress: Ingress,
    pub(crate) store: Store,
    pub(crate) store_requests: StoreRequests,
    pub(crate) kv_server: Arc<KvServer>,
    pub(crate) blobs: BlobFolder,
    pub(crate) drain: Drain,
    pub(crate) instructed: Instructed,
    /// Folder of the usage records of this node's endpoint.
    pub(crate) usage: PathBuf,
    pub(crate) usage_losses: pomona_journal::Losses,
}

impl Requests {
    pub(crate) fn is_idle(&self) -> bool {
        self.drain.answers.is_empty()
    }

    pub(crate) async fn serve(self: Arc<Self>, send: FrameSender, receive: FrameReceiver) {
        let _answer = self.drain.answers.token();
        if let Err(error) = self.answer(send, receive).await {
            tracing::debug!(%error, "stream ended");
        }
    }

    async fn serve_store(&self, request: StoreRequest) -> StoreReply {
        let reply = self.store_requests.serve(request.clone()).await;
        match (request, reply) {
            (_, running @ StoreReply::Pulling { .. }) => running,
            (StoreRequest::PullState(model), _) if self.store.is_unreadable_now(&model).await => {
                StoreReply::Failed(UNREADABLE_COPY.to_owned())
            }
            (_, reply) => reply,
        }
    }

    /// A stream that is dropped unfinished is reset, which tells the coordinator of the failure.
    async fn answer(self: Arc<Self>, send: FrameSender, mut receive: FrameReceiver) -> Result<(), LinkError> {
        let (opening, send) = pomona_dispatch::read_request(send, &mut receive).await?;
        match opening {
            StreamRequest::Run(request) => {
                let span = tracing::error_span!("request", id = %request.id, task = request.task.name());
                self.run(*request, send, receive).instrument(span).await
            }
            StreamRequest::FetchText(model) => match spawn_blocking(move || self.store.text(&model)).await {
                Ok(Ok(bundle)) => pomona_dispatch::send_last(send, &bundle).await,
                Ok(Err(_)) | Err(_) => Ok(()),
            },
            StreamRequest::FetchUsage(cursor) => {
                match spawn_blocking(move || self.usage_after(&cursor)).await {
                    Ok(Ok(page)) => reply(send, &page).await,
                    Ok(Err(_)) | Err(_) => Ok(()),
                }
            }
            StreamRequest::TryKnobs(trial) => reply(send, &[self.instructed.try_knobs(*trial).into()]).await,
            StreamRequest::Store(request) => match serde_json::to_vec(&self.serve_store(*request).await) {
                Ok(json) => reply(send, &json).await,
                Err(_) => Ok(()),
            },
            StreamRequest::ExpectKv(permit) => {
                self.kv_server.add_permit(*permit);
                reply(send, &[self.kv_server.is_port_open.into()]).await
            }
            StreamRequest::Blob(request) => blobs::serve(&self.blobs, *request, (send, receive)).await,
            // Only coordinators answer these.
            StreamRequest::Spill(_)
            | StreamRequest::PermitKv(_)
            | StreamRequest::Batch(_)
            | StreamRequest::Admin(_) => Ok(()),
        }
    }

    async fn run(
        &self,
        request: Request,
        send: FrameSender,
        receive: FrameReceiver,
    ) -> Result<(), LinkError> {
        let is_copy = matches!(request.task, Task::Copy { .. });
        let (other, mut declines) = (self.ingress.share.count(&request), self.ingress.share.declines());
        let answer = if self.drain.begun.is_cancelled() {
            // The coordinator tries elsewhere.
            Err(Failure::NodeLost)
        } else {
            self.ingress.generate_here(request).await
        };
        // A refusal has to reach the coordinator.
        let may_be_declined = other.is_some() && answer.is_ok();
        let declined = async { declines.wait_for(|declines| *declines).await.is_ok() };
        tokio::select! {
            served = pomona_dispatch::serve(answer, (send, receive)) => served,
            // No client waits for it, so it does not delay a stop.
            () = self.drain.begun.cancelled(), if is_copy => Ok(()),
            // The coordinator continues it elsewhere.
            true = declined, if may_be_declined => Ok(()),
        }
    }

    fn usage_after(&self, cursor: &str) -> std::io::Result<Vec<u8>> {
        let mut page = pomona_journal::read_after(&self.usage, cursor)?;
        page.losses = self.usage_losses.by_day();
        Ok(serde_json::to_vec(&page)?)
    }
}

async fn reply(mut send: FrameSender, bytes: &[u8]) -> Result<(), LinkError> {
    send.send_bytes(bytes).await?;
    send.finish();
    Ok(())
}
