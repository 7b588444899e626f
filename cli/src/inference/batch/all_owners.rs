//! An operator's view of the jobs of all owners.

use anyhow::{Context, bail, ensure};
use pomona_admin::batches::{self as api, ListedJob};
use pomona_cluster_config::Config;
use pomona_report::document::printable;

use super::job::{say_end, say_progress};
use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::terminal::format::{ago, or_dash};
use crate::terminal::tables;

const HEADER: [&str; 6] = ["ID", "OWNER", "STATUS", "DONE", "FAILED", "AGE"];

pub(super) fn list(config: &Config, endpoint: &Endpoint, json: bool) -> anyhow::Result<()> {
    ensure!(
        !endpoint.is_remote(),
        "--all needs an operator's machine, without --url and POMONA_URL: `pomona batch list` shows your key's jobs"
    );

    let listed = admin::reply(config, &api::LIST, [], &())?;
    if json {
        tables::print_json(&listed.json);
    } else if listed.value.is_empty() {
        tables::say("The cluster has no jobs.");
    } else {
        tables::table(&HEADER, listed.value.iter().map(row).collect());
        for job in &listed.value {
            say_progress(&job.id, job.waiting.as_deref(), job.speed_limit.as_deref());
            say_end(&job.id, job.estimated_end_s, job.end_warning.as_deref());
        }
    }
    Ok(())
}

fn row(job: &ListedJob) -> Vec<String> {
    vec![
        job.id.clone(),
        owner(job),
        job.status.clone(),
        format!("{}/{}", job.succeeded.saturating_add(job.failed), job.lines),
        job.failed.to_string(),
        ago(job.created_s),
    ]
}

fn owner(job: &ListedJob) -> String {
    let kind = if job.has_key { "key" } else { "machine" };
    let name = (!job.owner.is_empty()).then(|| printable(&job.owner));
    format!("{kind} {}", or_dash(name))
}

/// Cancels any owner's job. Fails with `own_error` unless this is an operator's machine.
pub(super) fn cancel(
    config: &Config,
    typed: &str,
    json: bool,
    own_error: anyhow::Error,
) -> anyhow::Result<()> {
    let Ok(jobs) = admin::get(config, &api::LIST) else {
        return Err(own_error);
    };
    let id = select(jobs.iter().map(|job| job.id.as_str()), typed)?;
    let cancelled = admin::reply(config, &api::CANCEL, [&id], &())?;
    if json {
        tables::print_json(&cancelled.json);
    } else {
        let job = &cancelled.value;
        tables::say(&format!(
            "Job {id} of {} is {}. Its owner keeps the rows that are done.",
            owner(job),
            job.status
        ));
    }
    Ok(())
}

/// Picks the one id that begins with `typed`, with or without its dialect's prefix.
fn select<'a>(ids: impl Iterator<Item = &'a str>, typed: &str) -> anyhow::Result<&'a str> {
    let digits = |id: &str| id.rsplit('_').next().unwrap_or_default().to_owned();
    // A prefix alone, or a part of it, names no job.
    let has_digits = !digits(typed).is_empty();
    let is_match =
        |id: &&str| if typed.contains('_') { id.starts_with(typed) } else { digits(id).starts_with(typed) };
    let mut matching = ids.filter(|id| has_digits && is_match(id));
    let first = matching.next();
    if matching.next().is_some() {
        bail!("several jobs begin with `{typed}`: see `pomona batch list --all`");
    }
    first.with_context(|| format!("the cluster has no job `{typed}`: see `pomona batch list --all`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_of_both_dialects_are_selected_by_a_unique_prefix() {
        let selected = |typed: &str| select(["batch_12", "msgbatch_13"].into_iter(), typed);
        for (typed, id) in [("12", "batch_12"), ("13", "msgbatch_13"), ("batch_1", "batch_12")] {
            assert_eq!(selected(typed).unwrap(), id);
        }
        for (typed, cause) in [("1", "several"), ("", "no job"), ("b", "no job"), ("batch_", "no job")] {
            let error = selected(typed).unwrap_err().to_string();
            assert!(error.contains(cause), "{typed}: {error}");
        }
    }
}
