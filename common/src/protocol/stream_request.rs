//! The opening message of every stream beside the control stream.

use crate::id::ModelName;
use crate::protocol::admin::AdminCall;
use crate::protocol::batch_call::BatchCall;
use crate::protocol::blobs::BlobRequest;
use crate::protocol::kv_permit::{KvPermit, KvRequest};
use crate::protocol::store::StoreRequest;
use crate::protocol::trial::Trial;
use crate::request::Request;
use crate::request::text_request::TextRequest;

/// First message on a stream beside the control stream. Coordinators ask nodes for what is local; nodes ask
/// coordinators for the rest of the cluster.
#[derive(Debug, Clone, PartialEq)]
pub enum StreamRequest {
    /// Run a request: [`GenerationEvent`](crate::protocol::generation::GenerationEvent)s follow.
    Run(Box<Request>),
    /// Have a prompt answered by a cloud, as the list of its class says. The same events follow.
    Spill(Box<TextRequest>),
    /// Send what tokenising for this model needs: one [`TextBundle`](super::control::TextBundle) follows.
    FetchText(ModelName),
    /// Send the usage records after this cursor: a page of the journal follows, as JSON.
    FetchUsage(String),
    /// Begin, renew or end a trial. One byte follows: 0 if another trial runs there, else 1.
    TryKnobs(Box<Trial>),
    /// Run a call of the admin API: [`AdminFrame`](crate::protocol::admin::AdminFrame)s follow in both directions.
    Admin(Box<AdminCall>),
    /// Download or delete a model: a [`StoreReply`](super::store::StoreReply) follows, as JSON.
    Store(Box<StoreRequest>),
    /// Authorise the sender to fetch this KV: a [`KvVerdict`](super::kv_permit::KvVerdict) follows, as JSON.
    PermitKv(Box<KvRequest>),
    /// Serve KV for this permit. One byte follows: 0 if the node listens on loopback only, else 1.
    ExpectKv(Box<KvPermit>),
    /// Run a call of the Batch or Files API: both bodies follow as streams.
    Batch(Box<BatchCall>),
    /// Store, send, list or delete blobs.
    Blob(Box<BlobRequest>),
}
