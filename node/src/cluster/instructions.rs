//! The instructions that this node follows: the newest of its coordinators', with what only the node knows.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::instructions::Instructions;
use pomona_common::protocol::trial::{TRIAL_LEASE, Trial, TrialStage};
use pomona_common::{KnobSet, Shedding};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time without any coordinator after which the node stops shedding batch work: none is there to end it.
const SHEDDING_EXPIRY: Duration = Duration::from_mins(5);
/// Interval between checks for coordinators.
const CONTACT_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A handle on the instructions; clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Instructed {
    state: Arc<Mutex<State>>,
    /// The newest instructions, as they are saved.
    received: watch::Sender<Instructions>,
    /// The same with the knobs of a trial.
    in_force: watch::Sender<Instructions>,
}

#[derive(Debug)]
struct State {
    /// The position of the newest instructions. It is 0 after a start, because the cluster may have been set back since
    /// they were saved.
    position: u64,
    /// When a coordinator was last in reach.
    reached: Instant,
    /// The acceptance run that holds this node, and the end of its lease.
    trial: Option<(u64, Instant)>,
    trial_knobs: Option<KnobSet>,
}

impl Instructed {
    pub(crate) fn new() -> Self {
        let state = State { position: 0, reached: Instant::now(), trial: None, trial_knobs: None };
        Self {
            state: Arc::new(Mutex::new(state)),
            received: watch::Sender::default(),
            in_force: watch::Sender::default(),
        }
    }

    /// Takes instructions unless their sender lags behind, and returns those that they replace.
    pub(crate) fn take(&self, position: u64, mut next: Instructions) -> Option<Instructions> {
        let mut state = self.state();
        if !Instructions::replaces(position, state.position) {
            return None;
        }
        (state.position, state.reached) = (position, Instant::now());

        let former = self.received.borrow().clone();
        next.target = next.target.or_else(|| former.target.clone());
        if next != former {
            self.received.send_replace(next);
            self.publish(&state);
        }
        Some(former)
    }

    /// Returns false if another run holds the lease.
    pub(crate) fn try_knobs(&self, trial: Trial) -> bool {
        let mut state = self.state();
        if state.trial.is_some_and(|(run, _)| run != trial.run) {
            return false;
        }
        state.trial = (trial.stage != TrialStage::Over).then(|| (trial.run, Instant::now() + TRIAL_LEASE));
        state.trial_knobs = match trial.stage {
            TrialStage::Candidate(knobs) => Some(knobs),
            TrialStage::Baseline | TrialStage::Over => None,
        };
        self.publish(&state);
        true
    }

    fn publish(&self, state: &State) {
        let mut next = self.received.borrow().clone();
        next.agreed.knobs = state.trial_knobs.clone().or(next.agreed.knobs);
        self.in_force.send_if_modified(|now| std::mem::replace(now, next) != *now);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Subscribes to the instructions in force.
    pub(crate) fn watch(&self) -> watch::Receiver<Instructions> {
        self.in_force.subscribe()
    }

    /// Subscribes to the instructions without the knobs of a trial, which are never saved.
    pub(crate) fn received(&self) -> watch::Receiver<Instructions> {
        self.received.subscribe()
    }

    /// Ends a trial whose lease is over, and stops shedding batch work when no coordinator has been in reach for long.
    pub(crate) async fn run(self, in_reach: impl Fn() -> bool, stopped: CancellationToken) {
        loop {
            let lease_end = self.state().trial.map(|(_, end)| end);
            let next_poll = Instant::now() + CONTACT_POLL_INTERVAL.min(TRIAL_LEASE);
            let wait = tokio::time::sleep_until(lease_end.unwrap_or(next_poll));
            if stopped.run_until_cancelled(wait).await.is_none() {
                return;
            }

            let mut state = self.state();
            if state.trial.take_if(|(_, end)| *end <= Instant::now()).is_some() {
                tracing::warn!("an acceptance run timed out: reverting its knobs");
                state.trial_knobs = None;
                self.publish(&state);
            }
            if in_reach() {
                state.reached = Instant::now();
            } else if state.reached.elapsed() > SHEDDING_EXPIRY
                && self
                    .received
                    .send_if_modified(|now| std::mem::take(&mut now.shedding) != Shedding::default())
            {
                self.publish(&state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{EngineKnobs, ShedLevel};

    use super::*;

    fn shedding(shed_level: ShedLevel) -> Instructions {
        Instructions { shedding: Shedding { shed_level, frees_memory: false }, ..Instructions::default() }
    }

    fn knobs(version: u64) -> KnobSet {
        KnobSet { version, ..KnobSet::of(&EngineKnobs::default()) }
    }

    fn with_knobs(version: u64) -> Instructions {
        let mut instructions = Instructions::default();
        instructions.agreed.knobs = Some(knobs(version));
        instructions
    }

    fn version(instructions: &watch::Receiver<Instructions>) -> Option<u64> {
        instructions.borrow().agreed.knobs.as_ref().map(|knobs| knobs.version)
    }

    #[test]
    fn only_the_position_decides_which_instructions_win() {
        let instructed = Instructed::new();
        for (case, position, sent, expected) in [
            ("the saved ones", 0, 9, 9),
            ("the first after a start, from a cluster that was set back", 7, 4, 4),
            ("a coordinator that lags", 6, 5, 4),
            ("the same position", 7, 5, 5),
            ("a restore, whose epoch is above all earlier positions", 1 << 40, 2, 2),
            ("a coordinator of the former epoch", 8, 6, 2),
        ] {
            instructed.take(position, with_knobs(sent));
            assert_eq!(version(&instructed.watch()), Some(expected), "{case}");
        }
    }

    #[test]
    fn a_trials_knobs_outlast_new_instructions_and_are_not_among_the_received() {
        let instructed = Instructed::new();
        let versions =
            || [instructed.watch(), instructed.received()].map(|instructions| version(&instructions));

        assert!(instructed.try_knobs(Trial { run: 1, stage: TrialStage::Candidate(knobs(9)) }));
        instructed.take(1, with_knobs(2));
        assert_eq!(versions(), [Some(9), Some(2)]);
        assert!(instructed.try_knobs(Trial { run: 1, stage: TrialStage::Over }));
        assert_eq!(versions(), [Some(2), Some(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn shedding_holds_until_no_coordinator_has_been_in_reach_for_long() {
        let instructed = Instructed::new();
        let now = instructed.watch();
        instructed.take(7, shedding(ShedLevel::Pause));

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

        instructed.take(7, shedding(ShedLevel::Pause));
        assert_eq!(now.borrow().shedding.shed_level, ShedLevel::Pause, "a new session repeats them");
    }
}
