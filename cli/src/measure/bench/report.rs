//! The result of a run, as a table and as JSON. It names no machine, user, address or path.

use std::collections::BTreeSet;

use pomona_common::ModelRecord;
use pomona_common::machine::report::{MachineReport, Thermal};
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{Measurement, TuningRecord};
use pomona_node::engine_check::EngineInfo;
use serde_json::{Value, json};

use super::client::Server;
use super::meter::Conditions;
use super::plan::Plan;
use super::results::{self, Outcome, Row, Summary};
use super::variants;
use crate::terminal::{format, tables};

const HEADER: [&str; 9] =
    ["WORKLOAD", "SIDE", "TOK/S", "RATIO", "BANDWIDTH", "FROM DRAFTS", "TOK/STEP", "J/TOKEN", "ROUNDS"];

/// The result of a run. Programs rely on the fields of its JSON:
///
/// | field | holds |
/// |---|---|
/// | `version`, `engine`, `machine` | Pomona's version; back end, precision and build; chip, system and memory |
/// | `model`, `other` | name, digest and bytes of the weights; the other server's model, or `null` |
/// | `plan` | contexts, tokens, streams, the KV budget and the chip's bandwidth |
/// | `conditions` | the power sensor, and the worst of battery, Low Power Mode and thermal state |
/// | `variants` | `in_use`, `pending` and `verdicts` of the model's tuning record, or `null` |
/// | `trials` | this run's trials: `variant`, `workload` and `verdict` |
/// | `summary` | the table's rows, each a `Summary`; `phase` is `prefill`, `decode` or `rewrite` |
/// | `rounds` | each `Row` in order; `result` is `measured`, or `unavailable` or `failed` with a `reason` |
/// | `error` | why the run ended early, or `null` |
pub(super) struct Report {
    title: String,
    /// The fields of the JSON that are known before the first round.
    setup: Value,
    pub(super) rows: Vec<Row>,
    pub(super) variants: Option<TuningRecord>,
    pub(super) trials: Vec<Measurement>,
}

impl Report {
    pub(super) fn new(
        (model, kv_bits): (&ModelRecord, Option<u8>),
        (machine, memory): (&MachineReport, u64),
        engine: &EngineInfo,
        plan: &Plan,
        other: Option<&Server>,
    ) -> Self {
        let (version, gib) = (env!("CARGO_PKG_VERSION"), format::gib(memory as f64));
        let other = other.map(|other| {
            json!({ "model": without_folders(&other.model), "is_on_this_machine": other.is_on_this_machine })
        });
        Self {
            title: format!(
                "{} on {}, {gib}; Pomona {version}, {}, {}",
                model.name, machine.chip, engine.backend, engine.precision
            ),
            setup: json!({
                "version": version,
                "engine": { "backend": engine.backend, "precision": engine.precision, "build": engine.build },
                "machine": { "chip": machine.chip, "os": machine.os, "memory_bytes": memory },
                "model": {
                    "name": model.name, "weights": model.digests.weights, "weight_bytes": model.weight_bytes,
                    "active_weight_bytes": plan.footprint.active_weight_bytes, "kv_bits": kv_bits,
                },
                "plan": plan,
                "other": other,
            }),
            rows: Vec::new(),
            variants: None,
            trials: Vec::new(),
        }
    }

    pub(super) fn failures(&self) -> usize {
        self.rows.iter().filter(|row| matches!(row.outcome, Outcome::Failed { .. })).count()
    }

    /// `error` is what ended the run early.
    pub(super) fn to_json(&self, conditions: &Conditions, error: Option<&anyhow::Error>) -> Value {
        let variants = self.variants.as_ref().map(|record| {
            json!({ "key": record.key, "in_use": record.in_use, "pending": record.pending, "verdicts": record.verdicts })
        });
        let mut report = self.setup.clone();
        report["conditions"] = json!(conditions);
        report["variants"] = json!(variants);
        report["trials"] = json!(self.trials);
        report["summary"] = json!(results::summarize(&self.rows));
        report["rounds"] = json!(self.rows);
        report["error"] = json!(error.map(ToString::to_string));
        report
    }

    pub(super) fn print(&self, conditions: &Conditions) {
        if self.rows.is_empty() {
            return;
        }
        tables::say(&self.title);
        tables::table(&HEADER, results::summarize(&self.rows).iter().map(cells).collect());
        if let Some(record) = &self.variants {
            tables::table(&variants::HEADER, variants::rows(record, &self.trials));
        }
        let without_figures = self.rows.iter().filter_map(|row| match &row.outcome {
            Outcome::Measured(_) => None,
            Outcome::Unavailable { reason } | Outcome::Failed { reason } => {
                Some(format!("{}, {}: {reason}", row.workload, row.side))
            }
        });
        let notes = without_figures.collect::<BTreeSet<_>>().into_iter();
        for note in notes.chain(variant_notes(self.variants.as_ref())).chain(condition_notes(conditions)) {
            tables::say(&note);
        }
    }
}

fn cells(summary: &Summary) -> Vec<String> {
    let number =
        |value: Option<f64>, digits: usize| format::or_dash(value.map(|value| format!("{value:.digits$}")));
    let percent = |share: Option<f64>| format::or_dash(share.map(|share| format!("{:.0} %", 100.0 * share)));
    vec![
        summary.workload.to_string(),
        summary.side.to_string(),
        number(summary.tok_s, 1),
        number(summary.ratio, 2),
        percent(summary.bandwidth_share),
        percent(summary.draft_share),
        number(summary.tokens_per_step, 1),
        number(summary.joules_per_token, 3),
        summary.rounds.to_string(),
    ]
}

fn variant_notes(record: Option<&TuningRecord>) -> Vec<String> {
    let Some(record) = record else {
        return vec!["Variants: the engine's defaults; it has no tuning record for this model.".to_owned()];
    };
    let names = |paths: &BTreeSet<FastPath>| {
        if paths.is_empty() {
            "none".to_owned()
        } else {
            paths.iter().map(|path| path.name()).collect::<Vec<_>>().join(", ")
        }
    };
    let mut notes = vec![format!("Variants in use: {}.", names(&record.in_use))];
    if !record.pending.is_empty() {
        let pending = names(&record.pending);
        notes.push(format!("Not tuned yet: {pending}. An idle node tunes them on mains power."));
    }
    notes
}

fn condition_notes(conditions: &Conditions) -> Vec<String> {
    let notes = [
        (conditions.on_battery == Some(true), "The machine ran on battery."),
        (conditions.low_power == Some(true), "Low Power Mode was on."),
        (conditions.thermal >= Some(Thermal::Serious), "The chip was throttled by heat."),
        (conditions.power_source.is_none(), "Power is unavailable on this machine."),
        (conditions.power_source.as_deref() == Some("scripted"), "Power is scripted."),
    ];
    let that_apply = notes.into_iter().filter(|(applies, _)| *applies);
    that_apply.map(|(_, note)| note.to_owned()).collect()
}

/// Some servers name a model by its path; a name of the hub has one slash.
fn without_folders(model: &str) -> &str {
    let is_path =
        model.starts_with(['/', '~', '.']) || model.contains('\\') || model.matches('/').count() > 1;
    let last = model.rsplit(['/', '\\']).find(|part| !part.is_empty());
    last.filter(|_| is_path).unwrap_or(model)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_named_by_its_path_loses_the_folders() {
        assert_eq!(without_folders("/Users/ann/models/qwen/"), "qwen");
        assert_eq!(without_folders("C:\\Users\\ann\\qwen.gguf"), "qwen.gguf");
        assert_eq!(without_folders("mlx-community/qwen"), "mlx-community/qwen");
    }
}
