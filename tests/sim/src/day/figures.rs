//! Results of a day.
//!
//! An interactive minute is *missed* when, in that minute and for one person, the TTFT's 95th percentile (of fewer
//! than five requests: any) is over its budget, or a stream stalls for more than two seconds. The budget is 800 ms and
//! the time that the person's own laptop needs, when it is cold, for the prompt tokens that no cache had. If the person
//! asks anew or closes the lid, the wait ends there.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::day::Case;
use crate::engine::Restored;
use crate::mac::{Kind, MEASURED_WEIGHTS};
use crate::policy::{Policy, Rules};

/// Milliseconds of the budget beside the prompt's own.
const TTFT_BUDGET_MS: f64 = 800.0;
/// Silence of a stream that counts as a stall, in milliseconds.
const STALL_MS: u64 = 2_000;
/// From so many requests in a minute on, one in twenty may be late.
const MIN_REQUESTS: usize = 5;

/// Measurements of one interactive answer.
#[derive(Debug, Clone, Copy)]
pub struct Interactive {
    pub owner: usize,
    /// When it was asked, in milliseconds of the day.
    pub at: u64,
    /// Milliseconds until its first token; none when there was none.
    pub ttft: Option<u64>,
    pub budget: f64,
    pub longest_pause: u64,
    /// Also true when given up.
    pub finished: bool,
    pub given_up: bool,
}

/// Budget in milliseconds for so many uncached prompt tokens and bytes of weights. Uses the laptop's own prefill speed
/// in place of the product's 0.15 ms a token, which is that of a fast chip.
pub fn budget(kind: &Kind, weight_bytes: u64, uncached: u32) -> f64 {
    let scale = weight_bytes as f64 / MEASURED_WEIGHTS;
    TTFT_BUDGET_MS + 1000.0 * scale * f64::from(uncached) / kind.prefill_tok_s.value
}

/// Minutes with requests, and those of them that were missed.
pub fn minutes(answers: &[Interactive]) -> (usize, usize) {
    let mut by_minute: BTreeMap<(usize, u64), Vec<&Interactive>> = BTreeMap::new();
    for one in answers {
        by_minute.entry((one.owner, one.at / 60_000)).or_default().push(one);
    }
    let is_missed = |answers: &&Vec<&Interactive>| {
        let over = |one: &&&Interactive| one.ttft.is_none_or(|ttft| ttft as f64 > one.budget);
        let late = answers.iter().filter(over).count();
        let may_be = if answers.len() >= MIN_REQUESTS { answers.len() / 20 } else { 0 };
        late > may_be || answers.iter().any(|one| !one.finished || one.longest_pause > STALL_MS)
    };
    let missed = by_minute.values().filter(is_missed).count();
    (by_minute.len(), missed)
}

/// What one machine did in the day.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Share {
    pub chip: String,
    /// Aggregate tokens a second that it would make within its power budget.
    pub capacity_tok_s: f64,
    /// Aggregate tokens a second that it made, whether or not they were delivered.
    pub made_tok_s: f64,
    /// Prompt tokens a second of aggregate answers that it worked on.
    pub prefilled_tok_s: f64,
    /// Prompt tokens a second of aggregate answers that it had kept.
    pub cached_tok_s: f64,
    /// Hours in which aggregate work ran.
    pub busy_h: f64,
    /// Energy of its engine.
    pub joules: f64,
    /// Seconds above its power budget, and of those the ones in which aggregate work ran.
    pub hot_s: (f64, f64),
}

/// The agents' turns of one day.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Turns {
    pub rules: Rules,
    pub count: usize,
    /// Tries that ended in an error.
    pub failed: usize,
    pub mean_s: f64,
    pub p50_s: f64,
    pub p95_s: f64,
    /// Prompt tokens, and those of them that no cache had.
    pub prompt_tokens: u64,
    pub uncached_tokens: u64,
    pub restored: Restored,
    /// Bytes of standby copies, and the most that one disk has written in all.
    pub copied_bytes: u64,
    pub most_written_bytes: u64,
    /// Number of turns by the role and chip of the machine that finished them.
    pub by_machine: BTreeMap<String, usize>,
}

/// Results of one simulated day.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Figures {
    pub policy: Policy,
    /// Offered load in percent of capacity.
    pub load: u32,
    pub seed: u64,
    /// Mean per person over the day.
    pub missed_minutes: f64,
    /// Missed minutes, summed over all people with each chip.
    pub missed_by_chip: BTreeMap<String, f64>,
    pub asked_minutes: f64,
    /// Percentiles of the time to the first token, in milliseconds.
    pub ttft_p50: f64,
    pub ttft_p95: f64,
    pub interactive_failed: usize,
    /// Tokens a second of aggregate answers that were delivered.
    pub aggregate_tok_s: f64,
    pub offered_tok_s: f64,
    pub capacity_tok_s: f64,
    /// Energy of the engines' work over the tokens that were delivered.
    pub joules_per_token: f64,
    /// Seconds that laptops were over their power budgets, all together, and those in which aggregate work had run
    /// there within ten seconds.
    pub hot_s: f64,
    pub hot_with_aggregate_s: f64,
    /// Refused tries of aggregate requests, and requests unfinished at the end of the day.
    pub refused: usize,
    pub unfinished: usize,
    pub machines: Vec<Share>,
    /// Figures of the coding agents' turns, on a day that has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub turns: Option<Turns>,
    /// Steps of the ladder.
    #[serde(rename = "rungs")]
    pub shed_levels: usize,
    pub model_loads: usize,
    /// Invariants that were broken.
    pub broken: usize,
    /// The first of them.
    pub first_broken: Option<String>,
    /// Simulated seconds in a second.
    pub speed: f64,
}

impl Figures {
    /// Whether they belong to this case. Tuning and hours are the same for all days of a command.
    pub fn is_of(&self, case: &Case) -> bool {
        (self.policy, self.load, self.seed) == (case.policy, case.load, case.seed)
    }
}

/// The value below which this share of sorted values is.
pub fn percentile(sorted: &[u64], share: f64) -> f64 {
    let index = (sorted.len() as f64 * share) as usize;
    sorted.get(index.min(sorted.len().saturating_sub(1))).map_or(0.0, |value| *value as f64)
}

/// # Errors
/// A day under Pomona has broken an invariant, which the error names.
pub fn ensure_unbroken(runs: &[Figures]) -> anyhow::Result<()> {
    // Other routers promise nothing.
    let mut ours = runs.iter().filter(|run| run.policy == Policy::Pomona);
    match ours.find_map(|run| Some((run, run.first_broken.as_ref()?))) {
        Some((run, broken)) => {
            anyhow::bail!("seed {} at {} % load broke an invariant: {broken}", run.seed, run.load)
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_invariant_fails_the_run_unless_another_router_broke_it() {
        let run = |policy, first_broken: Option<&str>| Figures {
            policy,
            seed: 7,
            first_broken: first_broken.map(str::to_owned),
            ..Figures::default()
        };
        let other = Policy::ALL.into_iter().find(|policy| *policy != Policy::Pomona).unwrap();
        let mut runs = vec![run(Policy::Pomona, None), run(other, Some("a node swings"))];
        assert!(ensure_unbroken(&runs).is_ok());

        runs.push(run(Policy::Pomona, Some("an answer strays")));
        let error = ensure_unbroken(&runs).unwrap_err().to_string();
        assert!(error.starts_with("seed 7") && error.ends_with("an answer strays"), "{error}");
    }

    #[test]
    fn budget_is_chip_baseline_plus_slo_margin() {
        let kinds = crate::mac::kinds(crate::mac::DATA).unwrap();
        for kind in kinds.values() {
            let of = |uncached| budget(kind, MEASURED_WEIGHTS as u64, uncached);
            assert!((of(0) - 800.0).abs() < 1e-6);
            assert!((of(kind.prefill_tok_s.value as u32) - 1800.0).abs() < 2.0, "{kind:?}");
            assert!((budget(kind, MEASURED_WEIGHTS as u64 / 4, 4000) - of(1000)).abs() < 1e-3);
        }
    }

    #[test]
    fn missed_minutes_follow_the_definition() {
        let good = |at| Interactive {
            owner: 0,
            at,
            ttft: Some(500),
            budget: 900.0,
            longest_pause: 100,
            finished: true,
            given_up: false,
        };
        let late = |at| Interactive { ttft: Some(901), ..good(at) };
        assert_eq!(minutes(&[good(1), good(2), late(60_001)]), (2, 1));
        // One of twenty may be late, one of nineteen not.
        let many = |count: u64| (0..count).map(good).chain([late(59_999)]).collect::<Vec<_>>();
        assert_eq!(minutes(&many(19)), (1, 0));
        assert_eq!(minutes(&many(18)), (1, 1));
        // One stalled or failed answer makes the minute missed; other people's minutes are separate.
        let stalls = Interactive { longest_pause: 2_001, ..good(7) };
        let lost = Interactive { finished: false, ..good(7) };
        let other = Interactive { owner: 1, ..good(7) };
        assert_eq!(minutes(&[stalls, good(8), other]), (2, 1));
        assert_eq!(minutes(&[lost, other]), (2, 1));
    }
}
