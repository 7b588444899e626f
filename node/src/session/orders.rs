//! Passes a coordinator's messages on to the parts of the node that they concern.

use std::net::SocketAddr;
use std::sync::Arc;

use pomona_common::StoreKey;
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::protocol::coordinator_facts::CoordinatorFacts;
use pomona_common::protocol::instructions::Instructions;
use pomona_link::Session;

use super::SessionContext;
use crate::cluster::coordinators::Coordinators;
use crate::weights::FetchOrder;

impl SessionContext {
    pub(super) async fn on_message(
        &self,
        session: &Session,
        message: CoordinatorMessage,
        coordinators: &Coordinators,
    ) {
        match message {
            // Handled where they are expected.
            CoordinatorMessage::Welcome { .. } | CoordinatorMessage::Renewed { .. } => {}
            CoordinatorMessage::Facts(facts) => self.on_facts(session, *facts, coordinators),
            CoordinatorMessage::Instructions { position, instructions } => {
                self.on_instructions(session, position, *instructions, coordinators).await;
            }
            CoordinatorMessage::ReturnToPlan => {
                let _in_order = self.following.lock().await;
                let target = self.instructed.received().borrow().target.clone();
                if let Some(target) = target {
                    self.supervisor.follow(target).await;
                }
            }
            CoordinatorMessage::Fetch { record, sources } => {
                self.fetcher.submit(FetchOrder { record, nodes: sources, coordinators: Vec::new() })
            }
            CoordinatorMessage::Through(record) => self.fetcher.submit(FetchOrder {
                record,
                nodes: Vec::new(),
                coordinators: vec![session.remote_address()],
            }),
            CoordinatorMessage::StoreKey(key) => self.open_vault(key),
            CoordinatorMessage::Give => self.pusher.push_through(session.remote_address()),
            CoordinatorMessage::Evict => self.lease.end(),
            CoordinatorMessage::Keys { .. }
            | CoordinatorMessage::Key { .. }
            | CoordinatorMessage::Spent { .. } => self.keys.learn(message),
        }
    }

    fn on_facts(&self, session: &Session, mut facts: CoordinatorFacts, coordinators: &Coordinators) {
        self.keys.learn_facts(&facts);
        if let Some(number) = session.peer().role.coordinator() {
            self.keys.learn_requirement(number, facts.needs_keys);
            self.store.unpublished().learn(number, facts.unpublished.clone());
        }
        self.reporter.relay(std::mem::take(&mut facts.length_refusals));
        coordinators.learn_facts(session.peer().role, facts);
        self.fetcher.pause(coordinators.paused_copies());
    }

    async fn on_instructions(
        &self,
        session: &Session,
        position: u64,
        next: Instructions,
        coordinators: &Coordinators,
    ) {
        let _in_order = self.following.lock().await;
        let former = self.instructed.take(position, next);
        let now = self.instructed.received().borrow().clone();
        // Also for a coordinator that lags: the cluster's models can be asked for there.
        coordinators.learn_catalogue(session.peer().role, now.catalogue.clone());
        let Some(former) = former else {
            return;
        };

        self.fetcher.set_catalogue(&now.catalogue);
        self.lease.learn(position, now.lease_ends_s);
        if now.members != former.members {
            self.members.send_replace(Arc::new(now.members));
        }
        if now.coordinators != former.coordinators {
            self.follow_coordinators(now.coordinators, coordinators);
        }
        if now.shedding != former.shedding {
            tracing::info!(shed_level = %now.shedding.shed_level, "shed level changed");
        }
        if now.agreed != former.agreed {
            tracing::info!(
                knobs = now.agreed.knobs.as_ref().map(|set| set.version),
                fallbacks = now.agreed.fallbacks.as_ref().map(|set| set.version),
                slos = now.agreed.slos.as_ref().map(|set| set.version),
                "the cluster's settings have changed"
            );
        }
        if now.target != former.target
            && let Some(target) = now.target
        {
            self.supervisor.follow(target).await;
        }
    }

    fn follow_coordinators(&self, list: Vec<(u64, SocketAddr)>, coordinators: &Coordinators) {
        coordinators.learn_cluster(&list);
        self.keys.learn_coordinators(&list);
        let credentials = self.credentials.clone();
        self.address_writes.submit(move || {
            if let Err(error) = credentials.keep_coordinators(&list) {
                tracing::error!(%error, "failed to save the coordinators' addresses: check the disk");
            }
        });
    }

    /// Mounts the store's volume in the background.
    fn open_vault(&self, key: StoreKey) {
        self.lease.note_rented();
        self.fetcher.note_rented();
        if self.vault.begin() {
            let vault = self.vault.clone();
            // Not awaited: users of the store check the vault's state, and a shutdown waits before it unmounts.
            drop(tokio::task::spawn_blocking(move || vault.open(&key)));
        }
    }
}
