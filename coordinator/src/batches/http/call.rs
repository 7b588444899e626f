//! One request's access to the replicated state and the blobs.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use futures_util::stream;
use parking_lot::Mutex;
use pomona_common::{BatchDialect, BatchOwner, limits};
use pomona_decide::{BatchCommand, ClusterState, FileRecord, Reply};
use serde_json::{Map, Value};
use tokio::io::AsyncReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::Error;
use super::objects;
use super::paging::Tombstones;
use crate::batches::blobs::{BlobWriter, Blobs};
use crate::endpoint::backend::CoordinatorBackend;

const DOWNLOAD_CHUNK_BYTES: usize = 256 * 1024;

pub(super) struct Service {
    pub(super) backend: Arc<CoordinatorBackend>,
    pub(super) blobs: Blobs,
    tombstones: Mutex<Tombstones>,
    uploads: Arc<Semaphore>,
    validations: Arc<Semaphore>,
}

impl Service {
    pub(super) fn new(backend: Arc<CoordinatorBackend>, blobs: Blobs) -> Self {
        Self {
            backend,
            blobs,
            tombstones: Mutex::default(),
            uploads: Arc::new(Semaphore::new(limits::BATCH_UPLOADS)),
            validations: Arc::new(Semaphore::new(limits::BATCH_VALIDATIONS)),
        }
    }
}

pub(super) struct Call {
    pub(super) service: Arc<Service>,
    pub(super) owner: BatchOwner,
    pub(super) base_url: String,
    pub(super) dialect: BatchDialect,
    pub(super) query: Map<String, Value>,
    pub(super) headers: HeaderMap,
}

impl Call {
    /// The state as applied here, which includes this request's own commands.
    pub(super) fn known(&self) -> Arc<ClusterState> {
        self.service.backend.replica.known()
    }

    /// A state that includes everything acknowledged by any coordinator.
    pub(super) async fn current(&self) -> Result<Arc<ClusterState>, Error> {
        Ok(self.service.backend.replica.read().await?)
    }

    /// Looks something up in the current state. Without a quorum the last known one serves, but proves no absence.
    pub(super) async fn find<T>(
        &self,
        lookup: impl FnOnce(&ClusterState) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match self.current().await {
            Ok(state) => lookup(&state),
            Err(error) => lookup(&self.known()).or(Err(error)),
        }
    }

    pub(super) async fn propose(&self, command: BatchCommand) -> Result<(), Error> {
        match self.service.backend.replica.write(command.into()).await? {
            Reply::Done | Reply::Unchanged => Ok(()),
            Reply::Refused(why) => Err(Error::refused(why)),
        }
    }

    /// The error for an id that is unknown or another owner's: the two look alike.
    pub(super) fn not_found(&self, kind: &str, id: &str) -> Error {
        let scope = match self.owner {
            BatchOwner::Key(_) => "this API key",
            BatchOwner::Keyless(_) => "callers without a key on this machine",
        };
        Error::not_found(format!(
            "no {kind} `{id:.64}` exists for {scope}: check the id, which may have expired or been deleted"
        ))
    }

    pub(super) fn note_deleted(&self, id: &str, number: u64) {
        self.service.tombstones.lock().add(self.owner, id, number);
    }

    pub(super) fn deleted_number(&self, id: &str) -> Option<u64> {
        self.service.tombstones.lock().number(self.owner, id)
    }

    pub(super) async fn begin_upload(&self) -> Result<(OwnedSemaphorePermit, BlobWriter), Error> {
        let permit = acquire(&self.service.uploads, "uploads").await?;
        Ok((permit, self.service.blobs.create()?))
    }

    /// Runs a validation on the blocking pool.
    pub(super) async fn run_validation<T: Send + 'static>(
        &self,
        validate: impl FnOnce() -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = acquire(&self.service.validations, "validations").await?;
        let outcome = tokio::task::spawn_blocking(move || {
            // The work goes on if the client leaves, and counts until it ends.
            let _permit = permit;
            validate()
        });
        Ok(outcome.await.map_err(Error::internal)??)
    }

    /// Streams the content of a file.
    pub(super) async fn download(&self, record: &FileRecord, content_type: &str) -> Result<Response, Error> {
        let file = tokio::fs::File::from_std(self.service.blobs.open(&record.blob).await?);
        let chunks = stream::try_unfold(file, |mut file| async move {
            let mut chunk = Vec::with_capacity(DOWNLOAD_CHUNK_BYTES);
            let read = file.read_buf(&mut chunk).await;
            read.map(|bytes| (bytes > 0).then_some((chunk, file)))
        });
        let response = Response::builder()
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_LENGTH, HeaderValue::from(record.blob.bytes))
            .header(header::CONTENT_DISPOSITION, objects::disposition(&record.name))
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        response.body(Body::from_stream(chunks)).map_err(Error::internal)
    }
}

async fn acquire(permits: &Arc<Semaphore>, work: &str) -> Result<OwnedSemaphorePermit, Error> {
    let permit = tokio::time::timeout(limits::BATCH_PERMIT_WAIT, permits.clone().acquire_owned()).await;
    permit.ok().and_then(Result::ok).ok_or_else(|| {
        let message = format!("the coordinator is busy with other {work}: try again later");
        Error::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", message)
    })
}
