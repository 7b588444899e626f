//! Fills the ledger from this coordinator's endpoint, from the nodes' endpoints and from the other ledgers. Every
//! coordinator does so by itself, so no record depends on a leader.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use pomona_api::Backend;
use pomona_common::machine::description::MachineDescription;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{MachineRole, NodeId};
use pomona_decide::ClusterState;
use pomona_journal::{PAGE_BYTES, Page};
use pomona_ledger::{Fact, Ledger, Origin, Source, TicketSetup};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::activity::ledger::AsyncLedger;
use crate::coordinators::peers::Peers;
use crate::coordinators::raft_link;
use crate::endpoint::backend::CoordinatorBackend;

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// After this time a source gets no further page in this round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// The removal of a node waits this long for its last records.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_SOURCES: usize = 8;
const NOT_CONNECTED: &str = "is not connected";

pub(crate) struct Gatherer {
    backend: Arc<CoordinatorBackend>,
    peers: Peers,
    ledger: AsyncLedger,
}

impl Gatherer {
    pub(crate) fn start(
        backend: &Arc<CoordinatorBackend>,
        peers: &Peers,
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let gatherer =
            Arc::new(Self { backend: backend.clone(), peers: peers.clone(), ledger: peers.ledger().clone() });
        let (this, stop) = (gatherer.clone(), stop.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = this.keep_gathering() => {}
                () = this.keep_facts() => {}
                () = stop.cancelled() => {}
            }
        });
        gatherer
    }

    async fn keep_gathering(&self) {
        let mut unread: Vec<(Source, io::Error)> = Vec::new();
        loop {
            let _logged = self.ledger.call(pomona_ledger::Ledger::check_room).await;
            pomona_clocks::tick(ROUND_INTERVAL).await;
            let members = self.sources().concat();
            for (source, _) in unread {
                // Rented machines always go offline before their lease ends.
                if source.knows_keys && members.iter().all(|member| member.origin != source.origin) {
                    let fact = Fact::RemovedUnread { name: source.name, at_s: pomona_clocks::wall_s() };
                    let _logged = self.ledger.call(|ledger| ledger.add_facts(&[fact])).await;
                }
            }
            unread = self.gather().await;
        }
    }

    /// Records names, rental periods and the machines of tickets, which the replicated state forgets or never has.
    async fn keep_facts(&self) {
        let mut state = self.backend.replica.state();
        let (mut written, mut last_ticket) = (Vec::new(), None);
        loop {
            let known = state.borrow_and_update().clone();
            let ticket = known.gates.tickets.back().map(|ticket| ticket.number);
            if std::mem::replace(&mut last_ticket, ticket) != ticket {
                self.ticket_setups(&known).await;
            }

            let now = facts(&known);
            if now != written {
                let added = self.ledger.call(move |ledger| ledger.add_facts(&now).map(|()| now));
                written = added.await.unwrap_or_default();
            }
            if state.changed().await.is_err() {
                return;
            }
        }
    }

    /// The machines and knobs of the gates' tickets. Records those that the ledger lacks, if their nodes are connected.
    pub(crate) async fn ticket_setups(&self, state: &ClusterState) -> Vec<TicketSetup> {
        if state.gates.tickets.is_empty() {
            return Vec::new();
        }

        let present: Vec<_> = state
            .gates
            .tickets
            .iter()
            .filter_map(|ticket| {
                let connected = self.backend.sessions.get(ticket.node)?;
                let (name, snapshot) = (state.node_name(ticket.node), connected.snapshot());
                Some(TicketSetup {
                    number: ticket.number,
                    opened_s: ticket.opened_s,
                    noted_s: pomona_clocks::wall_s(),
                    machine: MachineDescription::new(
                        ticket.node,
                        &name,
                        &connected.version,
                        snapshot.report.as_ref()?,
                    ),
                    knobs: state.knobs.current().or(snapshot.configured.as_ref()).cloned(),
                })
            })
            .collect();
        self.ledger.call(|ledger| ledger.complete_ticket_setups(present)).await.unwrap_or_default()
    }

    /// Reads every source to its end, and returns those that may have more.
    pub(crate) async fn gather(&self) -> Vec<(Source, io::Error)> {
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let mut unread = Vec::new();
        for sources in self.sources() {
            let outcomes = stream::iter(sources).map(|source| async move {
                let error = self.read_to_end(&source, deadline).await.err()?;
                Some((source, error))
            });
            let outcomes: Vec<_> = outcomes.buffered(CONCURRENT_SOURCES).collect().await;
            unread.extend(outcomes.into_iter().flatten());
        }
        unread
    }

    /// Fetches the last records of a node, which cannot deliver them once it is removed.
    pub(crate) async fn read_before_removal(&self, node: NodeId) {
        let [_, nodes] = self.sources();
        let Some(source) = nodes.into_iter().find(|source| source.origin == Origin::Node(node)) else {
            return;
        };
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        // The rounds report a node that is removed while it cannot be read.
        let _ = tokio::time::timeout_at(deadline, self.read_to_end(&source, deadline)).await;
    }

    /// The records that this coordinator's endpoint could not write.
    pub(crate) fn own_losses(&self) -> Vec<Fact> {
        let name = format!("coordinator {}", self.peers.number());
        Fact::of_losses(&name, &self.backend.usage().losses().by_day())
    }

    /// Coordinators go first: they may have what a node has deleted since.
    fn sources(&self) -> [Vec<Source>; 2] {
        let state = self.backend.replica.known();
        let coordinators = state.coordinators.keys().map(|&number| Source {
            origin: if number == self.peers.number() { Origin::Own } else { Origin::Coordinator(number) },
            name: format!("coordinator {number}"),
            knows_keys: true,
        });
        let nodes = state.nodes.iter().map(|(id, node)| Source {
            origin: Origin::Node(*id),
            name: node.name.clone(),
            knows_keys: node.role != MachineRole::Rented,
        });
        [coordinators.collect(), nodes.collect()]
    }

    async fn read_to_end(&self, source: &Source, deadline: Instant) -> io::Result<()> {
        while self.read_page(source.clone()).await? {
            if Instant::now() >= deadline {
                return Err(io::Error::other("is still being read"));
            }
        }
        Ok(())
    }

    /// Returns whether more may follow.
    async fn read_page(&self, source: Source) -> io::Result<bool> {
        match source.origin {
            Origin::Own => {
                let losses = self.own_losses();
                let add =
                    move |ledger: &Ledger| ledger.add_facts(&losses).and_then(|()| ledger.add_own_usage());
                self.ledger.call(add).await.map(|()| false)
            }
            Origin::Coordinator(number) => self.read_peer(number).await,
            Origin::Node(node) => self.read_node(node, source).await,
        }
    }

    async fn read_node(&self, node: NodeId, source: Source) -> io::Result<bool> {
        let connected = self.backend.sessions.get(node).ok_or_else(|| io::Error::other(NOT_CONNECTED))?;
        let cursor = self.ledger.call(move |ledger| Ok(ledger.usage_cursor(Origin::Node(node)))).await?;
        // JSON escapes the quotes of each record.
        let page = connected.call(&StreamRequest::FetchUsage(cursor), 4 * PAGE_BYTES).await;
        let page: Page = serde_json::from_slice(&page.map_err(io::Error::other)?)?;
        let is_full = page.is_full();
        self.ledger.call(move |ledger| ledger.add_usage(&source, page)).await?;
        Ok(is_full)
    }

    async fn read_peer(&self, number: u64) -> io::Result<bool> {
        let session = self.peers.session(number).ok_or_else(|| io::Error::other(NOT_CONNECTED))?;
        Ok(raft_link::read_ledger_page(&session, &self.ledger).await?.has_more)
    }
}

pub(crate) fn facts(state: &ClusterState) -> Vec<Fact> {
    let keys = state.keys.keys.iter().map(|(&id, key)| Fact::Key { id, name: key.name.clone() });
    let joined = state.nodes.iter().map(|(&id, node)| Fact::Joined {
        id,
        name: node.name.clone(),
        role: node.role,
        at_s: node.joined_s,
    });
    let left = state.revoked.iter().map(|(&id, node)| Fact::Left {
        id,
        name: node.name.clone(),
        at_s: node.revoked_s,
    });
    let coordinators = state.coordinators.iter().map(|(&number, coordinator)| Fact::Coordinator {
        number,
        name: coordinator.name.clone(),
        node: state.node_beside(number),
    });
    keys.chain(joined).chain(left).chain(coordinators).collect()
}
