//! Figures and verdicts from the raw results, which are stored by model, side and workload.

use anyhow::ensure;
use serde_json::{Value, json};

use super::cases::{Side, Workload, sampling};
use crate::bench::rounds::{Samples, ratio};

/// At these depths bf16 alone moves logits up to 0.044 from f32, on each side. Unrelated logits differ by 1.4.
const LOGIT_TOLERANCE: f64 = 0.1;

/// Published above the table.
const METHOD: &[&str] = &[
    "Random 4-bit weights in the shapes and vocabulary sizes of the named models. All sides use their default settings, \
     and run one after the other. Pomona idles after each load, so that its tuner runs. Prompts are random, and a cold one \
     that comes from a cache is a failure.",
    "Each model has the real one's sampling values. Pomona's requests name none, and mlx-lm's name them all. A repetition \
     penalty covers the whole context in Pomona, and the last 20 tokens in mlx-lm.",
    "Answers have 128 tokens. The next turn repeats the answer and adds 300 words. Concurrent streams have prompts of \
     40 words, and run last.",
    "Servers are timed over HTTP. The loop is mlx-lm's `generate_step`, without tokeniser or HTTP.",
    "On CUDA, mlx-lm runs recurrent layers token by token; on Metal it has a kernel. For qwen3.5-9b the loop therefore \
     prefills only 2,048 tokens, and decodes with its KV cache padded to the context.",
    "Logits follow a prompt of 1,200 tokens. Their difference is the RMS error over the RMS of mlx-lm's; above 0.1 it \
     is a failure.",
];

pub(super) fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The method, then each model's sampling values, and what Pomona's tuner and drafts did in each workload.
pub(super) fn notes(raw: &Value) -> Vec<String> {
    let mut notes: Vec<_> = METHOD.iter().map(ToString::to_string).collect();
    for (model, sides) in entries(raw) {
        let values = sampling(model);
        let values: Vec<_> = entries(&values).map(|(field, value)| format!("{field} {value}")).collect();
        notes.push(format!("{model} samples with {}.", values.join(", ")));

        for (workload, results) in entries(&sides[Side::Pomona.name()]) {
            let note = results["note"].as_str();
            notes.extend(note.map(|note| format!("{model}, {workload}: {note}.")));
        }
    }
    notes
}

/// The rows of one side, over all its workloads.
fn rows(side: &Value) -> impl Iterator<Item = (&String, &Value)> {
    entries(side).flat_map(|(_, workload)| entries(&workload["rows"]))
}

pub(super) fn figures(raw: &Value) -> Value {
    entries(raw).map(|(model, sides)| (model.clone(), model_figures(sides))).collect()
}

fn model_figures(sides: &Value) -> Value {
    let all = [Side::Pomona, Side::Server, Side::Loop];
    let cell = |side: Side, row: &str| {
        let found = rows(&sides[side.name()]).find(|(name, _)| name.as_str() == row);
        found.map(|(_, cell)| cell.clone())
    };
    let samples = |side: Side, row: &str| Samples::from_cell(&cell(side, row).unwrap_or_default());
    let mut figures = json!({});
    // A row that several sides have is written again in its first place.
    for (row, _) in all.iter().flat_map(|side| rows(&sides[side.name()])) {
        for side in all {
            if let Some(cell) = cell(side, row) {
                figures[format!("{row}: {}", side.name())] = cell;
            }
        }
        let is_rate = row.ends_with("tok/s");
        for peer in [Side::Server, Side::Loop] {
            let (ours, theirs) = (samples(Side::Pomona, row), samples(peer, row));
            if theirs.median().is_some() {
                figures[format!("{row}: Pomona's speedup over {}", peer.name())] =
                    if is_rate { ratio(&ours, &theirs) } else { ratio(&theirs, &ours) };
            }
        }
    }
    figures
}

/// Gives the reason to leave a context out, when a shorter one shows that it would fail or take minutes.
pub(super) fn skip_reason(
    stored: &Value,
    side: Side,
    workload: Workload,
    min_prefill_rate: u32,
) -> Option<String> {
    let context = workload.context()?;
    entries(stored).find_map(|(_, earlier)| {
        let shorter = earlier["context"].as_u64().filter(|tokens| *tokens < context as u64)?;
        let (_, prefill) = entries(&earlier["rows"]).next()?;
        let fastest = Samples::from_cell(prefill).values().iter().copied().reduce(f64::max);
        match fastest {
            None => Some(format!("not run: no round succeeded at {shorter} tokens")),
            // The loop bounds a slow prefill by itself, and Pomona's has to show as a failure.
            Some(rate) if side == Side::Server && rate < f64::from(min_prefill_rate) => {
                Some(format!("not run: only {rate:.0} tok/s at {shorter} tokens"))
            }
            Some(_) => None,
        }
    })
}

/// The RMS error relative to the reference's RMS; an error beyond the tolerance.
pub(super) fn logit_difference(logits: &[f64], reference: &[f64]) -> anyhow::Result<f64> {
    ensure!(logits.len() == reference.len(), "{} logits instead of {}", logits.len(), reference.len());
    let error: f64 = logits.iter().zip(reference).map(|(a, b)| (a - b).powi(2)).sum();
    let difference = (error / reference.iter().map(|logit| logit.powi(2)).sum::<f64>()).sqrt();
    ensure!(difference <= LOGIT_TOLERANCE, "logits differ by {difference:.3}, more than {LOGIT_TOLERANCE}");
    Ok(difference)
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    /// The stored results of a side at 100 tokens, with the same three rounds in each row.
    fn side(value: Option<f64>) -> Value {
        let samples: Samples = (0..3).map(|_| value.ok_or_else(|| anyhow!("timeout"))).collect();
        let rows = Workload::Context(100).rows().into_iter();
        let rows: Value = rows.map(|row| (row, samples.cell())).collect();
        json!({ "context 100": { "context": 100, "rows": rows } })
    }

    #[test]
    fn ratios_are_against_each_peer() {
        let sides = json!({ "Pomona": side(Some(8.0)), "mlx_lm.server": side(Some(2.0)), "mlx-lm loop": side(Some(4.0)) });
        let figures = model_figures(&sides);
        assert_eq!(figures["decode at 100, tok/s: Pomona's speedup over mlx-lm loop"]["value"], 2.0);
        assert_eq!(figures["decode at 100, tok/s: Pomona's speedup over mlx_lm.server"]["value"], 4.0);
        assert_eq!(figures["next turn's TTFT at 100, s: Pomona's speedup over mlx_lm.server"]["value"], 0.25);
        assert_eq!(entries(&figures).count(), 15);
    }

    #[test]
    fn notes_of_workloads_follow_the_method() {
        let ours = json!({ "context 100": { "note": "3 drafts" }, "8 streams": { "note": null } });
        let notes = notes(&json!({ "llama-8b": { "Pomona": ours } }));
        let expected =
            ["llama-8b samples with temperature 0.6, top_p 0.9.", "llama-8b, context 100: 3 drafts."];
        assert_eq!(notes[METHOD.len()..], expected);
    }

    #[test]
    fn failure_is_attributed_to_its_server() {
        let figures = model_figures(&json!({ "Pomona": side(Some(8.0)), "mlx_lm.server": side(None) }));
        assert_eq!(figures["decode at 100, tok/s: mlx_lm.server"]["failures"], 3);
        assert_eq!(figures["decode at 100, tok/s: Pomona"]["failures"], 0);
        assert!(entries(&figures).all(|(row, _)| !row.contains("speedup")));
    }

    #[test]
    fn longer_contexts_are_skipped_after_a_failure_or_a_slow_server() {
        let skips = |value, which, context| {
            skip_reason(&side(value), which, Workload::Context(context), 10).is_some()
        };
        assert!(skips(None, Side::Pomona, 200));
        assert!(!skips(None, Side::Pomona, 100));
        assert!(skips(Some(9.0), Side::Server, 200));
        assert!(!skips(Some(11.0), Side::Server, 200));
        assert!(!skips(Some(9.0), Side::Pomona, 200));
    }

    #[test]
    fn logits_beyond_the_tolerance_fail() {
        assert_eq!(logit_difference(&[3.0, 4.125], &[3.0, 4.0]).map(|d| (d * 1e3).round()).ok(), Some(25.0));
        assert!(logit_difference(&[3.0, 5.0], &[3.0, 4.0]).is_err());
        assert!(logit_difference(&[3.0, f64::NAN], &[3.0, 4.0]).is_err());
        assert!(logit_difference(&[3.0], &[3.0, 4.0]).is_err());
        assert!(logit_difference(&[], &[]).is_err());
    }
}
