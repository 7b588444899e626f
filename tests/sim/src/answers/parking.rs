//! Answers that wait for their model, as in `common/dispatch/src/failover.rs`.

use pomona_common::Request;
use pomona_routing::FailoverStream;

use super::{Answers, Effect, Stage};

/// Longest wait for a model that is about to be planned, and the pause before the next try, in milliseconds.
const MODEL_TIMEOUT_MS: u64 = 5_000;
const MODEL_RETRY_MS: u64 = 200;

impl<P: Copy + Eq> Answers<P> {
    /// The answers whose next search for a target is due.
    pub fn searching(&self, now: u64) -> impl Iterator<Item = (u64, &Request)> {
        let answers = self.answers.iter();
        let due = answers.filter(move |(_, answer)| matches!(answer.stage, Stage::Unrouted(at) if at <= now));
        due.map(|(number, answer)| (*number, answer.rest()))
    }

    /// The answers that wait behind another model, with their targets.
    pub fn parked(&self) -> impl Iterator<Item = (u64, &FailoverStream<P>)> {
        self.answers.iter().filter_map(|(number, answer)| {
            let relay = answer.relay.as_ref().filter(|relay| relay.is_behind_model())?;
            matches!(answer.stage, Stage::Revision(_)).then_some((*number, relay))
        })
    }

    /// Lets a search wait for the plan that has just been proposed for its model.
    pub fn expect_model(&mut self, number: u64, now: u64) {
        if let Some(answer) = self.answers.get_mut(&number) {
            answer.hold = answer.hold.max(MODEL_TIMEOUT_MS);
            answer.refused.clear();
            answer.stage = Stage::Unrouted(now + MODEL_RETRY_MS);
        }
    }

    pub fn leave_parking(&mut self, number: u64, now: u64) -> Vec<Effect<P>> {
        match self.answers.get_mut(&number).and_then(|answer| answer.relay.as_mut()) {
            Some(relay) => {
                let next = relay.leave_parking();
                self.follow(number, next, now)
            }
            None => Vec::new(),
        }
    }
}
