//! The QUIC listener: hands each connection to the module that serves its purpose.

use std::sync::Arc;

use pomona_api::Backend;
use pomona_common::limits;
use pomona_link::{Accepted, Endpoint, LinkError, Purpose, Role, Session};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::control;
use crate::coordinators::peers::Peers;
use crate::endpoint::backend::CoordinatorBackend;
use crate::membership::Admission;
use crate::membership::certificate;
use crate::membership::joining;
use crate::transfers::weights::WeightsRelay;

/// Accepts connections over QUIC.
pub(crate) struct Reception {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) backend: Arc<CoordinatorBackend>,
    pub(crate) peers: Peers,
    pub(crate) weights: Arc<WeightsRelay>,
    pub(crate) admission: Admission,
}

impl Reception {
    pub(crate) async fn run(self) {
        let this = Arc::new(self);
        let joins = Arc::new(Semaphore::new(limits::JOINS));
        let mut peers = JoinSet::new();
        loop {
            let incoming = tokio::select! {
                incoming = this.endpoint.accept() => incoming,
                _ = peers.join_next(), if !peers.is_empty() => continue,
            };
            let Some(incoming) = incoming else {
                return;
            };
            let (this, joins) = (this.clone(), joins.clone());
            peers.spawn(async move {
                match incoming.finish().await {
                    Ok(Accepted::Session(session)) => this.serve(session).await,
                    Ok(Accepted::Joining(joining)) => {
                        joining::serve(joining, &this.admission, &joins).await;
                    }
                    // A removed coordinator's state may lack a revocation. The node asks another coordinator.
                    Ok(Accepted::Renewing(_)) if this.admission.removal.is_known() => {}
                    Ok(Accepted::Renewing(renewing)) => {
                        certificate::renew(renewing, &this.admission, &joins).await;
                    }
                    Err(LinkError::OutdatedPeer { peer: Role::Node(id), .. }) => {
                        this.backend.sessions.note_outdated(id);
                    }
                    Err(LinkError::OutdatedPeer { peer: Role::Coordinator(number), .. }) => {
                        this.peers.note_outdated(number);
                    }
                    Err(error) => tracing::info!(%error, "session refused"),
                }
            });
        }
    }

    async fn serve(&self, session: Session) {
        if let Some(suspension) = self.backend.suspension().filter(|_| session.purpose() != Purpose::Raft) {
            return session.close(control::refusal_while(suspension));
        }

        match session.purpose() {
            Purpose::Control => {
                control::serve(session, &self.backend, &self.admission.authority, &self.peers).await;
            }
            Purpose::Raft => self.peers.serve(session, &self.backend.replica).await,
            Purpose::RelayedWeights => self.weights.serve(session).await,
            Purpose::Give => self.weights.take(session).await,
            // Only nodes accept weights and dial-backs; joining and renewing have no session.
            Purpose::Join | Purpose::Renew | Purpose::Weights | Purpose::DialBack => {}
        }
    }
}
