//! Key usage at nodes' endpoints, and the cluster's count of it. Each node has its own key, so that the two can be
//! compared.

use std::collections::BTreeMap;

use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::policy::spending::{Account, Batch, Charged, Windows};
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{KeyId, MachineRole, ModelName, NodeId};
use pomona_decide::{ClusterState, Command};
use pomona_keys::{KeyCache, KeyRing, Meter};

/// The key that is used at a node.
fn key_of(node: NodeId) -> KeyId {
    KeyId::from_bits(node.bits())
}

pub(crate) fn record(node: NodeId) -> KeyRecord {
    KeyRecord::new(&format!("k{}", node.bits()), KeyHash([0; 32]), 0)
}

/// Makes the key of a node known.
pub fn make_key(node: NodeId) -> Command {
    let (id, record) = (key_of(node), Box::new(record(node)));
    Command::MakeKey { id, record }
}

/// One node's endpoint. The key is on its disk; uncounted usage is lost with its process.
pub struct Quota {
    pub(crate) node: NodeId,
    learned: KeyCache,
    ring: KeyRing,
    meter: Meter,
    instance: u64,
    /// The batch on its way.
    sent: Option<Batch>,
    /// Latest batch sent to each coordinator in this session.
    reported: BTreeMap<u64, u64>,
    /// Tokens used by its processes, and those still unconfirmed when a process ended or the clock was set.
    pub(crate) taken: u64,
    pub(crate) lost: u64,
    /// Unconfirmed tokens of this process, and those of them that are considered lost.
    uncounted: u64,
    forgiven: u64,
}

impl Quota {
    pub fn new(node: NodeId) -> Self {
        Self::of_process(node, 1)
    }

    fn of_process(node: NodeId, instance: u64) -> Self {
        let mut learned = KeyCache::default();
        learned.learn_keys(0, &[key_of(node)], MachineRole::Laptop);
        learned.learn_key(0, key_of(node), record(node));
        let mut ring = KeyRing::default();
        learned.fill(&mut ring);
        Self {
            node,
            learned,
            ring,
            meter: Meter::new(instance),
            instance,
            sent: None,
            reported: BTreeMap::new(),
            taken: 0,
            lost: 0,
            uncounted: 0,
            forgiven: 0,
        }
    }

    /// State of the next process.
    pub fn restarted(&self) -> Self {
        Self {
            taken: self.taken,
            lost: self.lost + self.uncounted - self.forgiven,
            ..Self::of_process(self.node, self.instance + 1)
        }
    }

    /// Handles a clock change: uncounted usage may be booked on another day.
    pub fn stepped(&mut self) {
        self.lost += self.uncounted - self.forgiven;
        self.forgiven = self.uncounted;
    }

    /// A request with the key takes so many tokens.
    pub fn take(&mut self, model: &ModelName, tokens: u64, now_s: u64) {
        let Some(record) = self.ring.keys.get(&key_of(self.node)) else {
            return;
        };
        // The key has no limits: nothing is refused.
        if let Ok(reserved) = self.meter.begin(&self.ring, (key_of(self.node), record), model, now_s) {
            self.meter.end(reserved, tokens, now_s);
            self.taken += tokens;
            self.uncounted += tokens;
        }
    }

    /// Batch to send to a coordinator, once per session; as `node/src/session.rs`.
    pub fn unsent_batch(&mut self, coordinator: u64) -> Option<Batch> {
        self.sent = self.meter.batch();
        let batch = self.sent.clone()?;
        let reported = self.reported.insert(coordinator, batch.number);
        (reported != Some(batch.number)).then_some(batch)
    }

    /// A session with a coordinator has begun.
    pub fn begins(&mut self, coordinator: u64) {
        self.reported.remove(&coordinator);
    }

    /// A coordinator tells what is counted.
    pub fn learn(
        &mut self,
        applied: u64,
        spent: Vec<(Account, Windows)>,
        charged: Option<Charged>,
        now_s: u64,
    ) {
        self.learned.learn_spent(applied, spent, charged, now_s);
        self.learned.fill_spent(&mut self.ring);
        self.meter.counted(self.ring.charged, now_s);
        let charged = self.ring.charged;
        let is_counted = |batch: &mut Batch| charged.is_some_and(|charged| batch.is_in(charged));
        if let Some(batch) = self.sent.take_if(is_counted) {
            self.uncounted -= tokens(&batch);
            // The oldest are counted first.
            self.forgiven = self.forgiven.saturating_sub(tokens(&batch));
        }
    }
}

pub(crate) fn tokens(batch: &Batch) -> u64 {
    batch.spent.iter().map(|one| one.amount.tokens).sum()
}

/// What a node is told of its key; as `coordinator/src/control/sent_state/keys.rs`.
pub fn updates(state: &ClusterState, node: NodeId, applied: u64, charged: Charged) -> CoordinatorMessage {
    let its = |(account, _): &(&Account, &Windows)| account.key == key_of(node);
    let spent = state.keys.spent.iter().filter(its);
    CoordinatorMessage::Spent {
        applied,
        spent: spent.map(|(account, windows)| (account.clone(), *windows)).collect(),
        charged: Some(charged),
    }
}

/// The tokens that are counted for a node's key today.
pub(crate) fn counted(state: &ClusterState, node: NodeId, now_s: u64) -> u64 {
    let (key, model) = (key_of(node), None);
    let windows = state.keys.spent.get(&Account { key, model });
    windows.map_or(0, |windows| windows.day(now_s).tokens)
}
