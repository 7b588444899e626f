//! Follows the failures of the GPU that end engines: the next engine's limits, and the fate of the lost sequences.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use pomona_common::failure::GpuRefusal;
use pomona_common::machine::device_failure::{DeviceFailure, DeviceFault, is_out_of_memory};
use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::machine::launch_limits::{Launch, LaunchLimits, SMALLEST_QUERIES};
use pomona_common::{Failure, ModelName, Request, RequestId};
use pomona_node_decide::gpu_backoff::GpuBackoff;

use crate::engines::device_record::DeviceRecord;

/// Characters of a message in a report, whose texts have at most 256.
const REPORTED_CHARS: usize = 100;

pub(super) struct DeviceFailures {
    /// The node's folder.
    folder: PathBuf,
    /// The last words of the engine that is ending.
    reported: Option<DeviceFailure>,
    record: Option<DeviceRecord>,
    backoff: GpuBackoff,
    /// The contexts that a smaller budget leaves the running engine.
    limited_contexts: BTreeMap<ModelName, u32>,
    /// The suspects of the last lack of memory.
    short_of_memory: Vec<RequestId>,
}

impl DeviceFailures {
    /// Deletes the last run's record of GPU failures, so that a restart lifts the limits.
    pub(super) fn new(folder: PathBuf) -> Self {
        if let Err(error) = DeviceRecord::remove(&folder) {
            tracing::warn!(%error, "failed to remove the record of the GPU's last failure");
        }
        Self {
            folder,
            reported: None,
            record: None,
            backoff: GpuBackoff::default(),
            limited_contexts: BTreeMap::new(),
            short_of_memory: Vec::new(),
        }
    }

    pub(super) fn launch_limits(&self) -> LaunchLimits {
        self.record.as_ref().map_or_default(|record| record.limits.clone())
    }

    pub(super) fn gpu_limits(&self) -> GpuLimits {
        self.backoff.limits(&self.limited_contexts, now())
    }

    pub(super) fn on_limited_contexts(&mut self, contexts: BTreeMap<ModelName, u32>) {
        self.limited_contexts = contexts;
    }

    pub(super) fn on_reported(&mut self, failure: DeviceFailure) {
        self.reported = Some(failure);
    }

    pub(super) fn on_answer(&mut self, model: &ModelName, tokens: u32) {
        self.backoff.note_success(model, tokens, now());
    }

    /// Whether the length of a running sequence explains a kill by the system. The next engine then takes less memory.
    /// After a request's second kill, its length is refused.
    pub(super) fn blame_length(&mut self, running: &[RunningSequence<'_>]) -> KillBlame {
        let is_unproven =
            |one: &&RunningSequence<'_>| self.backoff.is_unproven(&one.request.model, one.request.length());
        let suspects: Vec<_> = running.iter().filter(is_unproven).collect();
        let Some(cause) = suspects.iter().max_by_key(|one| one.request.length()) else {
            return KillBlame::Unexplained;
        };

        let is_repeat = self.short_of_memory.contains(&cause.request.id);
        self.short_of_memory = suspects.iter().map(|one| one.request.id).collect();
        self.backoff.note_lack_of_memory(longest(running), now());
        if !is_repeat {
            return KillBlame::FirstKill;
        }

        self.backoff.refuse_length(&cause.request.model, cause.request.length(), now());
        KillBlame::SecondKill(cause.request.id)
    }

    /// Counts the failure that was reported, if there is one. `running` are the engine's sequences.
    pub(super) fn take_loss(
        &mut self,
        running: &[RunningSequence<'_>],
        may_write: bool,
    ) -> Option<DeviceLoss> {
        let failure = self.reported.take()?;
        let mut loss = DeviceLoss::new(failure, self.record.take(), pomona_clocks::wall_s());
        let record = self.record.insert(loss.record.clone());
        tracing::warn!(error = record.message, limits = %record.limits, "{}", record.summary());
        if may_write && let Err(error) = record.write(&self.folder) {
            tracing::warn!(%error, "failed to record the GPU's failure");
        }

        if loss.is_out_of_memory() {
            self.note_lack_of_memory(&mut loss, running);
        }
        if let Some(launch) = loss.long_launch()
            && let Some(cause) = running.iter().find(|one| one.sequence == launch.sequence)
            && loss.is_hopeless(cause)
        {
            // The step may have had drafts beyond the request's length, and a repeat has to be refused.
            let tokens =
                if cause.has_answered { launch.keys } else { launch.keys.min(cause.request.length()) };
            self.backoff.refuse_length(&cause.request.model, tokens, now());
        }
        Some(loss)
    }

    fn note_lack_of_memory(&mut self, loss: &mut DeviceLoss, running: &[RunningSequence<'_>]) {
        let suspects = running.iter().filter(|one| loss.blame(one.sequence) != Blame::Cleared);
        let suspects: Vec<_> = suspects.map(|one| one.request.id).collect();
        loss.is_repeat = suspects.iter().any(|id| self.short_of_memory.contains(id));

        self.short_of_memory = suspects;
        self.backoff.note_lack_of_memory(longest(running), now());
    }
}

fn longest(running: &[RunningSequence<'_>]) -> u32 {
    running.iter().map(|one| one.request.length()).max().unwrap_or(0)
}

/// Includes sleep: the cause of a limit has passed when a laptop wakes the next morning.
fn now() -> Duration {
    pomona_clocks::read().boot
}

/// What the length of a request has to do with a kill by the system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KillBlame {
    Unexplained,
    FirstKill,
    /// This request has lacked memory before, and so had a smaller budget this time.
    SecondKill(RequestId),
}

impl KillBlame {
    /// The failure that sends the request at fault on to another node.
    pub(super) fn failure_of(self, request: &Request, limits: &GpuLimits) -> Option<Failure> {
        let refusal = limits.refusal_at(&request.model, request.length())?;
        (self == Self::SecondKill(request.id))
            .then_some(Failure::GpuLimited(GpuRefusal { has_ended_engine: true, ..refusal }))
    }
}

/// A sequence that the engine had when it ended.
#[derive(Clone, Copy)]
pub(super) struct RunningSequence<'a> {
    pub(super) sequence: u64,
    pub(super) request: &'a Request,
    pub(super) has_answered: bool,
}

/// The end of an engine by a failure of the GPU. Pure.
pub(super) struct DeviceLoss {
    failure: DeviceFailure,
    /// With this failure.
    record: DeviceRecord,
    /// Whether the launch that was ended had the tightest limit already.
    was_smallest: bool,
    /// Whether the same request has run out of memory before, and so had a smaller budget this time.
    is_repeat: bool,
}

/// What a sequence has to do with the end of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    /// The sequence may have caused the failure, so its retry counts against its limit.
    Possible,
    /// Another sequence is the cause.
    Cleared,
    /// The sequence is the cause, and another attempt would not differ.
    Final,
}

impl DeviceLoss {
    fn new(failure: DeviceFailure, before: Option<DeviceRecord>, now_s: u64) -> Self {
        let limit = failure.long_launch().and_then(|launch| before.as_ref()?.limits.max_queries(launch.keys));
        let record = DeviceRecord::after(before, &failure, now_s);
        Self { failure, record, was_smallest: limit == Some(SMALLEST_QUERIES), is_repeat: false }
    }

    pub(super) fn fault(&self) -> DeviceFault {
        self.failure.fault
    }

    pub(super) fn is_out_of_memory(&self) -> bool {
        is_out_of_memory(&self.failure.message)
    }

    /// The cause of a kill, if this is a request's first lack of memory. Its retries must not trip the gate alone.
    pub(super) fn kill_cause(&self) -> Option<String> {
        (self.is_out_of_memory() && !self.is_repeat).then(|| self.record.summary().to_owned())
    }

    /// The launch whose length explains the failure.
    fn long_launch(&self) -> Option<Launch> {
        let without_memory = self.failure.launch.filter(|launch| self.is_out_of_memory() && launch.is_long());
        self.failure.long_launch().or(without_memory)
    }

    /// Whether the size of a request explains the failure, so that the engine works for others. Encoders and vision
    /// towers name no launch.
    pub(super) fn is_due_to_request(&self, was_answering: bool) -> bool {
        let is_short = self.failure.launch.is_some_and(|launch| !launch.is_long());
        (self.fault() == DeviceFault::Watchdog || self.is_out_of_memory()) && was_answering && !is_short
    }

    /// How the engine ended, for the verdict that it keeps crashing.
    pub(super) fn crash_cause(&self) -> String {
        if self.fault() == DeviceFault::Other && !self.is_out_of_memory() {
            return format!("with {}", self.failure.message.chars().take(REPORTED_CHARS).collect::<String>());
        }
        format!("as {}", self.record.summary())
    }

    pub(super) fn blame(&self, sequence: u64) -> Blame {
        match self.long_launch() {
            Some(launch) if launch.sequence != sequence => Blame::Cleared,
            Some(_) if self.was_smallest || self.is_repeat => Blame::Final,
            Some(_) | None => Blame::Possible,
        }
    }

    /// Whether the endpoint may continue the answer, also on this node. An answer gets one such attempt.
    fn is_continued(&self, lost: &RunningSequence<'_>) -> bool {
        let is_repeated = !lost.request.resume.is_empty() && self.record.engines > 1;
        lost.has_answered && !is_repeated
    }

    fn is_hopeless(&self, lost: &RunningSequence<'_>) -> bool {
        self.blame(lost.sequence) == Blame::Final && !self.is_continued(lost)
    }

    /// The failure of a sequence that does not start again here.
    pub(super) fn failure_of(&self, lost: &RunningSequence<'_>, limits: &GpuLimits) -> Failure {
        let model = &lost.request.model;
        if self.blame(lost.sequence) == Blame::Cleared {
            // Not `EngineLost`, which counts against the answer.
            return Failure::not_loaded(model, "its engine restarts after the failure of another request");
        }
        if self.is_continued(lost) {
            return Failure::EngineLost;
        }

        let remedy = match self.fault() {
            DeviceFault::Watchdog => "shorten the prompt, or let that Mac's display sleep",
            DeviceFault::LostCompiler => "restart Pomona on that Mac",
            DeviceFault::Other if self.is_out_of_memory() => {
                "shorten the prompt, or close programs on that Mac"
            }
            DeviceFault::Other => "run `pomona selftest` on that machine",
        };
        let detail = format!("{} ({}): {remedy}", self.record.summary(), self.failure.message);

        match self.fault() {
            // The prompt may be the cause, and must not end the engines of other nodes too.
            DeviceFault::Other if !lost.has_answered && !self.is_out_of_memory() => {
                Failure::Internal { detail }
            }
            DeviceFault::LostCompiler => Failure::StepFailed { detail },
            DeviceFault::Other | DeviceFault::Watchdog => {
                // An answer may have grown past the limit.
                let tokens = lost.request.length().max(limits.bounded(model, None).unwrap_or(0));
                match limits.refusal_at(model, tokens).filter(|_| self.is_hopeless(lost)) {
                    Some(refusal) => Failure::GpuLimited(GpuRefusal { has_ended_engine: true, ..refusal }),
                    None => Failure::DeviceFailed { detail },
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const LONG: u64 = 1;
    const SHORT: u64 = 2;
    const KEYS: u32 = 70_000;
    const WATCHDOG: (DeviceFault, &str) = (DeviceFault::Watchdog, "Metal's words");
    const NO_MEMORY: (DeviceFault, &str) = (DeviceFault::Other, "Insufficient Memory");

    /// A node with a long request and a short one.
    struct Node {
        failures: DeviceFailures,
        long: Request,
        short: Request,
        has_answered: bool,
    }

    impl Node {
        fn new() -> Self {
            let short = Request { id: RequestId::from_bits(2), ..Request::new("m".parse().unwrap()) };
            let long =
                Request { id: RequestId::from_bits(1), prompt: vec![0; 80_000].into(), ..short.clone() };
            Self { failures: DeviceFailures::new(PathBuf::from("unused")), long, short, has_answered: false }
        }

        /// The last of the losses by launches of `LONG` with so many queries.
        fn lose(&mut self, (fault, message): (DeviceFault, &str), queries: &[u32], keys: u32) -> DeviceLoss {
            let running = [
                RunningSequence { sequence: LONG, request: &self.long, has_answered: self.has_answered },
                RunningSequence { sequence: SHORT, request: &self.short, has_answered: true },
            ];
            let mut last = None;
            for &queries in queries {
                let launch = Some(Launch { sequence: LONG, queries, keys });
                self.failures.on_reported(DeviceFailure { fault, message: message.into(), launch });
                last = self.failures.take_loss(&running, false);
            }
            last.unwrap()
        }

        fn failure(&self, loss: &DeviceLoss, sequence: u64) -> Failure {
            let lost = RunningSequence { sequence, request: &self.long, has_answered: self.has_answered };
            loss.failure_of(&lost, &self.failures.gpu_limits())
        }

        fn bound(&self) -> Option<u32> {
            self.failures.gpu_limits().bounded(&self.long.model, None)
        }
    }

    #[test]
    fn a_long_launch_is_retried_until_it_is_the_smallest_and_its_length_is_refused_then() {
        let mut node = Node::new();
        for (queries, blame, bound) in
            [(128, Blame::Possible, None), (32, Blame::Possible, None), (8, Blame::Final, Some(KEYS))]
        {
            let loss = node.lose(WATCHDOG, &[queries], KEYS);
            assert_eq!([LONG, SHORT].map(|sequence| loss.blame(sequence)), [blame, Blame::Cleared]);
            assert!(loss.is_due_to_request(true) && loss.kill_cause().is_none());
            assert_eq!(node.bound(), bound);
        }

        let loss = node.lose(WATCHDOG, &[8], KEYS);
        assert_matches!(
            node.failure(&loss, LONG),
            Failure::GpuLimited(GpuRefusal {
                tokens: 80_000,
                limit: KEYS,
                should_shorten: true,
                has_ended_engine: true,
                ..
            })
        );
        assert_matches!(node.failure(&loss, SHORT), Failure::ModelNotLoaded { .. });
    }

    #[test]
    fn a_lack_of_memory_is_one_kill_for_each_request_and_its_retry_has_a_smaller_budget() {
        let mut node = Node::new();
        let first = node.lose(NO_MEMORY, &[128], KEYS);
        assert_eq!(
            (first.blame(LONG), first.kill_cause().is_some(), node.bound()),
            (Blame::Possible, true, None)
        );
        assert_eq!(node.failures.gpu_limits().memory.unwrap().percent, 75);

        let retry = node.lose(NO_MEMORY, &[128], KEYS);
        assert_eq!((retry.blame(LONG), retry.kill_cause(), node.bound()), (Blame::Final, None, Some(KEYS)));
        assert_matches!(node.failure(&retry, LONG), Failure::GpuLimited(_));

        node.long.id = RequestId::from_bits(9);
        assert!(node.lose(NO_MEMORY, &[128], 50_000).kill_cause().is_some());
    }

    #[test]
    fn only_a_prompt_that_has_never_succeeded_explains_a_kill_by_the_system() {
        let Node { mut failures, long, short, .. } = Node::new();
        let running = |request| [RunningSequence { sequence: LONG, request, has_answered: false }];

        assert_eq!(failures.blame_length(&running(&short)), KillBlame::Unexplained);
        assert!(failures.gpu_limits().is_empty());
        assert_eq!(failures.blame_length(&running(&long)), KillBlame::FirstKill);
        assert!(failures.gpu_limits().memory.is_some());

        failures.on_answer(&long.model, long.length());
        assert_eq!(failures.blame_length(&running(&long)), KillBlame::Unexplained);
    }

    #[test]
    fn only_a_requests_second_kill_refuses_its_length_and_sends_it_on() {
        let Node { mut failures, long, short, .. } = Node::new();
        let other = Request { id: RequestId::from_bits(9), ..long.clone() };
        let agent = Request { id: RequestId::from_bits(8), prompt: vec![0; 20_000].into(), ..long.clone() };
        let mut kill = |long| {
            let running = [long, &agent, &short].map(|request| RunningSequence {
                sequence: 1,
                request,
                has_answered: false,
            });
            (failures.blame_length(&running), failures.gpu_limits())
        };

        for first in [&other, &long] {
            let (blame, limits) = kill(first);
            assert_eq!((blame.failure_of(first, &limits), limits.bounded(&long.model, None)), (None, None));
        }

        let (blame, limits) = kill(&long);
        assert_matches!(
            blame.failure_of(&long, &limits),
            Some(Failure::GpuLimited(GpuRefusal { limit: 80_000, has_ended_engine: true, .. }))
        );
        assert_eq!((blame.failure_of(&agent, &limits), limits.refusal(&agent, None)), (None, None));
    }

    #[test]
    fn a_short_launch_and_other_faults_are_crashes_that_set_no_limit() {
        let other = |fault| (fault, "Metal's words");
        for (fault, keys) in [
            (WATCHDOG, 20),
            (NO_MEMORY, 20),
            (other(DeviceFault::LostCompiler), KEYS),
            (other(DeviceFault::Other), KEYS),
        ] {
            let mut node = Node::new();
            let loss = node.lose(fault, &[20; 3], keys);
            assert!(!loss.is_due_to_request(true) && node.bound().is_none(), "{fault:?}");
            assert_eq!((loss.blame(SHORT), loss.record.limits), (Blame::Possible, LaunchLimits::default()));
        }
    }

    #[test]
    fn an_answer_continues_once_and_then_gets_metals_message() {
        let mut node = Node::new();
        (node.has_answered, node.long.resume) = (true, vec![7]);
        let first = node.lose(WATCHDOG, &[1], KEYS);
        assert_eq!(node.failure(&first, LONG), Failure::EngineLost);

        let second = node.lose(WATCHDOG, &[1], KEYS);
        let failure = node.failure(&second, LONG).for_clients();
        assert_matches!(&failure, Failure::StepFailed { detail } if detail.contains("Metal's words"));

        node.long.resume.clear();
        assert_eq!(node.failure(&second, LONG), Failure::EngineLost);
    }

    #[test]
    fn a_prompt_that_may_crash_any_gpu_is_not_sent_on() {
        let mut node = Node::new();
        let loss = node.lose((DeviceFault::Other, "Metal's words"), &[128], KEYS);
        assert_matches!(node.failure(&loss, LONG), Failure::Internal { detail } if detail.contains("Metal's words")
        );
    }
}
