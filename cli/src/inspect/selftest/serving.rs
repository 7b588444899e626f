//! Chats through a real cluster: alone, after a kill of the engine, and in batches.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, ensure};
use pomona_common::Class;
use pomona_common::machine::report::ClassReport;
use serde_json::json;
use tokio::task::{JoinSet, spawn_blocking};

use super::answers::{self, Reference};
use super::cluster::{Cluster, ROWS, send_signal};
use super::engine::NO_ENGINE;
use super::report::{Finding, Step};

/// The kill comes before the batches because it empties the prefix cache, so that they compute their prompts anew.
const STEPS: [&str; 5] = ["cluster", "chat", "killed engine", "equal rows", "ragged rows"];
/// Prompt tokens of the equal rows, then of the ragged ones.
const PROMPT_TOKENS: [[usize; ROWS]; 2] = [[40; ROWS], [3, 45, 130, 300]];

/// Runs the steps in turn; a failure skips the rest.
pub(super) async fn steps(engine: Option<&Path>, folder: &Path) -> Vec<Step> {
    let (mut steps, mut cluster) = (Vec::new(), None);
    if let Some(engine) = engine {
        let start = async {
            cluster.insert(Cluster::start(engine, folder)?).ready().await?;
            Ok(Finding::passed("coordinator, node and engine serve a tiny random model"))
        };
        steps.push(Step::run(STEPS[0], start).await);
    }
    if let Some(cluster) = &cluster {
        let mut references = Vec::new();
        for (nth, name) in STEPS.into_iter().enumerate().skip(1) {
            if steps.iter().any(Step::has_failed) {
                break;
            }
            steps.push(match nth {
                1 => Step::run(name, chat(cluster, &mut references)).await,
                2 => Step::run(name, kill(cluster, &references[0])).await,
                3 => Step::run(name, batch(cluster, &references[1..=ROWS])).await,
                _ => Step::run(name, batch(cluster, &references[1 + ROWS..])).await,
            });
        }
        if let Some(failed) = steps.last_mut().filter(|step| step.has_failed()) {
            failed.finding.details = json!({ "log": cluster.last_log_lines() });
        }
    }
    let why = if steps.is_empty() { NO_ENGINE } else { "the step before did not pass" };
    let rest = STEPS.into_iter().skip(steps.len());
    steps.extend(rest.map(|name| Step::of(name, Finding::skipped(why))));
    steps
}

/// Asks each prompt alone: one for the kill, then those of the batches.
async fn chat(cluster: &Cluster, references: &mut Vec<Reference>) -> anyhow::Result<Finding> {
    let lengths = [20].into_iter().chain(PROMPT_TOKENS.into_iter().flatten());
    for (seed, tokens) in lengths.enumerate() {
        let (endpoint, prompt) = (cluster.endpoint(), answers::prompt(seed, tokens));
        references.push(spawn_blocking(move || Reference::ask(&endpoint, prompt)).await??);
    }
    let count = references.iter().map(Reference::text).collect::<BTreeSet<_>>().len();
    ensure!(count == references.len(), "different prompts get the same answer");
    Ok(Finding::passed(format!("{count} prompts get {count} different answers")))
}

async fn kill(cluster: &Cluster, reference: &Reference) -> anyhow::Result<Finding> {
    let killed = cluster.engine_pid()?;
    send_signal("KILL", killed)?;
    let (endpoint, prompt) = (cluster.endpoint(), reference.prompt.clone());
    let answer = spawn_blocking(move || answers::text(&endpoint, &prompt, Class::Interactive)).await??;
    reference.compare(&answer)?;
    ensure!(cluster.engine_pid()? != killed, "the engine was not replaced");
    Ok(Finding::passed("a request waits for the new one, and gets the same answer"))
}

async fn batch(cluster: &Cluster, references: &[Reference]) -> anyhow::Result<Finding> {
    let before = cluster.background_report(0).await?;
    let mut requests = JoinSet::new();
    for (row, reference) in references.iter().cloned().enumerate() {
        let endpoint = cluster.endpoint();
        requests.spawn_blocking(move || {
            let answer = answers::text(&endpoint, &reference.prompt, Class::Background)?;
            reference.compare(&answer).with_context(|| format!("row {row}"))
        });
    }
    let agreed = requests.join_all().await.into_iter().sum::<anyhow::Result<usize>>()?;
    let after = cluster.background_report(before.finished + ROWS as u64).await?;
    Ok(batch_finding(&before, &after, agreed))
}

/// Judges equal answers by the engine's counters: without a shared step they say nothing about batches.
fn batch_finding(before: &ClassReport, after: &ClassReport, agreed: usize) -> Finding {
    let steps = after.batch_size.count().saturating_sub(before.batch_size.count());
    let rows_per_step = (after.batch_size.sum() - before.batch_size.sum()) / steps.max(1) as f64;
    let finding = if rows_per_step > 1.0 {
        Finding::passed(format!(
            "{ROWS} requests answer as they do alone, with {rows_per_step:.1} rows in a step on average"
        ))
    } else {
        Finding::skipped("the requests shared no step of the engine")
    };
    finding.with(json!({ "equal_tokens": agreed, "steps": steps, "rows_per_step": rows_per_step }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::selftest::report::Verdict;

    #[test]
    fn batch_check_requires_its_own_rows_to_share_steps() {
        let mut before = ClassReport::default();
        before.batch_size.record(4.0);
        let finding = |steps: &[f64]| {
            let mut after = before.clone();
            for rows in steps {
                after.batch_size.record(*rows);
            }
            batch_finding(&before, &after, 0)
        };
        assert_eq!(finding(&[1.0, 1.0]).verdict, Verdict::Skipped);
        let shared = finding(&[1.0, 4.0]);
        assert_eq!(shared.verdict, Verdict::Passed);
        assert!(shared.found.contains("2.5 rows"), "{shared:?}");
    }
}
