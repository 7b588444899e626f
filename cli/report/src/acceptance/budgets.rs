//! Budgets by name, and whether measurements keep them.

use std::collections::BTreeMap;

use pomona_common::Class;
use pomona_common::protocol::trial::TrialView;
use serde::{Deserialize, Serialize};

use super::measurement::{Load, Measurement, rounded};

const MEMORY: &str = "memory_percent";
const LOSS: &str = "batch.loss_percent";
/// Where the residency gate trips.
const DEFAULT_MEMORY_PERCENT: u32 = 82;
const DEFAULT_LOSS_PERCENT: u32 = 25;

pub(super) type Budgets = BTreeMap<String, u32>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Check {
    pub budget: String,
    pub load: Load,
    pub limit: u32,
    pub baseline: Option<f64>,
    pub candidate: Option<f64>,
    /// `None` if it could not be measured.
    pub holds: Option<bool>,
}

/// The service levels' budgets, replaced by the given ones. 0 is no budget.
pub(super) fn budgets(
    view: &TrialView,
    prompt_tokens: impl Fn(Class) -> u32,
    given: Budgets,
) -> Result<Budgets, String> {
    let mut budgets =
        Budgets::from([(MEMORY.into(), DEFAULT_MEMORY_PERCENT), (LOSS.into(), DEFAULT_LOSS_PERCENT)]);
    for class in Class::ALL {
        let (slo, tokens) = (view.slos.class(class), prompt_tokens(class));
        let prefills = view.nodes.values().filter_map(|node| node.speed?.prefill_time(0..tokens));
        let slowest_ms = prefills.max().map(|time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        let ttft_ms = slo.measured_ttft_budget_ms(class, tokens, slowest_ms).unwrap_or(0.0) as u32;
        let of_class = [("ttft_ms", ttft_ms), ("first_byte_ms", 0), ("tok_s", slo.tok_s)];
        budgets.extend(of_class.map(|(name, limit)| (format!("{class}.{name}"), limit)));
    }
    for (name, limit) in given {
        *budgets.get_mut(&name).ok_or_else(|| {
            format!("unknown budget `{name}`: choose from {MEMORY}, {LOSS}, and ttft_ms, first_byte_ms and tok_s of a class, as in interactive.ttft_ms")
        })? = limit;
    }
    budgets.retain(|_, limit| *limit > 0);
    Ok(budgets)
}

/// Checks every load's candidate against the budgets that apply to it.
pub fn judge(budgets: &Budgets, pairs: &[[Measurement; 2]]) -> Vec<Check> {
    let mut checks = Vec::new();
    for [baseline, candidate] in pairs {
        let (load, class) = (candidate.load, candidate.load.class);
        let mut check =
            |budget: String, holds: fn(&f64, &f64) -> bool, value: &dyn Fn(&Measurement) -> Option<f64>| {
                if let Some(&limit) = budgets.get(&budget) {
                    let (baseline, candidate) = (value(baseline), value(candidate));
                    let holds = candidate.map(|value| holds(&value, &limit.into()));
                    checks.push(Check { budget, load, limit, baseline, candidate, holds });
                }
            };
        check(format!("{class}.ttft_ms"), f64::le, &|of| of.ttft_p95_ms);
        check(format!("{class}.first_byte_ms"), f64::le, &|of| of.first_byte_p95_ms);
        check(format!("{class}.tok_s"), f64::ge, &|of| of.slot_tok_s_p95);
        check(format!("{class}.loss_percent"), f64::le, &|of| {
            Some(rounded(100.0 * (1.0 - of.total_tok_s / baseline.total_tok_s).max(0.0)))
        });
        check(MEMORY.into(), f64::le, &|of| of.conditions.peak_memory_percent);
    }
    checks
}
