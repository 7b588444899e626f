//! Usage records for reports, one line of JSON per request: key, model, class, where it was answered, tokens, time by
//! phase, the model's fingerprint, the sampling, the version of the knobs, and the share of energy.
//! Neither prompts nor answers.

mod cost;
mod recent;
mod sampling;
mod tally;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use pomona_clocks::wall_ms;
use pomona_common::lasting::EndOnPanic;
use pomona_common::{
    Accounting, Class, ClassReason, CloudName, KeyId, ModelName, NodeId, RequestId, Reuse, Usage,
};
use pomona_journal::{Bounds, Journal, Losses};
use serde::Serialize;

use crate::telemetry::ingress_stats::Budget;
pub(crate) use cost::Cost;
use recent::Recent;
pub(crate) use sampling::SamplingRecord;
pub(crate) use tally::{RequestInfo, Tally};

/// The outcome of a record that stands for all refusals of its minute.
const REFUSED: &str = "refused";
/// 256 MiB: about 400,000 requests.
const BOUNDS: Bounds = Bounds { file_bytes: 8 << 20, files: 32 };
/// Records that wait for the disk; further ones are dropped and counted.
const MAX_QUEUED_RECORDS: usize = 1024;
/// Interval at which an idle writer retries saving the counts of lost records.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait of a writer that has saved all: a full queue's loss may be counted after its last record.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);

/// Log of usage. Clones share it.
#[derive(Debug, Clone)]
pub struct UsageLog {
    queue: SyncSender<Record>,
    lost: Arc<AtomicU64>,
    losses: Losses,
    recent: Arc<Mutex<Recent>>,
    refusals: Arc<Mutex<Refusals>>,
}

/// The refusals that have a record in one minute.
#[derive(Debug, Default)]
struct Refusals {
    minute: u64,
    recorded: BTreeSet<(Option<KeyId>, ModelName, Class)>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct Record {
    /// Arrival, in milliseconds since 1970.
    at_ms: u64,
    request: RequestId,
    key: Option<KeyId>,
    model: ModelName,
    class: Class,
    class_reason: &'static str,
    /// Cloud that answered, if any. `pomona cloud list` shows its cost.
    #[serde(skip_serializing_if = "Option::is_none")]
    cloud: Option<CloudName>,
    /// `finished`, `left` when the client went, `refused`, else the code of the failure.
    outcome: &'static str,
    /// From arrival to the end.
    took_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_token_ms: Option<f64>,
    /// The node that accepted it. An answer that moved names another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    first_node: Option<NodeId>,
    /// Budgets that were missed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missed: Vec<Budget>,
    answers: Vec<AnswerRecord>,
    /// Only the cluster's own engines have these two.
    #[serde(skip_serializing_if = "Option::is_none")]
    fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sampling: Option<SamplingRecord>,
    /// The reason for each answer's end, in OpenAI's words.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    finish_reasons: BTreeSet<&'static str>,
    /// Disk cache hits and drafts of each finished answer. Only in memory, for the page.
    #[serde(skip)]
    reuse: Vec<Reuse>,
}

/// One of the answers. Unknown energy is left out. An answer that was cut off has no accounting by the engine, so its
/// times, its version of the knobs and its last node are unknown.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
enum AnswerRecord {
    Whole(Box<Whole>),
    CutOff { prompt_tokens: u32, completion_tokens: u64 },
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct Whole {
    #[serde(flatten)]
    accounting: Accounting,
    /// As reported, see [`pomona_common::Energy`].
    #[serde(skip_serializing_if = "Option::is_none")]
    joules: Option<f64>,
    /// Source of the power reading; `scripted` is no measurement.
    #[serde(skip_serializing_if = "Option::is_none")]
    power_source: Option<String>,
}

impl UsageLog {
    /// Writes to this folder, on a thread of its own, until the last clone is gone.
    ///
    /// # Errors
    /// The folder cannot be used.
    pub fn start(folder: &Path) -> io::Result<Self> {
        let mut journal = Journal::open(folder, BOUNDS)?;
        let (queue, records) = sync_channel::<Record>(MAX_QUEUED_RECORDS);
        let lost = Arc::new(AtomicU64::new(0));
        let losses = Losses::open(folder);
        let counters = (lost.clone(), losses.clone());
        let recent = Arc::new(Mutex::new(Recent::default()));
        let latest = recent.clone();
        let write = move || {
            let _lasting = EndOnPanic;
            let (lost, losses) = counters;
            loop {
                // A failure is retried in the next round, and reports read the counts from memory.
                let wait = if losses.save().is_ok() { IDLE_INTERVAL } else { SAVE_RETRY_INTERVAL };
                let record = match records.recv_timeout(wait) {
                    Ok(record) => record,
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                let line = serde_json::to_string(&record).map_err(io::Error::from);
                if let Err(error) = line.and_then(|line| journal.add(&line, false)) {
                    losses.add(record.at_ms / 1000);
                    if lost.fetch_add(1, Ordering::Relaxed) == 0 {
                        tracing::warn!(%error, "cannot write usage records, so reports will be incomplete: check the disk");
                    }
                }
                latest.lock().add(record);
            }
        };
        std::thread::Builder::new().name("usage".into()).spawn(write).map(|_| Self {
            queue,
            lost,
            losses,
            recent,
            refusals: Arc::default(),
        })
    }

    /// Records that could not be written since the start.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Counts records that the ledger has refused for good.
    pub fn count_lost(&self, records: u64) {
        self.lost.fetch_add(records, Ordering::Relaxed);
    }

    /// Records that could not be written, including those before a restart.
    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    /// The latest records and the totals of some keys; `None` stands for requests without a key.
    pub(crate) fn recent(&self, is_shown: impl Fn(Option<KeyId>) -> bool) -> serde_json::Value {
        self.recent.lock().of_keys(is_shown)
    }

    /// Records that a request found no machine with room. Once a minute, so that retries cannot flood the log.
    pub(crate) fn refused(
        &self,
        request: RequestId,
        key: Option<KeyId>,
        model: &ModelName,
        (class, reason): (Class, ClassReason),
        took: Duration,
    ) {
        let at_ms = wall_ms();
        let mut refusals = self.refusals.lock();
        if std::mem::replace(&mut refusals.minute, at_ms / 60_000) != refusals.minute {
            refusals.recorded.clear();
        }
        if refusals.recorded.insert((key, model.clone(), class)) {
            self.add(Record {
                at_ms,
                request,
                key,
                model: model.clone(),
                class,
                class_reason: reason.as_str(),
                cloud: None,
                outcome: REFUSED,
                took_ms: took.as_secs_f64() * 1e3,
                first_token_ms: None,
                first_node: None,
                missed: vec![Budget::Ttft],
                answers: Vec::new(),
                fingerprint: None,
                sampling: None,
                finish_reasons: BTreeSet::new(),
                reuse: Vec::new(),
            });
        }
    }

    fn add(&self, record: Record) {
        // A disk that is stuck must not keep answers waiting.
        let at_s = record.at_ms / 1000;
        if self.queue.try_send(record).is_err() {
            self.losses.add(at_s);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sums up the tokens of a request with `choices` answers to each prompt; a prompt counts once.
pub(crate) fn total(choices: u32, accountings: &[&Accounting]) -> Usage {
    let sum = |tokens: fn(&Accounting) -> u32, step: usize| {
        let tokens = accountings.iter().step_by(step).map(|one| tokens(one));
        tokens.map(u64::from).sum()
    };
    let of_prompt = choices.max(1) as usize;
    Usage {
        prompt: sum(|one| one.prompt_tokens, of_prompt),
        cached: sum(|one| one.cached_tokens, of_prompt),
        answer: sum(|one| one.completion_tokens, 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_summary_is_listed_but_not_counted_as_a_request() {
        let folder = tempfile::tempdir().unwrap();
        let log = UsageLog::start(folder.path()).unwrap();
        let class = (Class::Interactive, ClassReason::Default);
        log.refused(RequestId::from_bits(1), None, &"m".parse().unwrap(), class, Duration::ZERO);
        let is_listed = (0..1000).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            log.recent(|_| true)["requests"][0]["outcome"] == REFUSED
        });
        assert!(is_listed);
        assert_eq!(log.recent(|_| true)["totals"], serde_json::json!([]));
    }
}
