//! Has an engine of its own run the tuner's trial of each variant, so that a crash costs no other figure.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use pomona_common::machine::selftest::{DISABLE_VARIABLE, FastPath};
use pomona_common::machine::tuning::{Measurement, TuningRecord};
use pomona_node::engine_check::disable_value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::host::runtime;
use crate::terminal::tables;

pub(super) const HEADER: [&str; 4] = ["VARIANT", "IN USE", "TIMED IN", "RESULT"];
/// Covers a load, and the longest trial's 6,000 tokens at 10 a second.
const TRIAL_TIMEOUT: Duration = Duration::from_mins(20);

/// The engine's command that runs the trials.
pub(super) struct Trials(Command);

impl Trials {
    pub(super) fn new(engine: &Path, model: &Path, kv_budget_bytes: u64, kv_bits: Option<u8>) -> Self {
        let mut command = Command::new(engine);
        command.arg("trials").arg("--model").arg(model);
        command.arg(format!("--kv-budget-bytes={kv_budget_bytes}"));
        command.args(kv_bits.map(|_| "--quantized-kv"));
        command.env("POMONA_LOG", "warn").kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        Self(command)
    }

    /// Leaves out the fast paths that are `switched_off`, and the variants that `record` knows to be faulty.
    pub(super) fn run(
        mut self,
        record: &TuningRecord,
        mut switched_off: BTreeSet<FastPath>,
        mut each: impl FnMut(Measurement),
    ) -> anyhow::Result<()> {
        let faulty = record.verdicts.iter().filter(|(_, verdict)| verdict.is_fault());
        switched_off.extend(faulty.map(|(variant, _)| *variant));
        self.0.env(DISABLE_VARIABLE, disable_value(&switched_off));
        tables::inform("variants: loading the model");
        runtime::current_thread()?.block_on(async {
            let mut engine = self.0.spawn().context("cannot start the engine")?;
            let mut lines = BufReader::new(engine.stdout.take().context("no pipe")?).lines();
            while let Some(line) = in_time(lines.next_line()).await? {
                let trial: Measurement = serde_json::from_str(&line)?;
                tables::inform(&format!("{}: {}", trial.variant, trial.verdict));
                each(trial);
            }
            let status = in_time(engine.wait()).await?;
            ensure!(status.success(), "the engine ended with {status}");
            Ok(())
        })
    }
}

async fn in_time<T>(result: impl Future<Output = std::io::Result<T>>) -> anyhow::Result<T> {
    let result = timeout(TRIAL_TIMEOUT, result).await;
    Ok(result.with_context(|| format!("the engine gave no result within {TRIAL_TIMEOUT:?}"))??)
}

/// A row for each variant of the model: its trial of this run, or else what the record says.
pub(super) fn rows(record: &TuningRecord, trials: &[Measurement]) -> Vec<Vec<String>> {
    let known = record.pending.iter().chain(record.verdicts.keys());
    let variants: BTreeSet<_> = known.chain(&record.in_use).copied().collect();
    let row = |variant: FastPath| {
        let trial = trials.iter().find(|trial| trial.variant == variant);
        let (workload, result) = match (trial, record.verdicts.get(&variant)) {
            (Some(trial), _) => (trial.workload.clone(), trial.verdict.to_string()),
            (None, Some(verdict)) => ("earlier tuning".to_owned(), verdict.to_string()),
            (None, None) => ("-".to_owned(), "not measured".to_owned()),
        };
        let in_use = if record.in_use.contains(&variant) { "yes" } else { "no" };
        vec![variant.to_string(), in_use.to_owned(), workload, result]
    };
    variants.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::tuning::Verdict;
    use serde_json::json;

    use super::*;

    #[test]
    fn each_variant_has_a_row_with_its_latest_result() {
        let record = json!({
            "key": { "chip": "M4", "build": "b", "shape": "s" }, "models": [], "running": null, "crashes": {},
            "in_use": ["joined-experts"], "pending": ["f16-products"],
            "verdicts": { "delta-kernel": { "result": "crashed" }, "joined-experts": { "result": "faster", "speed": 1.1 } },
        });
        let trial = Measurement {
            variant: FastPath::JoinedExperts,
            workload: "1 token after 512".into(),
            verdict: Verdict::Faster { speed: 1.25 },
        };
        assert_eq!(
            rows(&serde_json::from_value(record).unwrap(), &[trial]),
            [
                ["delta-kernel", "no", "earlier tuning", "crashed the engine"],
                ["joined-experts", "yes", "1 token after 512", "1.25 times as fast"],
                ["f16-products", "no", "-", "not measured"],
            ]
        );
    }
}
