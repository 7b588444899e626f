//! Follows the failures of the GPU that end engines: the next engine's limits, and the fate of the lost sequences.

use std::path::PathBuf;

use pomona_common::Failure;
use pomona_common::machine::device_failure::{DeviceFailure, DeviceFault};
use pomona_common::machine::launch_limits::{LaunchLimits, SMALLEST_QUERIES};

use crate::engines::device_record::DeviceRecord;

/// Characters of a message in a report, whose texts have at most 256.
const REPORTED_CHARS: usize = 100;

pub(super) struct DeviceFailures {
    /// The node's folder.
    folder: PathBuf,
    /// The last words of the engine that is ending.
    reported: Option<DeviceFailure>,
    record: Option<DeviceRecord>,
}

impl DeviceFailures {
    /// Forgets those of the node's last run, so that a restart lifts the limits.
    pub(super) fn new(folder: PathBuf) -> Self {
        if let Err(error) = DeviceRecord::remove(&folder) {
            tracing::warn!(%error, "failed to remove the record of the GPU's last failure");
        }
        Self { folder, reported: None, record: None }
    }

    pub(super) fn limits(&self) -> LaunchLimits {
        self.record.as_ref().map(|record| record.limits.clone()).unwrap_or_default()
    }

    pub(super) fn on_reported(&mut self, failure: DeviceFailure) {
        self.reported = Some(failure);
    }

    /// Counts the failure that was reported, if there is one.
    pub(super) fn take_loss(&mut self, may_write: bool) -> Option<DeviceLoss> {
        let failure = self.reported.take()?;
        let loss = DeviceLoss::new(failure, self.record.take(), pomona_clocks::wall_s());
        let record = self.record.insert(loss.record.clone());
        tracing::warn!(error = record.message, limits = %record.limits, "{}", record.fault.summary());

        if may_write && let Err(error) = record.write(&self.folder) {
            tracing::warn!(%error, "failed to record the GPU's failure");
        }
        Some(loss)
    }
}

/// The end of an engine by a failure of the GPU. Pure.
pub(super) struct DeviceLoss {
    failure: DeviceFailure,
    /// With this failure.
    record: DeviceRecord,
    /// Whether the launch that was ended had the tightest limit already.
    was_smallest: bool,
}

/// What a sequence has to do with the end of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    /// It may be the cause, so its next attempt counts.
    Possible,
    /// Another sequence is the cause.
    Cleared,
    /// It is the cause, and another attempt would not differ.
    Final,
}

impl DeviceLoss {
    fn new(failure: DeviceFailure, before: Option<DeviceRecord>, now_s: u64) -> Self {
        let limit = failure.long_launch().and_then(|launch| before.as_ref()?.limits.max_queries(launch.keys));
        let record = DeviceRecord::after(before, &failure, now_s);
        Self { failure, record, was_smallest: limit == Some(SMALLEST_QUERIES) }
    }

    pub(super) fn fault(&self) -> DeviceFault {
        self.failure.fault
    }

    /// Whether the size of a request explains it, so that the engine works for others. Encoders and vision towers name
    /// no launch.
    pub(super) fn is_due_to_request(&self, was_answering: bool) -> bool {
        let is_short = self.failure.launch.is_some_and(|launch| !launch.is_long());
        self.fault() == DeviceFault::Watchdog && was_answering && !is_short
    }

    /// How the engine ended, for the verdict that it keeps crashing.
    pub(super) fn crash_cause(&self) -> String {
        match self.fault() {
            DeviceFault::Other => {
                format!("with {}", String::from_iter(self.failure.message.chars().take(REPORTED_CHARS)))
            }
            named @ (DeviceFault::Watchdog | DeviceFault::LostCompiler) => format!("as {}", named.summary()),
        }
    }

    pub(super) fn blame(&self, sequence: u64) -> Blame {
        match self.failure.long_launch() {
            Some(launch) if launch.sequence != sequence => Blame::Cleared,
            Some(_) if self.was_smallest => Blame::Final,
            Some(_) | None => Blame::Possible,
        }
    }

    /// The failure of a sequence that does not start again here. `is_resumed` says that it continues an earlier answer.
    pub(super) fn failure_of(&self, sequence: u64, has_answered: bool, is_resumed: bool) -> Failure {
        // Its endpoint continues such an answer, also on this node, unless it is told that the step has failed.
        let is_repeated = is_resumed && self.record.engines > 1;
        if self.blame(sequence) == Blame::Cleared || (has_answered && !is_repeated) {
            return Failure::EngineLost;
        }

        let DeviceFailure { fault, message, .. } = &self.failure;
        let remedy = match fault {
            DeviceFault::Watchdog => "shorten the prompt, or let that Mac's display sleep",
            DeviceFault::LostCompiler => "restart Pomona on that Mac",
            DeviceFault::Other => "run `pomona selftest` on that machine",
        };
        let detail = format!("{} ({message}): {remedy}", fault.summary());
        match fault {
            // The prompt may be the cause, and must not end the engines of other nodes too.
            DeviceFault::Other if !has_answered => Failure::Internal { detail },
            DeviceFault::Other | DeviceFault::Watchdog | DeviceFault::LostCompiler => {
                Failure::StepFailed { detail }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::launch_limits::Launch;

    use super::*;

    const LONG: u64 = 1;
    const SHORT: u64 = 2;

    /// The last of the losses by launches of `LONG` with so many queries.
    fn after(fault: DeviceFault, queries: &[u32], keys: u32) -> DeviceLoss {
        let lose = |before: Option<DeviceLoss>, queries: &u32| {
            let launch = Some(Launch { sequence: LONG, queries: *queries, keys });
            let failure = DeviceFailure { fault, message: "Metal's words".into(), launch };
            Some(DeviceLoss::new(failure, before.map(|loss| loss.record), 0))
        };
        queries.iter().fold(None, lose).unwrap()
    }

    #[test]
    fn a_long_launch_is_retried_until_it_is_the_smallest_and_costs_others_no_attempt() {
        for (queries, blame) in
            [(&[128][..], Blame::Possible), (&[128, 32], Blame::Possible), (&[128, 32, 8], Blame::Final)]
        {
            let loss = after(DeviceFault::Watchdog, queries, 70_000);
            assert_eq!([LONG, SHORT].map(|sequence| loss.blame(sequence)), [blame, Blame::Cleared]);
            assert!(loss.is_due_to_request(true));
        }
    }

    #[test]
    fn a_short_launch_and_other_faults_are_crashes_that_set_no_limit() {
        for (fault, keys) in
            [(DeviceFault::Watchdog, 20), (DeviceFault::LostCompiler, 70_000), (DeviceFault::Other, 70_000)]
        {
            let loss = after(fault, &[20], keys);
            assert!(!loss.is_due_to_request(true), "{fault:?}");
            assert_eq!((loss.blame(SHORT), loss.record.limits), (Blame::Possible, LaunchLimits::default()));
        }
    }

    #[test]
    fn an_answer_continues_once_and_then_gets_metals_message() {
        let [first, second] =
            [&[1][..], &[1, 1]].map(|queries| after(DeviceFault::Watchdog, queries, 70_000));
        assert_eq!(first.failure_of(LONG, true, true), Failure::EngineLost);
        assert_eq!(second.failure_of(LONG, true, false), Failure::EngineLost);
        assert_eq!(second.failure_of(SHORT, true, true), Failure::EngineLost);

        let failure = second.failure_of(LONG, true, true);
        assert!(matches!(&failure, Failure::StepFailed { detail } if detail.contains("Metal's words")));
    }

    #[test]
    fn a_prompt_that_may_crash_any_gpu_is_not_sent_on() {
        let failure = after(DeviceFault::Other, &[128], 70_000).failure_of(LONG, false, false);
        assert!(matches!(&failure, Failure::Internal { detail } if detail.contains("Metal's words")));
    }
}
