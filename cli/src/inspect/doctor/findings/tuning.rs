//! Findings from the records of the engine's tuner.

use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{TuningRecord, Verdict};

use super::{Finding, Level, finding, good};

const WHAT: &str = "engine tuning";
const ADVICE: &str =
    "answers are not affected: report it, with the file from `pomona selftest --report pomona-report.json`";

/// The variants that the record's models use, and then each one that was not chosen.
pub(super) fn findings(record: &TuningRecord) -> Vec<Finding> {
    let models = record.models.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    let describe = |variant: &FastPath| match record.verdicts.get(variant) {
        Some(verdict) => format!("{variant} ({verdict})"),
        None => variant.to_string(),
    };
    let mut summary = if record.in_use.is_empty() {
        format!("{models}: uses no variant")
    } else {
        format!("{models}: uses {}", record.in_use.iter().map(describe).collect::<Vec<_>>().join(", "))
    };
    if !record.pending.is_empty() {
        let pending = record.pending.iter().map(|variant| variant.name()).collect::<Vec<_>>().join(", ");
        summary = format!("{summary}; not measured yet: {pending}");
    }
    let mut all = vec![good(WHAT, summary)];
    for (variant, verdict) in &record.verdicts {
        if *verdict == Verdict::Spoiled {
            let found = format!("{models}: {variant} gets no further trial: {verdict}");
            all.push(finding(Level::Warning, WHAT, found, ADVICE));
        } else if !record.in_use.contains(variant) {
            all.push(not_chosen(&models, *variant, verdict));
        }
    }
    all
}

fn not_chosen(models: &str, variant: FastPath, verdict: &Verdict) -> Finding {
    let found = format!("{models}: {variant} is not used: {verdict}");
    if verdict.is_fault() {
        finding(Level::Warning, WHAT, format!("{found}; plain operations are used instead"), ADVICE)
    } else {
        good(WHAT, found)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn faulty_variants_are_warnings_and_slower_ones_information() {
        let record: TuningRecord = serde_json::from_value(json!({
            "key": { "chip": "M5", "build": "b", "shape": "s" },
            "models": ["coder"], "in_use": ["forced-attention"], "pending": [], "running": null, "crashes": {},
            "verdicts": {
                "delta-kernel": { "result": "wrong", "reason": "NaN" },
                "forced-attention": { "result": "faster", "speed": 1.25 },
                "joined-experts": { "result": "not-faster", "speed": 0.9 },
                "f16-products": { "result": "crashed" },
                "folded-attention": { "result": "spoiled" },
            },
        }))
        .unwrap();
        let lines = findings(&record).into_iter().map(|one| format!("{} {}", one.level, one.found));
        assert_eq!(
            lines.collect::<Vec<_>>(),
            [
                "ok coder: uses forced-attention (1.25 times as fast)",
                "warning coder: delta-kernel is not used: wrong: NaN; plain operations are used instead",
                "ok coder: joined-experts is not used: not faster (0.90 times the speed)",
                "warning coder: f16-products is not used: crashed the engine; plain operations are used instead",
                "warning coder: folded-attention gets no further trial: its trial spoiled weights in memory",
            ]
        );
    }
}
