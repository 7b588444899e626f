//! A job as `/v1/batches` describes it, and the texts about it.

use anyhow::{Context, bail};
use pomona_admin::batches::FILE_NAME_KEY;
use pomona_clocks::wall_s;
use pomona_common::NodeId;
use pomona_report::document::printable;
use pomona_report::prices::PriceList;
use serde::Deserialize;
use serde_json::Value;

use crate::terminal::format::{ago, clock_time, counted, exact_span, or_dash};
use crate::terminal::tables;

pub(super) const LIST_HEADER: [&str; 6] = ["ID", "FILE", "STATUS", "DONE", "FAILED", "AGE"];

/// Prints why a job waits, or else what limits its speed. In a list's table, that would give each row several lines.
pub(super) fn say_progress(id: &str, waiting: Option<&str>, speed_limit: Option<&str>) {
    match (waiting, speed_limit) {
        (Some(why), _) => tables::say(&format!("{id} waits: {}", printable(why))),
        (None, Some(limit)) => tables::say(&format!("{id} runs: {}", printable(limit))),
        (None, None) => {}
    }
}

/// Prints when a running job will end, and what ends before that.
pub(super) fn say_end(id: &str, estimated_end_s: Option<u64>, warning: Option<&str>) {
    if let Some(end_s) = estimated_end_s {
        let left = exact_span(end_s.saturating_sub(wall_s()));
        tables::say(&format!("{id} ends in about {left}, at {}", clock_time(end_s)));
    }
    if let Some(warning) = warning {
        tables::say(&format!("warning: {id}: {}", printable(warning)));
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Job {
    pub(super) id: String,
    pub(super) status: String,
    created_at: u64,
    pub(super) input_file_id: String,
    pub(super) output_file_id: Option<String>,
    pub(super) error_file_id: Option<String>,
    pub(super) request_counts: Counts,
    #[serde(rename = "pomona")]
    pub(super) details: Details,
    /// The whole object, for `--json`.
    #[serde(skip)]
    pub(super) object: Value,
}

#[derive(Debug, Deserialize)]
pub(super) struct Counts {
    pub(super) total: u64,
    completed: u64,
    pub(super) failed: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct Details {
    input_tokens: u64,
    cached_tokens: u64,
    output_tokens: u64,
    joules: Option<f64>,
    own_joules: Option<f64>,
    metered_tokens: u64,
    machines: Vec<Machine>,
    pub(super) waiting: Option<String>,
    pub(super) speed_limit: Option<String>,
    /// Absent while the job has no rate.
    pub(super) estimated_end_at: Option<u64>,
    pub(super) end_warning: Option<String>,
    copies_warning: Option<String>,
    /// The nodes that could take its lines now. Absent for several models.
    pub(super) eligible_nodes: Option<Vec<NodeId>>,
}

#[derive(Debug, Deserialize)]
struct Machine {
    name: String,
    lines: u64,
}

impl Job {
    pub(super) fn read(object: Value) -> anyhow::Result<Self> {
        let job = Self::deserialize(&object).context("the endpoint's answer is not a batch")?;
        Ok(Self { object, ..job })
    }

    /// The metadata that [`Self::file_name`] and [`Self::rows_file`] read.
    pub(super) fn metadata(file_name: &str, rows_file: Option<&str>) -> Value {
        let pairs = [(FILE_NAME_KEY, Some(file_name)), ("pomona_rows", rows_file)];
        pairs.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }

    pub(super) fn file_name(&self) -> Option<&str> {
        self.object["metadata"][FILE_NAME_KEY].as_str()
    }

    pub(super) fn rows_file(&self) -> Option<&str> {
        self.object["metadata"]["pomona_rows"].as_str()
    }

    /// Without an input that another client uploaded, which other jobs may use.
    pub(super) fn files(&self) -> impl Iterator<Item = &str> {
        let input = self.file_name().map(|_| self.input_file_id.as_str());
        let results = [self.output_file_id.as_deref(), self.error_file_id.as_deref()];
        [input, self.rows_file()].into_iter().chain(results).flatten()
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.status.as_str(), "completed" | "failed" | "expired" | "cancelled")
    }

    pub(super) fn done(&self) -> u64 {
        self.request_counts.completed + self.request_counts.failed
    }

    /// Fails with the job's errors, each at the first line that has it.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.status != "failed" {
            return Ok(());
        }
        let (mut messages, mut lines) = (Vec::new(), Vec::new());
        for error in self.object["errors"]["data"].as_array().into_iter().flatten() {
            let message = printable(error["message"].as_str().unwrap_or_default());
            if !messages.contains(&message) {
                let at = error["line"].as_u64().map(|line| format!("line {line}: "));
                lines.push(at.unwrap_or_default() + &message);
                messages.push(message);
            }
        }
        bail!("{}", lines.join("\n  "))
    }

    pub(super) fn list_row(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            or_dash(self.file_name().map(printable)),
            self.status.clone(),
            format!("{}/{}", self.done(), self.request_counts.total),
            self.request_counts.failed.to_string(),
            ago(self.created_at),
        ]
    }

    /// The cluster's warning, if the job's data lacks its second copy.
    pub(super) fn copies_warning(&self) -> Option<String> {
        let warning = self.details.copies_warning.as_deref()?;
        Some(format!("warning: the job's data has {}", printable(warning)))
    }

    /// Tokens, energy, cost and machines.
    pub(super) fn accounting(&self, prices: &PriceList) -> String {
        let details = &self.details;
        let is_partial = details.metered_tokens < details.input_tokens + details.output_tokens;
        let partial = if is_partial { " (some machines measure none)" } else { "" };
        let energy = details.joules.map(|joules| format!("{:.2} Wh{partial}", joules / 3600.0));
        let cost = match (details.own_joules, self.energy_cost(prices)) {
            (_, Some(cost)) => {
                format!("{} for energy", format!("{cost:.4} {}", prices.currency()).trim_end())
            }
            (Some(_), None) => "unknown: give --prices FILE with the price of energy".to_owned(),
            (None, None) => "unknown: no energy was measured on the team's machines".to_owned(),
        };
        let machine =
            |machine: &Machine| format!("{} ({})", printable(&machine.name), counted(machine.lines, "row"));
        let machines: Vec<_> = details.machines.iter().map(machine).collect();
        format!(
            "tokens    {} in ({} cached), {} out\nenergy    {}\ncost      {cost}\nmachines  {}",
            details.input_tokens,
            details.cached_tokens,
            details.output_tokens,
            energy.as_deref().unwrap_or("not measured"),
            or_dash((!machines.is_empty()).then(|| machines.join(", ")))
        )
    }

    pub(super) fn energy_cost(&self, prices: &PriceList) -> Option<f64> {
        prices.energy_cost(self.details.own_joules?)
    }
}

/// Picks the one job whose id begins with `typed`, with or without `batch_`.
pub(super) fn select(jobs: Vec<Job>, typed: &str) -> anyhow::Result<Job> {
    let start = typed.trim_prefix("batch_");
    let prefix = format!("batch_{start}");
    let mut matching = jobs.into_iter().filter(|job| !start.is_empty() && job.id.starts_with(&prefix));
    match (matching.next(), matching.next()) {
        (Some(job), None) => Ok(job),
        (Some(_), Some(_)) => bail!("several jobs begin with `{typed}`: see `pomona batch list`"),
        (None, _) => bail!(
            "you have no job `{typed}`: see `pomona batch list`. A job is seen only with its API key, or without a key only on the machine that submitted it"
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn job(id: &str, status: &str) -> Job {
        let error = |line: u32, message: &str| json!({ "line": line, "message": message });
        let details = json!({
            "input_tokens": 90, "cached_tokens": 70, "output_tokens": 10, "metered_tokens": 50,
            "joules": 7.2e6, "own_joules": 3.6e6, "machines": [{ "name": "mini-1", "lines": 2 }],
        });
        let object = json!({
            "id": id, "status": status, "created_at": 1, "input_file_id": "file-1", "pomona": details,
            "request_counts": { "total": 3, "completed": 1, "failed": 1 },
            "metadata": Job::metadata("a.csv", None),
            "errors": { "data": [error(2, "no model"), error(3, "no model"), error(5, "too long")] },
        });
        Job::read(object).unwrap()
    }

    #[test]
    fn accounting_prices_only_the_energy_of_own_machines() {
        let job = job("batch_1", "completed");
        let prices = PriceList::parse("item,name,price\nenergy,,0.25 EUR").unwrap();
        assert_eq!(
            job.accounting(&prices),
            "tokens    90 in (70 cached), 10 out\nenergy    2000.00 Wh (some machines measure none)\n\
             cost      0.2500 EUR for energy\nmachines  mini-1 (2 rows)"
        );
        assert!(job.accounting(&PriceList::default()).contains("give --prices"));
        assert_eq!((job.file_name(), job.rows_file()), (Some("a.csv"), None));
    }

    #[test]
    fn failed_jobs_name_each_cause_once() {
        let error = job("batch_1", "failed").check().unwrap_err();
        assert_eq!(error.to_string(), "line 2: no model\n  line 5: too long");
    }

    #[test]
    fn jobs_are_selected_by_a_unique_prefix() {
        let selected = |typed| select(vec![job("batch_ab", "expired"), job("batch_ac", "expired")], typed);
        assert_eq!(selected("ac").unwrap().id, "batch_ac");
        assert_eq!(selected("batch_ab").unwrap().id, "batch_ab");
        for (typed, cause) in [("a", "several jobs"), ("b", "no job"), ("", "no job")] {
            assert!(selected(typed).unwrap_err().to_string().contains(cause), "{typed}");
        }
    }
}
