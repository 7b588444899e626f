//! How an engine changes from one version of a model to another without failing a request.
//!
//! With memory for both, the new version is loaded beside the old one, which finishes its answers. Otherwise the old one
//! is unloaded first, and requests wait.

use std::time::Duration;

/// A tested version stays loaded for the switch this long. Other nodes may copy it for much longer.
const KEEP_TESTED: Duration = Duration::from_mins(2);
/// Idle time after which a replaced version is unloaded: requests that were tokenised for it may be on their way.
const KEEP_REPLACED: Duration = Duration::from_secs(5);
/// Time for which a test load waits for an idle moment, before new requests are held.
const AWAIT_IDLE: Duration = Duration::from_mins(1);
/// Longest time that running answers delay the unload of their version.
pub const MAX_DRAIN: Duration = Duration::from_mins(10);
/// Context that an agent keeps while two versions are loaded, in tokens.
pub const AGENT_CONTEXT: u32 = 100_000;

/// What the second loaded version of a model is to the node's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecondRole {
    Current,
    Next,
    Replaced,
}

/// A version that is loaded beside the one that serves the model's name.
#[derive(Debug, Clone, Copy)]
pub struct SecondVersion {
    pub role: SecondRole,
    /// Time since its last request, or zero while it answers.
    pub idle_for: Duration,
    pub age: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecondStep {
    Keep,
    /// It becomes the serving version, and the other way round.
    Swap,
    Unload,
}

impl SecondVersion {
    /// `is_serving_outdated`: the serving version is loaded, and is not the store's current one.
    pub fn step(self, is_serving_outdated: bool) -> SecondStep {
        match self.role {
            SecondRole::Current if is_serving_outdated => SecondStep::Swap,
            SecondRole::Next if self.idle_for < KEEP_TESTED => SecondStep::Keep,
            SecondRole::Replaced if self.idle_for < KEEP_REPLACED && self.age < MAX_DRAIN => SecondStep::Keep,
            SecondRole::Current | SecondRole::Next | SecondRole::Replaced => SecondStep::Unload,
        }
    }
}

/// A version that waits to be loaded, while another one serves.
#[derive(Debug, Clone, Copy)]
pub struct WaitingVersion {
    /// False once it is the store's current version.
    pub is_test: bool,
    pub fits_beside: bool,
    /// Whether the serving version answers a request that is not batch work, which is simply run again.
    pub is_answering: bool,
    pub waited: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitingStep {
    LoadBeside,
    Wait,
    /// New requests are held until the running ones have ended.
    Drain,
    UnloadFirst,
}

impl WaitingVersion {
    pub fn step(self) -> WaitingStep {
        if self.fits_beside {
            WaitingStep::LoadBeside
        } else if !self.is_test && self.waited < Duration::from_secs(1) {
            // Requests for the old version may be on their way.
            WaitingStep::Drain
        } else if !self.is_answering || self.waited >= MAX_DRAIN {
            WaitingStep::UnloadFirst
        } else if self.is_test && self.waited < AWAIT_IDLE {
            WaitingStep::Wait
        } else {
            WaitingStep::Drain
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_version_stays_while_it_answers_but_not_for_ever() {
        for (idle_s, age_s, expected) in [
            (0, 300, SecondStep::Keep),
            (4, 4, SecondStep::Keep),
            (5, 5, SecondStep::Unload),
            (0, 600, SecondStep::Unload),
        ] {
            let second = SecondVersion {
                role: SecondRole::Replaced,
                idle_for: Duration::from_secs(idle_s),
                age: Duration::from_secs(age_s),
            };
            assert_eq!(second.step(false), expected, "{second:?}");
        }
    }

    #[test]
    fn without_memory_for_both_running_answers_end_before_the_unload() {
        for (is_test, is_answering, waited_s, expected) in [
            (true, false, 0, WaitingStep::UnloadFirst),
            (true, true, 59, WaitingStep::Wait),
            (true, true, 60, WaitingStep::Drain),
            (false, true, 1, WaitingStep::Drain),
            (false, false, 1, WaitingStep::UnloadFirst),
            (false, true, 600, WaitingStep::UnloadFirst),
        ] {
            let waiting = WaitingVersion {
                is_test,
                fits_beside: false,
                is_answering,
                waited: Duration::from_secs(waited_s),
            };
            assert_eq!(waiting.step(), expected, "{waiting:?}");
            let roomy = WaitingVersion { fits_beside: true, ..waiting };
            assert_eq!(roomy.step(), WaitingStep::LoadBeside);
        }
    }
}
