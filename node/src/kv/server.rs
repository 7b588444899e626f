//! Serves the engine's KV to nodes that hold a coordinator's ticket.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_common::limits;
use pomona_common::protocol::kv_permit::{KvPermit, KvRequest, KvTicket};
use pomona_link::{FrameReceiver, FrameSender, LinkError, Role, splice_kv};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::kv::sockets::{PendingServe, SourceEngine};

/// Life of a ticket: enough for a failed direct dial and the relay's attempts.
const TICKET_LIFE: Duration = Duration::from_secs(30);

pub(crate) struct KvServer {
    /// Permits that have not been used, oldest first.
    permits: Mutex<VecDeque<(Instant, KvPermit)>>,
    slots: Semaphore,
    engine: SourceEngine,
    /// Whether other machines may be able to dial this node.
    pub(crate) is_port_open: bool,
}

impl KvServer {
    pub(crate) fn new(engine: mpsc::Sender<PendingServe>, listens: SocketAddr) -> Self {
        Self {
            permits: Mutex::default(),
            slots: Semaphore::new(limits::KV_TRANSFERS),
            engine: SourceEngine(engine),
            is_port_open: !listens.ip().is_loopback(),
        }
    }

    /// Records a coordinator's permit.
    pub(crate) fn add_permit(&self, permit: KvPermit) {
        let mut permits = self.permits.lock();
        if permits.len() >= limits::KV_PENDING_TRANSFERS {
            permits.pop_front();
        }
        permits.push_back((Instant::now(), permit));
    }

    /// Uses up a ticket that `peer` shows. A coordinator that relays it has checked its sender.
    pub(crate) fn redeem(&self, ticket: &KvTicket, peer: Role) -> Option<KvRequest> {
        if peer.node().is_some_and(|node| node != ticket.target) {
            return None;
        }
        let mut permits = self.permits.lock();
        permits.retain(|(at, _)| at.elapsed() < TICKET_LIFE);
        let index = permits.iter().position(|(_, permit)| permit.ticket == *ticket)?;
        permits.remove(index).map(|(_, permit)| permit.request)
    }

    /// Connects a stream to the engine until the transfer ends. A refusal resets the stream.
    pub(crate) async fn serve(&self, ticket: KvTicket, peer: Role, stream: (FrameReceiver, FrameSender)) {
        let (began, mut bytes) = (Instant::now(), 0);
        let served = async {
            let request = self.redeem(&ticket, peer);
            let request = request.ok_or_else(|| refused("no coordinator has authorised this transfer"))?;
            let slot = self.slots.try_acquire();
            let _slot = slot.map_err(|_| refused("too many transfers are running"))?;
            let engine = self.engine.connect(request).await?;
            splice_kv(engine.into_split(), stream, &mut bytes).await
        };
        let error = served.await.err().map(tracing::field::display);
        let path = if peer.node().is_some() { "direct" } else { "relay" };
        let seconds = began.elapsed().as_secs_f32();
        let what = if bytes > 0 { "KV" } else { "no KV" };
        tracing::info!(node = %ticket.target, bytes, seconds, path, error, "served {what}");
    }
}

fn refused(why: &str) -> LinkError {
    LinkError::Closed(why.to_owned())
}
