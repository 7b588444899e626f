//! Connects to the holders of a model, and gets its manifest.

use std::net::SocketAddr;
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_common::protocol::weights::{CopySource, Manifest, WeightsRequest};
use pomona_link::{Endpoint, Identity, LinkError, Purpose, Session, any_port_toward};
use tokio::task::JoinSet;

use super::error::SourceFault;

/// Nodes that are asked at once.
const MAX_SOURCES: usize = 4;
/// Timeout of a manifest: a node reads the whole model for its first one.
const MANIFEST_TIMEOUT: Duration = Duration::from_mins(5);
/// The hub's commit follows the manifest at once, or the stream ends.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Sources of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WeightSources {
    /// Nodes, all at once.
    Nodes(Vec<SocketAddr>),
    /// Coordinators that relay the model, which is slower. Only the first that works is used: all of them ask the same
    /// nodes, and share their links with token streams.
    Coordinators(Vec<SocketAddr>),
}

/// What a holder says of a model's files.
pub(super) struct Offer {
    pub(super) manifest: Manifest,
    pub(super) origin: Option<HubOrigin>,
}

impl Offer {
    fn names_a_hub(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.endpoint.is_some())
    }
}

impl WeightSources {
    pub(super) fn kind(&self) -> CopySource {
        match self {
            Self::Nodes(_) => CopySource::Nodes,
            Self::Coordinators(_) => CopySource::Relay,
        }
    }

    /// Opens sessions with the sources, near ones first, and gets the manifest.
    pub(super) async fn reach(
        &self,
        identity: &Identity,
        model: &ModelName,
        wants_origin: bool,
    ) -> Result<(Vec<Session>, Offer), SourceFault> {
        match self {
            Self::Nodes(nodes) => {
                let sessions = dial(nodes, Purpose::Weights, identity).await;
                let offer = offer(&sessions, model, wants_origin).await?;
                Ok((sessions, offer))
            }
            Self::Coordinators(coordinators) => {
                let mut fault = SourceFault::interruption("none is known");
                for coordinator in coordinators {
                    let sessions = dial(&[*coordinator], Purpose::RelayedWeights, identity).await;
                    match offer(&sessions, model, wants_origin).await {
                        Ok(offer) => return Ok((sessions, offer)),
                        Err(later) => fault = fault.or(later),
                    }
                }
                Err(SourceFault { reason: format!("no coordinator can relay it: {fault}"), ..fault })
            }
        }
    }
}

async fn dial(sources: &[SocketAddr], purpose: Purpose, identity: &Identity) -> Vec<Session> {
    let mut dials = JoinSet::new();
    for address in sources.iter().copied() {
        let identity = identity.clone();
        dials.spawn(async move {
            let endpoint = Endpoint::client(any_port_toward(address), identity)?;
            endpoint.dial(address, purpose).await
        });
    }

    let mut sessions = Vec::new();
    while let Some(dialled) = dials.join_next().await {
        match dialled {
            Ok(Ok(session)) => sessions.push(session),
            Ok(Err(error)) => tracing::info!(%error, "cannot connect to a source of weights"),
            Err(_) => {}
        }
    }

    sessions.sort_by_key(Session::is_far);
    sessions.truncate(MAX_SOURCES);
    sessions
}

/// The first offer, or the first with the hub's commit if that is wanted. All manifests are the same but for an MTP head
/// at their end, unless a node lies: then its chunks fit, and the whole model does not.
async fn offer(sessions: &[Session], model: &ModelName, wants_origin: bool) -> Result<Offer, SourceFault> {
    let (mut first, mut fault) = (None, SourceFault::interruption("no source is reachable"));
    for session in sessions {
        match ask(session, model).await {
            Ok(offer) if offer.names_a_hub() || !wants_origin => return Ok(offer),
            Ok(offer) => first = first.or(Some(offer)),
            Err(error) => fault = fault.or(SourceFault::of(session, &error)),
        }
    }
    first.ok_or(fault)
}

async fn ask(session: &Session, model: &ModelName) -> Result<Offer, LinkError> {
    let (mut send, mut receive) = session.open().await?;
    send.send(&WeightsRequest::Manifest(model.clone())).await?;
    let manifest: Manifest = receive.expect(MANIFEST_TIMEOUT).await?;
    send.finish();
    manifest.check().map_err(LinkError::Closed)?;

    let origin = receive.expect(ORIGIN_TIMEOUT).await.ok();
    Ok(Offer { manifest, origin })
}
