//! Statistics of this endpoint: requests by class and outcome, time to the first byte of streamed answers, and sources of tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pomona_clocks::wall_s;
use pomona_common::protocol::request_outcome::{RequestOutcome, RequestOutcomes};
use pomona_common::{
    Accounting, CallerId, Class, ClassReason, Failure, Histogram, LengthRefusal, LengthRefusals, ModelName,
    PerClass, Reuse, limits,
};
use serde::Serialize;

use crate::telemetry::caller_semaphore::{CallerPermit, CallerSemaphore};

/// Among so many requests, one ends within seconds.
const FULL_RETRY_S: u32 = 5;
/// An indexer that meets one long input usually meets thousands.
const REFUSAL_LOG_INTERVAL_S: u64 = 60;

#[derive(Debug)]
pub struct IngressStats {
    counted: Mutex<Counted>,
    /// Requests under way by class, but for those of editors.
    under_way: PerClass<CallerSemaphore>,
    editors_under_way: CallerSemaphore,
}

impl Default for IngressStats {
    fn default() -> Self {
        let limit = || CallerSemaphore::new(limits::REQUESTS_OF_CLASS);
        Self {
            counted: Mutex::default(),
            under_way: PerClass::from_fn(|_| limit()),
            editors_under_way: limit(),
        }
    }
}

fn take_permit(under_way: &CallerSemaphore, class: Class, caller: CallerId) -> Result<CallerPermit, Failure> {
    under_way.try_acquire(caller).ok_or_else(|| Failure::Overloaded {
        detail: format!("this endpoint has {} {class} requests in flight", under_way.taken()),
        retry_after_s: FULL_RETRY_S,
    })
}

#[derive(Debug, Default)]
struct Counted {
    /// By class, and where that came from.
    requests: BTreeMap<(Class, ClassReason), u64>,
    outcomes: RequestOutcomes,
    /// Times to the first byte, in milliseconds.
    first_bytes: BTreeMap<Class, Histogram>,
    /// By class and budget: requests with that budget, and those that missed it.
    missed: BTreeMap<(Class, Budget), (u64, u64)>,
    tokens: TokenCounts,
    shared_prefills: SharedPrefills,
    /// Refusals by all endpoints of the cluster.
    length_refusals: LengthRefusals,
    /// Time of each model's latest refusal in the log.
    logged_refusals_s: BTreeMap<ModelName, u64>,
}

/// Prompt tokens by source, and drafts, of the answers of Pomona's own engines.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TokenCounts {
    pub(crate) memory: u64,
    pub(crate) disk: u64,
    pub(crate) peer: u64,
    pub(crate) prefill: u64,
    pub(crate) drafted: u64,
    pub(crate) accepted: u64,
}

/// Prompts that this coordinator has had prefilled in stages.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SharedPrefills {
    pub(crate) started: u64,
    pub(crate) failed: u64,
}

/// A promise of a service level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Budget {
    /// The time to the first token.
    Ttft,
    /// Tokens a second after that.
    TokS,
}

impl Budget {
    /// As metrics and usage records call it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Budget::Ttft => "ttft",
            Budget::TokS => "tok_s",
        }
    }
}

impl IngressStats {
    /// Admits one more request of a class, independent of others.
    pub(crate) fn permit(&self, class: Class, caller: CallerId) -> Result<CallerPermit, Failure> {
        take_permit(&self.under_way[class], class, caller)
    }

    /// The same for a request with answers, among which editors have a limit of their own.
    pub(crate) fn answer_permit(
        &self,
        class: Class,
        reason: ClassReason,
        caller: CallerId,
    ) -> Result<CallerPermit, Failure> {
        if class.is_editors(reason) {
            take_permit(&self.editors_under_way, class, caller)
        } else {
            self.permit(class, caller)
        }
    }

    /// Sizes the batch class for Macs that take so many lines of jobs at once.
    pub fn make_room_for_lines(&self, lines: usize) {
        let lines = lines.clamp(*limits::JOB_LINES_IN_FLIGHT.start(), *limits::JOB_LINES_IN_FLIGHT.end());
        self.under_way[Class::Batch].set_limit(lines.div_ceil(3) * 4);
    }

    /// The lines that all jobs may have in flight: three quarters of the batch class.
    pub fn job_lines(&self) -> usize {
        self.under_way[Class::Batch].limit() / 4 * 3
    }

    /// The busiest caller of each limit that has refused a request lately, and its number of requests.
    pub fn busiest_callers(&self) -> impl Iterator<Item = (CallerId, usize)> {
        let limits = self.under_way.iter().chain([&self.editors_under_way]);
        limits.filter_map(CallerSemaphore::busiest_while_refusing)
    }

    pub(crate) fn count(&self, class: Class, reason: ClassReason) {
        *self.counted().requests.entry((class, reason)).or_default() += 1;
    }

    pub(crate) fn count_outcome(&self, class: Option<Class>, outcome: RequestOutcome) {
        *self.counted().outcomes.entry((class, outcome)).or_default() += 1;
    }

    /// Adds one wait, from the request's arrival to its first event with content.
    pub(crate) fn record_first_byte(&self, class: Class, waited: Duration) {
        let mut counted = self.counted();
        let histogram = counted.first_bytes.entry(class).or_insert_with(Histogram::for_millis);
        histogram.record(waited.as_secs_f64() * 1e3);
    }

    /// Counts a request with a budget, and whether it missed that.
    pub(crate) fn judge(&self, class: Class, budget: Budget, missed: bool) {
        let mut counted = self.counted();
        let (promised, all_missed) = counted.missed.entry((class, budget)).or_default();
        *promised += 1;
        *all_missed += u64::from(missed);
    }

    pub(crate) fn count_tokens(&self, accounting: &Accounting, reuse: Reuse) {
        let cached = accounting.cached_tokens.min(accounting.prompt_tokens);
        let mut counted = self.counted();
        let tokens = &mut counted.tokens;
        tokens.memory +=
            u64::from(cached.saturating_sub(reuse.disk_tokens).saturating_sub(reuse.peer_tokens));
        tokens.disk += u64::from(reuse.disk_tokens);
        tokens.peer += u64::from(reuse.peer_tokens);
        tokens.prefill += u64::from(accounting.prompt_tokens - cached);
        tokens.drafted += u64::from(reuse.drafted_tokens);
        tokens.accepted += u64::from(reuse.accepted_tokens);
    }

    pub fn count_shared_prefill(&self) {
        self.counted().shared_prefills.started += 1;
    }

    pub fn count_failed_shared_prefill(&self) {
        self.counted().shared_prefills.failed += 1;
    }

    pub(crate) fn shared_prefills(&self) -> SharedPrefills {
        self.counted().shared_prefills
    }

    /// Records that a model refused a long input, and returns whether to log it.
    pub(crate) fn note_length_refusal(&self, model: &ModelName, at_s: u64) -> bool {
        let refusal = LengthRefusal { at_s, machine: String::new() };
        let mut counted = self.counted();
        counted.length_refusals.merge(LengthRefusals([(model.clone(), refusal)].into()), at_s);
        let logged = &mut counted.logged_refusals_s;
        logged.retain(|_, logged_s| logged_s.abs_diff(at_s) < REFUSAL_LOG_INTERVAL_S);
        if logged.contains_key(model) {
            return false;
        }
        logged.insert(model.clone(), at_s);
        true
    }

    pub fn learn_length_refusals(&self, refusals: LengthRefusals) {
        self.counted().length_refusals.merge(refusals, wall_s());
    }

    pub fn length_refusals(&self) -> LengthRefusals {
        let mut counted = self.counted();
        counted.length_refusals.expire(wall_s());
        counted.length_refusals.clone()
    }

    pub(crate) fn tokens(&self) -> TokenCounts {
        self.counted().tokens
    }

    /// By class and budget: requests so far with that budget, and those that missed it.
    pub fn missed(&self) -> BTreeMap<(Class, Budget), (u64, u64)> {
        self.counted().missed.clone()
    }

    pub fn requests(&self) -> BTreeMap<(Class, ClassReason), u64> {
        self.counted().requests.clone()
    }

    pub fn outcomes(&self) -> RequestOutcomes {
        self.counted().outcomes.clone()
    }

    /// The waits so far, one histogram of milliseconds a class.
    pub fn first_bytes(&self) -> BTreeMap<Class, Histogram> {
        self.counted().first_bytes.clone()
    }

    fn counted(&self) -> MutexGuard<'_, Counted> {
        self.counted.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_logged_once_a_minute_for_each_model() {
        let stats = IngressStats::default();
        let refusals = [("a", 100), ("a", 159), ("b", 159), ("a", 160), ("a", 161)];
        let logged = refusals.map(|(model, at_s)| stats.note_length_refusal(&model.parse().unwrap(), at_s));
        assert_eq!(logged, [true, false, true, true, false]);
    }

    #[test]
    fn only_the_batch_class_grows_with_the_macs_and_leaves_clients_a_quarter() {
        for (wanted, lines, of_class) in [(48, 384, 512), (1440, 1440, 1920), (usize::MAX, 2304, 3072)] {
            let stats = IngressStats::default();
            stats.make_room_for_lines(wanted);

            let places = |class| {
                std::iter::from_fn(|| stats.permit(class, CallerId::Key(1)).ok()).collect::<Vec<_>>().len()
            };
            assert_eq!((stats.job_lines(), places(Class::Batch)), (lines, of_class));
            assert_eq!(places(Class::Background), limits::REQUESTS_OF_CLASS);
        }
    }
}
