//! How coordinators want this node to work: how much batch work it sheds, and what the cluster agrees on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::trial::{TRIAL_LEASE, Trial, TrialStage};
use pomona_common::{
    Aliases, Fallbacks, KnobSet, ModelName, ModelRecord, SamplingOverrides, Shedding, SloSet, Truncation,
    Versioned, Watts,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time without any coordinator after which the node stops shedding batch work: none is there to end it.
const SHEDDING_EXPIRY: Duration = Duration::from_mins(5);
/// Interval between checks for coordinators.
const CONTACT_POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Instructions {
    pub(crate) shedding: Shedding,
    pub(crate) is_draining: bool,
    /// The machine's power budget, if it has one.
    pub(crate) comfort: Option<Watts>,
    pub(crate) agreed: Agreed,
    /// Replace the agreed knobs during an acceptance run, and are never saved.
    pub(crate) trial_knobs: Option<KnobSet>,
    /// The cluster's models as last known, also while no coordinator is in reach.
    pub(crate) catalogue: Arc<Vec<ModelRecord>>,
    /// Models that are pinned here or always kept; `None` until a coordinator has said so.
    pub(crate) kept: Option<BTreeSet<ModelName>>,
    /// Models that the planner unloads after a time of their own.
    pub(crate) timed: BTreeSet<ModelName>,
}

impl Instructions {
    /// The models of the last known catalogue that are not among the stored ones.
    pub(crate) fn models_elsewhere(&self, stored: &[ModelRecord]) -> Vec<ModelRecord> {
        let is_absent = |record: &&ModelRecord| stored.iter().all(|own| own.name != record.name);
        self.catalogue.iter().filter(is_absent).cloned().collect()
    }
}

/// Settings that the cluster agrees on. Those of the configuration, or of the program, replace absent ones.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Agreed {
    pub(crate) knobs: Option<KnobSet>,
    pub(crate) fallbacks: Option<Fallbacks>,
    /// Queue bounds and service levels.
    pub(crate) slos: Option<SloSet>,
    pub(crate) aliases: Option<Aliases>,
    pub(crate) sampling: Option<SamplingOverrides>,
    pub(crate) truncation: Option<Truncation>,
}

impl Agreed {
    fn retain(&mut self, names: &[String]) {
        fn keep_if_named<T: Versioned>(set: &mut Option<T>, names: &[String]) {
            if names.iter().all(|name| name != T::NAME) {
                *set = None;
            }
        }
        keep_if_named(&mut self.knobs, names);
        keep_if_named(&mut self.fallbacks, names);
        keep_if_named(&mut self.slos, names);
        keep_if_named(&mut self.aliases, names);
        keep_if_named(&mut self.sampling, names);
        keep_if_named(&mut self.truncation, names);
    }
}

/// A handle on them; clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Instructed {
    received: Arc<Mutex<ReceivedState>>,
    now: watch::Sender<Instructions>,
}

#[derive(Debug)]
struct ReceivedState {
    /// Log index of the coordinator that said so.
    applied: u64,
    comfort_applied: u64,
    draining_applied: u64,
    kept_applied: u64,
    /// When a coordinator was last in reach.
    reached: Instant,
    /// The latest epoch that a coordinator has announced.
    epoch: u64,
    /// Settings from disk or from an earlier epoch that no coordinator has replaced or confirmed since.
    unconfirmed: Agreed,
    /// The acceptance run that holds this node, and the end of its lease.
    trial: Option<(u64, Instant)>,
}

impl Instructed {
    pub(crate) fn new() -> Self {
        Self {
            received: Arc::new(Mutex::new(ReceivedState {
                applied: 0,
                comfort_applied: 0,
                draining_applied: 0,
                kept_applied: 0,
                reached: Instant::now(),
                epoch: 0,
                unconfirmed: Agreed::default(),
                trial: None,
            })),
            now: watch::Sender::new(Instructions::default()),
        }
    }

    /// Applies the shed level, as said by a coordinator that knows the log up to `applied`.
    pub(crate) fn shed_work(&self, applied: u64, shedding: Shedding) {
        let mut received = self.received();
        // Ignores coordinators that lag behind.
        if applied < received.applied {
            return;
        }
        received.applied = applied;
        received.reached = Instant::now();
        let changed =
            self.now.send_if_modified(|now| std::mem::replace(&mut now.shedding, shedding) != shedding);
        if changed {
            tracing::info!(shed_level = %shedding.shed_level, "shed level changed");
        }
    }

    /// Applies the power budget, as said by a coordinator that knows the log up to `applied`.
    pub(crate) fn set_comfort(&self, applied: u64, watts: Option<Watts>) {
        let mut received = self.received();
        if applied < received.comfort_applied {
            return;
        }
        received.comfort_applied = applied;
        self.now.send_if_modified(|now| std::mem::replace(&mut now.comfort, watts) != watts);
    }

    /// Applies the begin or end of a drain, as said by a coordinator that knows the log up to `applied`.
    pub(crate) fn set_draining(&self, applied: u64, is_draining: bool) {
        let mut received = self.received();
        if applied < received.draining_applied {
            return;
        }
        received.draining_applied = applied;
        self.now.send_if_modified(|now| std::mem::replace(&mut now.is_draining, is_draining) != is_draining);
    }

    /// Applies the kept models, as said by a coordinator that knows the log up to `applied`.
    pub(crate) fn set_kept(&self, applied: u64, models: BTreeSet<ModelName>) {
        let mut received = self.received();
        if applied < received.kept_applied {
            return;
        }
        received.kept_applied = applied;
        self.now.send_if_modified(|now| now.kept.replace(models) != now.kept);
    }

    pub(crate) fn set_timed(&self, models: BTreeSet<ModelName>) {
        self.now.send_if_modified(|now| std::mem::replace(&mut now.timed, models) != now.timed);
    }

    pub(crate) fn set_catalogue(&self, catalogue: Arc<Vec<ModelRecord>>) {
        self.now.send_if_modified(|now| std::mem::replace(&mut now.catalogue, catalogue) != now.catalogue);
    }

    /// Starts with the settings on disk.
    pub(crate) fn resume(&self, agreed: Agreed) {
        self.received().unconfirmed = agreed.clone();
        self.now.send_modify(|now| now.agreed = agreed);
    }

    /// Follows a restore: drops the settings that are not among `sets`, and lets any version replace the others.
    pub(crate) fn begin_epoch(&self, epoch: u64, sets: &[String]) {
        let mut received = self.received();
        if epoch <= received.epoch {
            return;
        }
        received.epoch = epoch;
        self.now.send_modify(|now| {
            now.agreed.retain(sets);
            received.unconfirmed = now.agreed.clone();
        });
    }

    /// Applies settings that the cluster agrees on; the newest version of the latest epoch wins.
    pub(crate) fn agree<T: Versioned>(&self, epoch: u64, of: impl Fn(&mut Agreed) -> &mut Option<T>, set: T) {
        // Held until they are applied: of two coordinators at once only one is the first.
        let mut received = self.received();
        if epoch < received.epoch {
            return;
        }
        let is_first = of(&mut received.unconfirmed).take().is_some();
        let version = set.version();
        if self.now.send_if_modified(|now| learn(of(&mut now.agreed), set, is_first)) {
            tracing::info!(version, "{} of the cluster", T::NAME);
        }
    }

    /// Returns false if another run holds the lease.
    pub(crate) fn try_knobs(&self, trial: Trial) -> bool {
        let mut received = self.received();
        if received.trial.is_some_and(|(run, _)| run != trial.run) {
            return false;
        }
        received.trial = (trial.stage != TrialStage::Over).then(|| (trial.run, Instant::now() + TRIAL_LEASE));
        self.set_trial_knobs(match trial.stage {
            TrialStage::Candidate(knobs) => Some(knobs),
            TrialStage::Baseline | TrialStage::Over => None,
        });
        true
    }

    fn set_trial_knobs(&self, knobs: Option<KnobSet>) {
        self.now.send_if_modified(|now| std::mem::replace(&mut now.trial_knobs, knobs) != now.trial_knobs);
    }

    fn received(&self) -> MutexGuard<'_, ReceivedState> {
        self.received.lock()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Instructions> {
        self.now.subscribe()
    }

    /// Ends a trial whose lease is over, and stops shedding batch work when no coordinator has been in reach for long.
    pub(crate) async fn run(self, in_reach: impl Fn() -> bool, stopped: CancellationToken) {
        loop {
            let lease_end = self.received().trial.map(|(_, end)| end);
            let next_poll = Instant::now() + CONTACT_POLL_INTERVAL.min(TRIAL_LEASE);
            let wait = tokio::time::sleep_until(lease_end.unwrap_or(next_poll));
            if stopped.run_until_cancelled(wait).await.is_none() {
                return;
            }
            let mut received = self.received();
            if received.trial.take_if(|(_, end)| *end <= Instant::now()).is_some() {
                tracing::warn!("an acceptance run timed out: reverting its knobs");
                self.set_trial_knobs(None);
            }
            if in_reach() {
                received.reached = Instant::now();
            } else if received.reached.elapsed() > SHEDDING_EXPIRY {
                self.now.send_if_modified(|now| std::mem::take(&mut now.shedding) != Shedding::default());
            }
        }
    }
}

/// Stores a set if it is newer than the known one, or the first after that on disk: the cluster may have been set back
/// meanwhile. Returns whether anything changed.
fn learn<T: Versioned>(known: &mut Option<T>, set: T, is_first: bool) -> bool {
    if !is_first {
        return set.replace_in(known);
    }
    let is_changed = known.as_ref() != Some(&set);
    *known = Some(set);
    is_changed
}

#[cfg(test)]
mod tests {
    use pomona_common::{EngineKnobs, ShedLevel};

    use super::*;

    fn to(shed_level: ShedLevel) -> Shedding {
        Shedding { shed_level, frees_memory: false }
    }

    #[test]
    fn newest_knob_set_wins() {
        let instructed = Instructed::new();
        let set = |version| KnobSet { version, ..KnobSet::of(&EngineKnobs::default()) };
        for version in [2, 1, 3, 3] {
            instructed.agree(0, |agreed| &mut agreed.knobs, set(version));
        }
        let now = instructed.watch().borrow().clone();
        assert_eq!(now.agreed.knobs.map(|set| set.version), Some(3));
    }

    #[test]
    fn first_live_instruction_overrides_the_saved_one() {
        let instructed = Instructed::new();
        let lists = |version| Fallbacks { version, ..Fallbacks::default() };
        let version = || {
            let now = instructed.watch().borrow().clone();
            now.agreed.fallbacks.map(|lists| lists.version)
        };
        instructed.resume(Agreed { fallbacks: Some(lists(9)), ..Agreed::default() });
        assert_eq!(version(), Some(9));
        // The cluster was set back; after that the newest counts again.
        for (sent, known) in [(4, 4), (3, 4), (5, 5)] {
            instructed.agree(0, |agreed| &mut agreed.fallbacks, lists(sent));
            assert_eq!(version(), Some(known));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn newest_shed_instruction_holds_until_disconnected() {
        let instructed = Instructed::new();
        let now = instructed.watch();
        instructed.shed_work(7, to(ShedLevel::Pause));
        instructed.shed_work(5, to(ShedLevel::Normal));
        assert_eq!(
            now.borrow().shedding.shed_level,
            ShedLevel::Pause,
            "one that lags behind knows no better"
        );
        let stop = CancellationToken::new();
        let polling = instructed.clone().run(|| false, stop.clone());
        let ends = async {
            tokio::time::sleep(SHEDDING_EXPIRY - CONTACT_POLL_INTERVAL).await;
            assert_eq!(now.borrow().shedding.shed_level, ShedLevel::Pause);
            tokio::time::sleep(3 * CONTACT_POLL_INTERVAL).await;
            assert_eq!(now.borrow().shedding.shed_level, ShedLevel::Normal);
            stop.cancel();
        };
        tokio::join!(polling, ends);
    }

    #[test]
    fn only_a_new_epoch_sets_settings_back() {
        let instructed = Instructed::new();
        let send = |epoch, version| {
            let lists = Fallbacks { version, ..Fallbacks::default() };
            instructed.agree(epoch, |agreed| &mut agreed.fallbacks, lists);
            let now = instructed.watch().borrow().clone();
            now.agreed.fallbacks.map(|lists| lists.version)
        };
        instructed.agree(0, |agreed| &mut agreed.aliases, Aliases::default());
        assert_eq!(send(0, 9), Some(9));
        instructed.begin_epoch(5, &[Fallbacks::NAME.to_owned()]);
        assert_eq!(instructed.watch().borrow().agreed.aliases, None);
        assert_eq!(send(0, 12), Some(9));
        assert_eq!(send(5, 4), Some(4));
        // A second coordinator, which lags behind.
        instructed.begin_epoch(5, &[]);
        assert_eq!(send(5, 3), Some(4));
    }
}
