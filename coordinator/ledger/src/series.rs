//! Usage over time. Each record is read once, into the sums of its quarter of an hour.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::month::Month;
use crate::records::Record;
use crate::store::{Book, Ledger};
use crate::totals::TIMED_CLASS;

/// Every time zone's midnight is a multiple of it.
const SLOT_S: u64 = 900;
/// Bounds the books that are read, and the memory of their sums.
const MAX_AGE_DAYS: u64 = 92;
const MAX_AGE_S: u64 = MAX_AGE_DAYS * 86_400;
const MAX_BUCKETS: u64 = 1500;
/// Ratio between neighbouring bins of TTFT, so percentiles are within 2 %.
const BIN_RATIO: f64 = 1.04;
/// Times outside this range count as its ends, which bounds the bins.
const TTFT_RANGE_MS: (f64, f64) = (1.0, 3_600_000.0);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct UsageSeries {
    pub step_s: u64,
    pub total: Bucket,
    /// Every step up to the present one, the oldest first.
    pub buckets: Vec<Bucket>,
}

/// Sums over the requests that arrived in the step that begins at `at_s`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Bucket {
    pub at_s: u64,
    pub requests: u64,
    pub prompt_tokens: u64,
    /// Part of `prompt_tokens` that a cache had.
    pub cached_tokens: u64,
    pub completion_tokens: u64,
    /// Covers only interactive requests, as in reports.
    pub ttft_p50_ms: Option<f64>,
    pub ttft_p95_ms: Option<f64>,
    /// `None` if no energy was measured.
    pub joules: Option<f64>,
}

/// The steps of a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Steps {
    since_s: u64,
    step_s: u64,
    now_s: u64,
}

impl Steps {
    /// Rounds the start down to a quarter of an hour. The error says which limit the request breaks.
    pub fn new(since_s: u64, step_s: u64, now_s: u64) -> Result<Self, String> {
        if !(SLOT_S..=MAX_AGE_S).contains(&step_s) || !step_s.is_multiple_of(SLOT_S) {
            return Err(format!(
                "the step must be a multiple of {SLOT_S} seconds, up to {MAX_AGE_DAYS} days"
            ));
        }
        if now_s.saturating_sub(since_s) > MAX_AGE_S {
            return Err(format!(
                "the start must be within the last {MAX_AGE_DAYS} days, in seconds since 1970"
            ));
        }
        let steps = Self { since_s: slot_of(since_s), step_s, now_s };
        if steps.count() > MAX_BUCKETS {
            return Err(format!("a series has at most {MAX_BUCKETS} steps: choose a longer step"));
        }
        Ok(steps)
    }

    fn count(self) -> u64 {
        let span_s = self.now_s.checked_sub(self.since_s);
        span_s.map_or(0, |span_s| span_s / self.step_s + 1)
    }

    fn months(self) -> impl Iterator<Item = Month> {
        let last = Month::of(self.now_s);
        let next = move |month: &Month| (*month < last).then(|| Month::of(month.seconds().end));
        std::iter::successors((self.count() > 0).then(|| Month::of(self.since_s)), next)
    }
}

fn slot_of(at_s: u64) -> u64 {
    at_s - at_s % SLOT_S
}

/// The sums of the months that were asked for, and how far their books are read.
#[derive(Debug, Default)]
pub struct SeriesIndex {
    months: BTreeMap<Month, MonthIndex>,
}

#[derive(Debug, Default)]
struct MonthIndex {
    cursor: String,
    /// By the start of their quarter of an hour.
    slots: BTreeMap<u64, Sums>,
}

impl SeriesIndex {
    /// Reads the records that the ledger has gained since the last call, and sums up the steps. It may block.
    pub fn series(&mut self, ledger: &Ledger, steps: Steps) -> io::Result<UsageSeries> {
        let Steps { since_s, step_s, now_s } = steps;
        let oldest = Month::of(now_s.saturating_sub(MAX_AGE_S));
        self.months.retain(|month, _| *month >= oldest);
        let mut total = Sums::default();
        let mut buckets = vec![Sums::default(); steps.count() as usize];
        for month in steps.months() {
            let index = self.months.entry(month).or_default();
            index.catch_up(ledger, month)?;
            for (at_s, sums) in index.slots.range(since_s..=now_s) {
                buckets[((at_s - since_s) / step_s) as usize].merge(sums);
                total.merge(sums);
            }
        }
        let buckets = buckets.iter().zip(0..);
        Ok(UsageSeries {
            step_s,
            total: total.bucket(since_s),
            buckets: buckets.map(|(sums, nth)| sums.bucket(since_s + nth * step_s)).collect(),
        })
    }
}

impl MonthIndex {
    fn catch_up(&mut self, ledger: &Ledger, month: Month) -> io::Result<()> {
        let folder = ledger.path(Book::Usage(month));
        // A book that was moved away or replaced is read from its start.
        if !pomona_journal::can_resume(&folder, &self.cursor) {
            *self = Self::default();
        }
        let span = month.seconds();
        loop {
            let page = pomona_journal::read_after(&folder, &self.cursor)?;
            let is_last = !page.is_full();
            let records = page.lines.iter().map(|line| serde_json::from_str::<Record>(line));
            for record in records.flatten() {
                let at_s = record.at_ms / 1000;
                if span.contains(&at_s) {
                    self.slots.entry(slot_of(at_s)).or_default().add(&record);
                }
            }
            self.cursor = page.cursor;
            if is_last {
                return Ok(());
            }
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Sums {
    requests: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    completion_tokens: u64,
    joules: Option<f64>,
    /// Requests by the logarithm of their TTFT to the base [`BIN_RATIO`].
    ttft_bins: BTreeMap<u16, u32>,
}

impl Sums {
    fn add(&mut self, record: &Record) {
        let totals = record.totals(|_| false);
        self.merge(&Self {
            requests: record.is_request().into(),
            prompt_tokens: totals.tokens.prompt,
            cached_tokens: totals.tokens.cached,
            completion_tokens: totals.tokens.completion,
            joules: totals.joules,
            ttft_bins: BTreeMap::new(),
        });
        if let Some(ttft_ms) = record.first_token_ms.filter(|_| record.class == TIMED_CLASS) {
            let bin = ttft_ms.clamp(TTFT_RANGE_MS.0, TTFT_RANGE_MS.1).log(BIN_RATIO).round();
            *self.ttft_bins.entry(bin as u16).or_default() += 1;
        }
    }

    fn merge(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.completion_tokens += other.completion_tokens;
        if let Some(joules) = other.joules {
            *self.joules.get_or_insert(0.0) += joules;
        }
        for (bin, count) in &other.ttft_bins {
            *self.ttft_bins.entry(*bin).or_default() += count;
        }
    }

    /// The nearest-rank percentile, to a tenth of a millisecond.
    fn ttft_ms(&self, percent: u64) -> Option<f64> {
        let requests: u64 = self.ttft_bins.values().copied().map(u64::from).sum();
        let (rank, mut seen) = ((requests * percent).div_ceil(100), 0);
        let (bin, _) = self.ttft_bins.iter().find(|(_, count)| {
            seen += u64::from(**count);
            seen >= rank
        })?;
        Some((BIN_RATIO.powi(i32::from(*bin)) * 10.0).round() / 10.0)
    }

    fn bucket(&self, at_s: u64) -> Bucket {
        Bucket {
            at_s,
            requests: self.requests,
            prompt_tokens: self.prompt_tokens,
            cached_tokens: self.cached_tokens,
            completion_tokens: self.completion_tokens,
            ttft_p50_ms: self.ttft_ms(50),
            ttft_p95_ms: self.ttft_ms(95),
            joules: self.joules,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use serde_json::{Value, json};

    use super::*;

    /// 2026-12-01, in seconds since 1970.
    const DECEMBER_S: u64 = 1_796_083_200;

    fn record(at_s: u64, class: &str, ttft_ms: u64) -> Value {
        json!({
            "at_ms": at_s * 1000, "model": "m", "class": class, "outcome": "finished", "first_token_ms": ttft_ms,
            "answers": [{ "prompt_tokens": 10, "cached_tokens": 4, "completion_tokens": 5 }],
        })
    }

    fn ledger_with(root: &Path, records: impl IntoIterator<Item = Value>) -> Ledger {
        let ledger = Ledger::new(1, root.join("ledger"), root.join("own"));
        let lines = records.into_iter().map(|record| record.to_string());
        ledger.add_records(lines.collect(), None).unwrap();
        ledger
    }

    fn first_hour(index: &mut SeriesIndex, ledger: &Ledger) -> Bucket {
        let steps = Steps::new(DECEMBER_S, 3600, DECEMBER_S + 3599).unwrap();
        index.series(ledger, steps).unwrap().total
    }

    #[test]
    fn steps_cross_the_border_of_a_month_and_include_empty_ones() {
        let root = tempfile::tempdir().unwrap();
        let since_s = DECEMBER_S - 900;
        let times = [since_s - 1, since_s, DECEMBER_S + 899, since_s + 3600, since_s + 9000];
        let ledger = ledger_with(root.path(), times.map(|at_s| record(at_s, "interactive", 100)));
        let steps = Steps::new(since_s + 7, 1800, since_s + 3700).unwrap();
        let UsageSeries { total, buckets, .. } = SeriesIndex::default().series(&ledger, steps).unwrap();
        let requests: Vec<_> =
            buckets.iter().map(|bucket| (bucket.at_s - since_s, bucket.requests)).collect();
        assert_eq!(requests, [(0, 2), (1800, 0), (3600, 1)]);
        assert_eq!((total.prompt_tokens, total.cached_tokens, total.completion_tokens), (30, 12, 15));
        assert_eq!((buckets[1].ttft_p50_ms, total.joules), (None, None));
    }

    #[test]
    fn percentiles_are_close_and_of_interactive_requests() {
        let root = tempfile::tempdir().unwrap();
        let waited = (1..=100).map(|nth| record(DECEMBER_S + 30 * nth, "interactive", 10 * nth));
        let others =
            (0..100).map(|nth| record(DECEMBER_S + nth, ["batch", "background"][nth as usize % 2], 60_000));
        let total = first_hour(&mut SeriesIndex::default(), &ledger_with(root.path(), waited.chain(others)));
        assert_eq!(total.requests, 200);
        for (found, exact) in [(total.ttft_p50_ms, 500.0), (total.ttft_p95_ms, 950.0)] {
            assert!((found.unwrap() / exact - 1.0).abs() < 0.02, "{found:?} for {exact}");
        }
    }

    #[test]
    fn refusals_and_scripted_energy_do_not_count() {
        let root = tempfile::tempdir().unwrap();
        let mut records = [0, 1, 2].map(|nth| record(DECEMBER_S + nth, "batch", 1));
        records[0]["answers"][0] = json!({ "joules": 2.5, "power_source": "macmon" });
        records[1]["answers"][0] = json!({ "joules": 9.0, "power_source": "scripted" });
        records[2]["outcome"] = "refused".into();
        let total = first_hour(&mut SeriesIndex::default(), &ledger_with(root.path(), records));
        assert_eq!((total.requests, total.joules), (2, Some(2.5)));
    }

    #[test]
    fn later_calls_read_only_new_records_unless_the_book_was_replaced() {
        let root = tempfile::tempdir().unwrap();
        let nth = |nth: u64| record(DECEMBER_S + nth, "batch", 1);
        let (mut index, ledger) = (SeriesIndex::default(), ledger_with(root.path(), (0..3).map(nth)));
        assert_eq!(first_hour(&mut index, &ledger).requests, 3);
        // A second reading would miss this record.
        let file = root.path().join("ledger/2026-12/00000001.jsonl");
        fs::write(&file, fs::read_to_string(&file).unwrap().replacen('{', "?", 1)).unwrap();
        ledger.add_records(vec![nth(3).to_string()], None).unwrap();
        assert_eq!(first_hour(&mut index, &ledger).requests, 4);
        fs::remove_dir_all(root.path().join("ledger/2026-12")).unwrap();
        ledger.add_records(vec![nth(4).to_string()], None).unwrap();
        assert_eq!(first_hour(&mut index, &ledger).requests, 1);
    }

    #[test]
    fn steps_are_bounded() {
        let days_ago = |days: u64| DECEMBER_S - days * 86_400;
        for (since_s, step_s) in [
            (days_ago(1), 0),
            (days_ago(1), 1000),
            (days_ago(1), u64::MAX),
            (days_ago(93), 86_400),
            (days_ago(30), 900),
        ] {
            assert!(Steps::new(since_s, step_s, DECEMBER_S).is_err(), "{since_s} {step_s}");
        }
        assert_eq!(Steps::new(days_ago(92), 86_400, DECEMBER_S).unwrap().months().count(), 5);
        let future = Steps::new(u64::MAX, 900, DECEMBER_S).unwrap();
        assert_eq!((future.count(), future.months().count()), (0, 0));
    }
}
