//! Counts one request while it runs, judges it against its budgets, and writes its record.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_clocks::wall_ms;
use pomona_common::protocol::request_outcome::RequestOutcome;
use pomona_common::{
    Accounting, AnswerSource, Class, ClassReason, Energy, Failure, GenerationEvent, KeyId, ModelName,
    RequestId, Reuse, Slo,
};

use super::{AnswerRecord, Cost, Record, SamplingRecord, UsageLog, Whole};
use crate::access::{KeyReservation, LineSink};
use crate::http::error;
use crate::telemetry::ingress_stats::{Budget, IngressStats};
use crate::telemetry::outcome::PendingOutcome;

/// Data of the request.
#[derive(Debug, Clone)]
pub(crate) struct RequestInfo {
    pub(crate) request: RequestId,
    pub(crate) key: Option<KeyId>,
    pub(crate) model: ModelName,
    pub(crate) class: Class,
    pub(crate) class_reason: ClassReason,
    pub(crate) source: AnswerSource,
    pub(crate) began: Instant,
    pub(crate) prompt_tokens: u32,
    pub(crate) choices: u32,
    pub(crate) slo: Slo,
    /// Gets the record of a batch line, instead of the log.
    pub(crate) line: Option<LineSink>,
    pub(crate) fingerprint: Option<String>,
    pub(crate) sampling: Option<SamplingRecord>,
}

/// Counts the usage of a request for its key and for the log; dropping it writes the record.
pub(crate) struct Tally {
    info: RequestInfo,
    at_ms: u64,
    reservation: Option<KeyReservation>,
    stats: Arc<IngressStats>,
    log: UsageLog,
    progress: Mutex<Progress>,
    outcome: Option<PendingOutcome>,
    /// Prompt tokens of the answers that have not started.
    unstarted_tokens: u32,
}

#[derive(Debug, Default)]
struct Progress {
    finished: Vec<(Accounting, Option<Energy>)>,
    /// Disk cache hits and drafts of each finished answer; encodings have none.
    reuse: Vec<Reuse>,
    /// Times of the first and last token since arrival.
    first: Option<Duration>,
    last: Duration,
    /// The longest of its prefills before the first token, at its machine's best speed.
    best_prefill_ms: Option<u32>,
    /// Tokens of all answers, counted as they arrive.
    tokens: u64,
    failed: Option<Failure>,
    finish_reasons: BTreeSet<&'static str>,
    /// Unfinished parts of a list for an encoder.
    parts_left: usize,
}

impl Tally {
    pub(crate) fn new(
        info: RequestInfo,
        reservation: Option<KeyReservation>,
        stats: Arc<IngressStats>,
        log: UsageLog,
    ) -> Self {
        if let Some(line) = &info.line {
            line.note_progress();
        }
        Self {
            at_ms: wall_ms(),
            info,
            reservation,
            stats,
            log,
            progress: Mutex::default(),
            outcome: None,
            unstarted_tokens: 0,
        }
    }

    /// Has the end of the answers decide the request's outcome, since a stream outlives its handler.
    pub(crate) fn report_to(&mut self, outcome: &PendingOutcome) {
        self.outcome = Some(outcome.clone());
    }

    pub(crate) fn model(&self) -> &ModelName {
        &self.info.model
    }

    /// The fingerprint of the request's model, unless `source` is a cloud, which answers with another.
    pub(crate) fn fingerprint(&self, source: &AnswerSource) -> Option<&str> {
        source.node().and(self.info.fingerprint.as_deref())
    }

    /// Notes that so many prompt tokens belong to answers that start later than the first ones.
    pub(crate) fn expect_late_prompts(&mut self, tokens: u32) {
        self.unstarted_tokens = tokens;
    }

    /// Notes that such an answer has started.
    pub(crate) fn note_late_prompt(&mut self, tokens: u32) {
        self.unstarted_tokens -= tokens;
        if let Some(reservation) = &self.reservation {
            reservation.note_prompt(tokens.into());
        }
    }

    /// Charges the prompts at an engine's first sign, and not at all for a request that ends while it is parked.
    pub(crate) fn observe(&self, event: &GenerationEvent) {
        if let Some(line) = self.info.line.as_ref().filter(|_| event.is_from_engine()) {
            line.note_start();
        }

        match &self.reservation {
            Some(reservation) if event.is_from_engine() => reservation.charge_prompts(),
            Some(reservation) if matches!(event, GenerationEvent::Parked { .. }) => {
                reservation.note_parking()
            }
            _ => {}
        }
    }

    /// Notes that a node's usable context ended an answer, at so many tokens of prompt and answer.
    pub(crate) fn context_filled(&self, tokens: u32) {
        if let Some(line) = &self.info.line {
            line.set_cut(tokens);
        }
    }

    pub(crate) fn note_best_prefill(&self, best_ms: Option<u32>) {
        let mut progress = self.progress();
        if progress.first.is_none() {
            progress.best_prefill_ms = progress.best_prefill_ms.max(best_ms);
        }
    }

    /// Tokens of answers, as they come.
    pub(crate) fn took(&self, tokens: usize) {
        let mut progress = self.progress();
        progress.tokens += tokens as u64;
        if tokens > 0 {
            progress.last = self.info.began.elapsed();
            let last = progress.last;
            progress.first.get_or_insert(last);
        }
        drop(progress);
        if let Some(reservation) = &self.reservation {
            reservation.took(tokens as u64);
        }
        if let Some(line) = &self.info.line {
            line.note_progress();
        }
    }

    /// Records a finished answer.
    pub(crate) fn finished(&self, cost: Cost) {
        let mut progress = self.progress();
        progress.finished.push((cost.accounting, cost.energy));
        progress.reuse.push(cost.reuse);
    }

    pub(crate) fn note_finish_reason(&self, reason: &'static str) {
        self.progress().finish_reasons.insert(reason);
    }

    pub(crate) fn expect_parts(&self, parts: usize) {
        self.progress().parts_left = parts;
    }

    /// Records a finished part of a list. The last one counts as the first token.
    pub(crate) fn finished_part(&self, accounting: Accounting, energy: Option<Energy>) {
        if let Some(reservation) = &self.reservation {
            reservation.took(accounting.prompt_tokens.into());
        }
        let mut progress = self.progress();
        add_part(&mut progress.finished, accounting, energy);
        progress.parts_left = progress.parts_left.saturating_sub(1);
        if progress.parts_left == 0 {
            progress.first = Some(self.info.began.elapsed());
        }
    }

    /// Forgets an attempt of which the client gets nothing. Its tokens still count for the key's limits.
    pub(crate) fn start_again(&self) {
        *self.progress() = Progress::default();
    }

    pub(crate) fn failed(&self, failure: &Failure) {
        self.progress().failed = Some(failure.clone());
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    /// Budgets with whether they were missed, as the client saw it. A request that ended before its first token counts
    /// only if its budget was already over. Several answers at once have no speed.
    fn judged(&self, progress: &Progress) -> impl Iterator<Item = (Budget, bool)> {
        let info = &self.info;
        // Siblings find the prompt of the first one in the cache.
        let cached = progress.finished.iter().map(|(one, _)| one.cached_tokens).min();
        let uncached = info.prompt_tokens.saturating_sub(cached.unwrap_or(0));
        let budget_ms = info.slo.measured_ttft_budget_ms(info.class, uncached, progress.best_prefill_ms);
        let waited = progress.first.unwrap_or_else(|| info.began.elapsed());
        let is_late = budget_ms.map(|budget_ms| waited.as_secs_f64() * 1e3 > budget_ms);
        let is_late = is_late.filter(|is_late| progress.first.is_some() || *is_late);
        // A text may be several tokens, as their maker counts them in the end.
        let counted = progress.finished.iter().map(|(one, _)| one.completion_tokens).sum();
        let tokens = u32::try_from(progress.tokens).unwrap_or(u32::MAX).max(counted);
        let decoded = progress.last.saturating_sub(waited);
        let is_slow = info.slo.is_slow(tokens, decoded.as_secs_f64() * 1e3);
        let is_slow = is_slow.filter(|_| info.choices == 1);
        [(Budget::Ttft, is_late), (Budget::TokS, is_slow)]
            .into_iter()
            .filter_map(|(budget, missed)| Some((budget, missed?)))
    }

    fn record(&self) -> Record {
        let progress = self.progress();
        let is_whole = progress.parts_left == 0 && progress.finished.len() >= self.info.choices as usize;
        // An unfinished batch line runs again, and only its last attempt counts.
        let is_judged = is_whole || self.info.line.is_none();
        let mut missed = Vec::new();
        for (budget, is_missed) in self.judged(&progress).filter(|_| is_judged) {
            self.stats.judge(self.info.class, budget, is_missed);
            missed.extend(is_missed.then_some(budget));
        }
        let (outcome, code) = match &progress.failed {
            Some(failure) => (error::outcome_of(failure), error::code(failure)),
            None if is_whole => (RequestOutcome::Finished, "finished"),
            None => (RequestOutcome::Left, "left"),
        };
        if let Some(pending) = &self.outcome {
            pending.set(outcome);
        }

        let known: u64 = progress.finished.iter().map(|(one, _)| u64::from(one.completion_tokens)).sum();
        let rest = progress.tokens.saturating_sub(known);
        let cut_off = (rest > 0 && !is_whole).then_some(AnswerRecord::CutOff {
            prompt_tokens: self.info.prompt_tokens.saturating_sub(self.unstarted_tokens),
            completion_tokens: rest,
        });
        let answer = |(accounting, energy): &(Accounting, Option<Energy>)| {
            let energy = energy.clone();
            let (joules, power_source) = energy.map(|energy| (energy.joules, energy.source)).unzip();
            AnswerRecord::Whole(Box::new(Whole { accounting: accounting.clone(), joules, power_source }))
        };
        let info = &self.info;
        let is_of_cluster =
            info.source.node().is_some() && progress.finished.iter().all(|(answer, _)| answer.node.is_some());
        Record {
            fingerprint: info.fingerprint.clone().filter(|_| is_of_cluster),
            sampling: info.sampling.clone().filter(|_| is_of_cluster),
            finish_reasons: progress.finish_reasons.clone(),
            at_ms: self.at_ms,
            request: info.request,
            key: info.key,
            model: info.model.clone(),
            class: info.class,
            class_reason: info.class_reason.as_str(),
            cloud: info.source.cloud().cloned(),
            first_node: info.source.node(),
            first_token_ms: progress.first.map(|first| first.as_secs_f64() * 1e3),
            outcome: code,
            took_ms: info.began.elapsed().as_secs_f64() * 1e3,
            missed,
            answers: progress.finished.iter().map(answer).chain(cut_off).collect(),
            reuse: progress.reuse.clone(),
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        let record = self.record();
        match &self.info.line {
            Some(line) => line.set_record(serde_json::to_string(&record).ok()),
            None => self.log.add(record),
        }
    }
}

/// Sums up the parts of a list, so that its record has one entry for each node.
fn add_part(finished: &mut Vec<(Accounting, Option<Energy>)>, part: Accounting, energy: Option<Energy>) {
    let Some((sum, sum_energy)) = finished.iter_mut().find(|(sum, _)| sum.node == part.node) else {
        finished.push((part, energy));
        return;
    };
    // Parts overlap in time, so only their shares of the engine add up.
    sum.queue_ms = sum.queue_ms.max(part.queue_ms);
    sum.prefill_ms = sum.prefill_ms.max(part.prefill_ms);
    sum.step_share_ms += part.step_share_ms;
    sum.prompt_tokens += part.prompt_tokens;
    *sum_energy = sum_energy
        .take()
        .zip(energy)
        .map(|(before, more)| Energy { joules: before.joules + more.joules, ..more });
}

#[cfg(test)]
mod tests {
    use std::io;

    use pomona_common::NodeId;
    use pomona_journal::Losses;
    use serde_json::Value;

    use super::*;
    use crate::telemetry::usage::BOUNDS;

    fn tally(log: &UsageLog, stats: &Arc<IngressStats>, choices: u32) -> Option<Tally> {
        let info = RequestInfo {
            request: RequestId::from_bits(1),
            key: Some(KeyId::from_bits(2)),
            model: "org/a".parse().ok()?,
            class: Class::Batch,
            class_reason: ClassReason::Key,
            source: AnswerSource::Node(NodeId::from_bits(3)),
            // A second ago.
            began: Instant::now().checked_sub(Duration::from_secs(1))?,
            prompt_tokens: 1000,
            choices,
            slo: Slo { ttft_ms: 900, ttft_us_per_token: 1000, tok_s: 50, ..Slo::of(Class::Batch) },
            line: None,
            fingerprint: None,
            sampling: None,
        };
        Some(Tally::new(info, None, stats.clone(), log.clone()))
    }

    fn accounting(node: Option<NodeId>) -> Accounting {
        Accounting {
            step_share_ms: 200.0,
            completion_tokens: 21,
            cached_tokens: 990,
            knob_version: 3,
            node,
            ..Accounting::default()
        }
    }

    #[test]
    fn usage_is_recorded_for_every_outcome() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let log = UsageLog::start(folder.path())?;
        let node = Some(NodeId::from_bits(9));
        let stats = Arc::new(IngressStats::default());
        let reuse = Reuse { drafted_tokens: 7, ..Reuse::default() };
        for (finished, failed) in [(2, None), (1, None), (0, Some(Failure::NodeLost))] {
            let tally = tally(&log, &stats, 2).ok_or(io::ErrorKind::Other)?;
            tally.took(27);
            let energy = || Some(Energy { joules: 10.0, source: "scripted".into() });
            (0..finished).for_each(|_| tally.finished(Cost::new(accounting(node), energy(), reuse)));
            failed.iter().for_each(|failure| tally.failed(failure));
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        while pomona_journal::lines(folder.path())?.len() < 3 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        let lines = pomona_journal::lines(folder.path())?;
        let records: Vec<Value> = lines.iter().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let outcomes: Vec<&str> = records.iter().filter_map(|one| one["outcome"].as_str()).collect();
        assert_eq!(outcomes, ["finished", "left", "node_lost"]);
        let answer = &records[0]["answers"][0];
        assert_eq!((&answer["joules"], &answer["power_source"]), (&10.0.into(), &"scripted".into()));
        assert_eq!((&answer["knob_version"], &records[0]["class"]), (&3.into(), &"batch".into()));
        // What the client did not wait for was made all the same.
        let rest = &records[1]["answers"][1];
        assert_eq!(rest["completion_tokens"], 6);
        assert!(rest["joules"].is_null(), "nobody knows");
        assert_eq!(log.lost(), 0);
        assert!(!lines[0].contains("drafted_tokens"), "reuse is not stored");
        // A second is too late where only ten tokens had to be computed; with all of them it was promised in two.
        let missed = records.iter().map(|record| record["missed"].to_string());
        let missed: Vec<String> = missed.collect();
        assert_eq!(missed, [r#"["ttft"]"#, r#"["ttft"]"#, "null"]);
        let of = |budget| stats.missed().get(&(Class::Batch, budget)).copied();
        let several = (of(Budget::Ttft), of(Budget::TokS));
        assert_eq!(several, (Some((3, 2)), None), "several answers have no speed");
        // Ten tokens in 0.3 s, where fifty a second are promised.
        let one = tally(&log, &stats, 1).ok_or(io::ErrorKind::Other)?;
        one.took(1);
        std::thread::sleep(Duration::from_millis(300));
        one.took(10);
        drop(one);
        assert_eq!(of(Budget::TokS), Some((1, 1)));
        Ok(())
    }

    #[test]
    fn a_first_token_is_late_only_beyond_its_machines_best_time() {
        let folder = tempfile::tempdir().unwrap();
        let log = UsageLog::start(folder.path()).unwrap();
        for (best_ms, expected) in [(None, 1), (Some(600_000), 0), (Some(400_000), 1)] {
            let stats = Arc::new(IngressStats::default());
            let mut tally = tally(&log, &stats, 1).unwrap();
            (tally.info.class, tally.info.slo) = (Class::Interactive, Slo::of(Class::Interactive));
            tally.note_best_prefill(best_ms);
            tally.progress().first = Some(Duration::from_mins(10));
            // The prefill of a continuation has no bearing on the first token.
            tally.note_best_prefill(Some(u32::MAX));
            drop(tally);
            assert_eq!(stats.missed()[&(Class::Interactive, Budget::Ttft)], (1, expected), "{best_ms:?}");
        }
    }

    #[test]
    fn unwritten_record_count_survives_restart() {
        let folder = tempfile::tempdir().unwrap();
        let full = std::fs::File::create(folder.path().join("00000001.jsonl")).unwrap();
        full.set_len(BOUNDS.file_bytes).unwrap();
        let log = UsageLog::start(folder.path()).unwrap();
        // The journal's next file cannot be created.
        std::fs::create_dir(folder.path().join("00000002.jsonl")).unwrap();
        drop(tally(&log, &Arc::default(), 1));
        let is_saved = (0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            Losses::open(folder.path()).by_day().into_values().eq([1])
        });
        assert!(is_saved);
        assert_eq!(log.lost(), 1);
    }
}
