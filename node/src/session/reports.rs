//! What the node tells one coordinator of itself.

use std::sync::Arc;
use std::time::Duration;

use pomona_common::ModelRecord;
use pomona_common::model_versions::ModelVersions;
use pomona_common::protocol::control::{Hello, NodeMessage, Report};
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_link::{FrameSender, LinkError};
use tokio::sync::watch;
use tokio::time::Instant;

use super::SessionContext;
use crate::cluster::coordinators::Coordinators;
use crate::machine::reporter::Reported;

/// Interval between checks of the free disk space, and the smallest change that is reported.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(10);
const MIN_DISK_CHANGE_BYTES: u64 = 256 * 1024 * 1024;

pub(super) struct Reports {
    readings: watch::Receiver<Arc<Reported>>,
    models: watch::Receiver<Arc<Vec<ModelRecord>>>,
    key_saves: watch::Receiver<Option<String>>,
    sent_store: StoreListing,
    disk_free: Option<u64>,
    next_disk_poll: Instant,
}

impl Reports {
    /// Also returns the session's first message.
    pub(super) fn begin(node: &SessionContext, coordinators: &Coordinators) -> (Self, NodeMessage) {
        let (mut readings, mut models) = (node.reporter.latest(), node.store.models());
        readings.mark_changed();
        models.mark_unchanged();
        let store = store_listing(node);
        let hello = Hello {
            name: node.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            instance: node.instance,
            chip: readings.borrow().report.machine.chip.clone(),
            weights_port: (node.weights_port > 0).then_some(node.weights_port),
            configured: Some(node.configured.clone()),
            slept_ms: coordinators.slept_ms(),
            store: store.clone(),
        };

        let key_saves = node.keys.save_error();
        let reports = Self {
            readings,
            models,
            key_saves,
            sent_store: store,
            disk_free: None,
            next_disk_poll: Instant::now(),
        };
        (reports, NodeMessage::Hello(Box::new(hello)))
    }

    /// Waits until a report is due. Fails when the node stops. Cancel-safe.
    pub(super) async fn due(&mut self) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            changed = self.readings.changed() => changed,
            changed = self.models.changed() => changed,
            Ok(()) = self.key_saves.changed() => Ok(()),
        }
    }

    /// Sends the store's listing if that has changed, and a report.
    pub(super) async fn send(
        &mut self,
        node: &SessionContext,
        send: &mut FrameSender,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        // No event tells of an unmounted volume.
        node.vault.reattach();
        let store = store_listing(node);
        if store != self.sent_store {
            send.send(&NodeMessage::Store(Box::new(store.clone()))).await?;
            self.sent_store = store;
        }

        let reported = self.readings.borrow_and_update().clone();
        let mut readings = (*reported.report).clone();
        // The readings may be from before a sleep, and coordinators go by their clock.
        readings.wall_ms = pomona_clocks::wall_ms();
        let report = Report {
            readings,
            facts: facts(node, &reported, coordinators),
            capacity: node.supervisor.capacity(),
            model_speeds: node.supervisor.model_speeds(),
            speeds: reported.speeds,
            gate_counters: reported.gate_counters.clone(),
            kill_causes: reported.kill_causes.clone(),
            progress: reported.progress.clone(),
            length_refusals: reported.length_refusals.clone(),
            declines: *node.requests.ingress.share.declines().borrow(),
            disk_free: self.disk_free(node),
        };
        send.send(&NodeMessage::Report(Box::new(report))).await
    }

    fn disk_free(&mut self, node: &SessionContext) -> Option<u64> {
        if Instant::now() >= self.next_disk_poll
            && let Some(disk) = node.store.space()
        {
            self.next_disk_poll = Instant::now() + DISK_POLL_INTERVAL;
            // An encrypted volume reports its size limit, but it grows on the disk beneath.
            let beneath = node.vault.disk().and_then(pomona_probe::disk_free);
            // Partial downloads count as free space, because the planner reserves the full model size.
            let free =
                beneath.map_or(disk.free_bytes, |beneath| disk.free_bytes.min(beneath)) + disk.partial_bytes;
            if self.disk_free.is_none_or(|sent| sent.abs_diff(free) >= MIN_DISK_CHANGE_BYTES) {
                self.disk_free = Some(free);
            }
        }
        self.disk_free
    }
}

fn facts(node: &SessionContext, reported: &Reported, coordinators: &Coordinators) -> NodeFacts {
    let mut facts = node.supervisor.view().borrow().facts();
    facts.request_outcomes.clone_from(&reported.request_outcomes);
    facts.copy_epoch = coordinators.copy_epoch();
    facts.plain_http_port = node.plain_http_port;
    facts.has_closed_port = node.has_closed_port;
    facts.has_battery = node.supervisor.battery();
    facts.without_room_to_wake = node.supervisor.without_room_to_wake();
    node.keys.add_facts(&mut facts);
    node.fetcher.add_facts(&mut facts);
    facts
}

/// The store's listing, with the outcomes of the engine's test loads.
fn store_listing(node: &SessionContext) -> StoreListing {
    let mut store = node.store.listing();
    for (record, outcome) in node.supervisor.view().borrow().test_loads.values() {
        let is_tested =
            |versions: &&mut ModelVersions| versions.next.as_ref().is_some_and(|next| next.record == *record);
        if let Some(versions) = store.versions.get_mut(&record.name).filter(is_tested) {
            versions.test_load = Some(outcome.clone());
        }
    }
    store
}
