//! `pomona batch`: a client of `/v1/files` and `/v1/batches` for people without an SDK.

mod all_owners;
mod answers;
mod dependence;
mod job;
mod layout;
mod object;
mod records;
mod requests;
mod selection;
mod source;
mod table;
mod template;
#[cfg(test)]
mod tests;
mod wait;

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::BatchEndpoint;
use pomona_common::limits::JOB_TEXT_CHARS;
use pomona_common::plain_text::UTF_8;
use pomona_report::document::printable;
use pomona_report::prices::PriceList;
use pomona_report::sheet::SheetError;
use serde_json::json;

use self::layout::CUT_MARK;
use crate::arguments::{BatchCommand, BatchOutput, BatchRun};
use crate::client::endpoint::Endpoint;
use crate::client::endpoint::batches::BatchClient;
use crate::host::runtime;
use crate::measure::documents::write_new;
use crate::measure::report;
use crate::terminal::format::counted;
use crate::terminal::inert;
use crate::terminal::progress::Progress;
use crate::terminal::tables;
use answers::{ResultFile, Results, Written};
use dependence::Dependence;
use job::Job;
use requests::Prompt;
use selection::Selection;
use source::Source;
use template::Template;

/// The results are written, but some rows have an error.
const EXIT_ROWS_FAILED: u8 = 3;
/// As shells report Ctrl-C.
const EXIT_INTERRUPTED: i32 = 130;
/// The longest window: a few minis may need more than a day, and the user can cancel.
const COMPLETION_WINDOW: &str = "168h";
/// Outlasts a laptop's night away from its cluster.
const LONG_OUTAGE: Duration = Duration::from_hours(24);

pub(crate) fn run(
    config: &Config,
    command: &BatchCommand,
    json: bool,
    progress: &Progress,
) -> anyhow::Result<ExitCode> {
    let endpoint =
        Endpoint::remote(config, command.remote())?.unwrap_or_else(|| Endpoint::for_batches(config));
    let client = BatchClient::new(&endpoint, progress);
    match command {
        BatchCommand::Run(options) => {
            let Some(files) = JobFiles::write(config, &endpoint, options)? else {
                return deliver_unchanged(options, json);
            };
            let folder = options.file.parent().unwrap_or(Path::new(""));
            let delivery = if options.detach {
                None
            } else {
                Some(Delivery::new(&options.output, folder, json, progress)?)
            };
            let job = files.submit(&client, options)?;
            if let Some(warning) = job.copies_warning() {
                tables::inform(&warning);
            }
            let (rows, advice) =
                (counted(job.request_counts.total, "row"), Dependence::of(config, &job).advice());
            if let Some(delivery) = delivery {
                tables::inform(&format!("Job {} has {rows}. {advice}", job.id));
                return delivery.deliver(client, job);
            }
            tables::inform(&format!(
                "The job runs. {advice} `pomona batch results {}` writes its answers.",
                job.id
            ));
            show(&job, &job.id, json);
        }
        BatchCommand::Results { id, output, .. } => {
            let job = job::select(list(&client)?, id)?;
            return Delivery::new(output, Path::new(""), json, progress)?.deliver(client, job);
        }
        BatchCommand::Cancel { id, .. } => cancel(config, &endpoint, &client, id, json)?,
        BatchCommand::Delete { id, .. } => {
            let job = job::select(list(&client)?, id)?;
            let id = &job.id;
            anyhow::ensure!(
                job.has_ended(),
                "job {id} has not ended: wait for it, or stop it with `pomona batch cancel {id}`"
            );
            job.files().try_for_each(|file| client.delete_file(file))?;
            show(&job, &format!("Deleted the files of job {id}."), json);
        }
        BatchCommand::List { all: true, .. } => all_owners::list(config, &endpoint, json)?,
        BatchCommand::List { all: false, .. } => match list(&client)? {
            jobs if json => tables::print_json(&jobs.iter().map(|job| &job.object).collect::<Vec<_>>()),
            jobs if jobs.is_empty() => {
                tables::say("You have no jobs: `pomona batch run FILE` starts one.");
            }
            jobs => {
                tables::table(&job::LIST_HEADER, jobs.iter().map(Job::list_row).collect());
                for Job { id, details, .. } in &jobs {
                    job::say_progress(id, details.waiting.as_deref(), details.speed_limit.as_deref());
                    job::say_end(id, details.estimated_end_at, details.end_warning.as_deref());
                }
            }
        },
    }
    Ok(ExitCode::SUCCESS)
}

/// Ends `--failed` without a job. A script that goes on with its `--out` finds the answers there.
fn deliver_unchanged(options: &BatchRun, json: bool) -> anyhow::Result<ExitCode> {
    tables::inform(&format!(
        "No row of {} has an error and a prompt, so nothing is run.",
        options.file.display()
    ));
    let mut answers = File::open(&options.file)?;
    match options.output.out.as_deref() {
        Some(out) if out == Path::new("-") => inert::print_file(answers)?,
        out => {
            if let Some(out) = out {
                write_new(out, |file| Ok(std::io::copy(&mut answers, file).map(drop)?))?;
            }
            if json {
                tables::print_json(&json!(null));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn cancel(
    config: &Config,
    endpoint: &Endpoint,
    client: &BatchClient<'_>,
    typed: &str,
    json: bool,
) -> anyhow::Result<()> {
    let id = match list(client).and_then(|jobs| job::select(jobs, typed)) {
        Ok(job) => job.id,
        // This machine's admin API may be that of another cluster.
        Err(error) if endpoint.is_remote() => return Err(error),
        Err(error) => return all_owners::cancel(config, typed, json, error),
    };
    let job = Job::read(client.post(&format!("batches/{id}/cancel"), &json!({}))?)?;
    let text =
        format!("Job {id} is {}. `pomona batch results {id}` writes the rows that are done.", job.status);
    show(&job, &text, json);
    Ok(())
}

fn show(job: &Job, text: &str, json: bool) {
    if json { tables::print_json(&job.object) } else { tables::say(text) }
}

fn list(client: &BatchClient<'_>) -> anyhow::Result<Vec<Job>> {
    let (mut jobs, mut after) = (Vec::new(), String::new());
    loop {
        let page = client.get(&format!("batches?limit=100{after}"))?;
        for object in page["data"].as_array().into_iter().flatten() {
            jobs.push(Job::read(object.clone())?);
        }
        match page["last_id"].as_str() {
            Some(last) if page["has_more"] == true => after = format!("&after={last}"),
            _ => return Ok(jobs),
        }
    }
}

/// Temporary files without a name, ready for upload.
struct JobFiles {
    route: String,
    requests: File,
    rows: Option<File>,
}

impl JobFiles {
    /// `None` if no row has failed.
    fn write(config: &Config, endpoint: &Endpoint, options: &BatchRun) -> anyhow::Result<Option<Self>> {
        let selection = Selection { limit: options.limit, only_failed: options.failed };
        let name = || options.file.display().to_string();
        let source = Source::open(&options.file, options.encoding.unwrap_or(UTF_8)).with_context(name)?;
        let temporary = || tempfile::tempfile().context("cannot create a temporary file");
        let requests = temporary()?;
        let Some(template) = &options.prompt else {
            let route = requests::from_batch_lines(&source, selection, BufWriter::new(&requests))
                .with_context(name)?;
            if let Some(model) = &options.model {
                anyhow::bail!(
                    "batch lines name their own model, so leave out --model: `pomona model alias NAME {}` makes it answer the NAME in the file",
                    shell_word(model)
                );
            }
            return Ok(Some(Self { route, requests, rows: None }));
        };
        let read_schema = |path: &Path| {
            let schema =
                std::fs::read(path).map_err(Into::into).and_then(|bytes| requests::parse_schema(&bytes));
            schema.with_context(|| path.display().to_string())
        };
        let prompt = Prompt {
            template: Template::parse(template)?,
            schema: options.schema.as_deref().map(read_schema).transpose()?,
            model: match &options.model {
                Some(model) => endpoint.model_or_first(Some(model))?,
                None => super::choice::usual_model(config, endpoint, "--model")?.id,
            },
            system: options.system.clone(),
            max_tokens: options.max_tokens,
            temperature: options.temperature,
            effort: options.effort,
            selection,
        };
        let rows = temporary()?;
        let converted =
            requests::from_rows(&source, &prompt, BufWriter::new(&requests), BufWriter::new(&rows));
        let converted = converted.with_context(name)?;
        for note in converted.notes() {
            tables::inform(&note);
        }
        let route = BatchEndpoint::Chat.path().to_owned();
        Ok((converted.requests > 0).then_some(Self { route, requests, rows: Some(rows) }))
    }

    fn submit(self, client: &BatchClient<'_>, options: &BatchRun) -> anyhow::Result<Job> {
        let path = &options.file;
        let input = client.upload("requests.jsonl", &self.requests)?;
        let rows = self.rows.map(|rows| client.upload("rows.jsonl", &rows)).transpose();
        let rows = rows.inspect_err(|_| client.discard_file(&input))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = if options.failed { selection::input_name(&name) } else { name.into_owned() };
        let request = json!({
            "input_file_id": input,
            "endpoint": self.route,
            "completion_window": COMPLETION_WINDOW,
            "metadata": Job::metadata(&name.chars().take(JOB_TEXT_CHARS).collect::<String>(), rows.as_deref()),
        });
        let created = client.post("batches", &request).and_then(Job::read);
        // The job may exist although its answer was lost.
        let created = created.or_else(|error| {
            let jobs = list(client).unwrap_or_default();
            jobs.into_iter().find(|job| job.input_file_id == input).ok_or(error)
        });
        let job =
            created.and_then(|job| job.check().map(|()| job).with_context(|| path.display().to_string()));
        // A job keeps its own input, and the rows file gives the order of its results.
        if job.is_err() || rows.is_some() {
            client.discard_file(&input);
        }
        if let (Err(_), Some(rows)) = (&job, &rows) {
            client.discard_file(rows);
        }
        job
    }
}

/// Waits for a job and writes its results.
struct Delivery<'a> {
    out: Option<&'a Path>,
    /// Folder for the output, unless `out` names a path.
    folder: &'a Path,
    prices: PriceList,
    json: bool,
    progress: &'a Progress,
    /// Printed at Ctrl-C. Locked while the output is written, so that no partial file stays.
    farewell: Arc<Mutex<String>>,
}

impl<'a> Delivery<'a> {
    /// Fails now for what would otherwise fail after the night.
    fn new(
        output: &'a BatchOutput,
        folder: &'a Path,
        json: bool,
        progress: &'a Progress,
    ) -> anyhow::Result<Self> {
        let out = output.out.as_deref();
        if out != Some(Path::new("-")) {
            let probe = out.map_or_else(|| unused_path(folder, "pomona"), Path::to_owned);
            write_new(&probe, |_| Ok(())).context("the answers need another --out")?;
            std::fs::remove_file(probe)?;
        }
        let prices = output
            .prices
            .as_deref()
            .map(|path| read_prices(path).with_context(|| path.display().to_string()));
        let farewell = Arc::new(Mutex::new(
            "Interrupted. `pomona batch list` shows whether the job was created.".to_owned(),
        ));
        let delivery = Self {
            out,
            folder,
            prices: prices.transpose()?.unwrap_or_default(),
            json,
            progress,
            farewell: farewell.clone(),
        };
        runtime::on_interrupt(move || {
            let text = farewell.lock();
            tables::inform(&format!("\n{text}"));
            #[expect(
                clippy::disallowed_methods,
                reason = "a call may block for minutes, and nothing needs cleaning up"
            )]
            std::process::exit(EXIT_INTERRUPTED);
        })?;
        Ok(delivery)
    }

    fn deliver(&self, mut client: BatchClient<'_>, job: Job) -> anyhow::Result<ExitCode> {
        let id = job.id.clone();
        let had_one_copy = job.copies_warning().is_some();
        *self.farewell.lock() = format!(
            "The job goes on. `pomona batch results {id}` writes its answers, `pomona batch cancel {id}` stops it."
        );
        client.retry_timeout = LONG_OUTAGE;
        let again = || format!("no answers are written; `pomona batch results {id}` tries again");
        let job = wait::until_ended(&client, job, self.progress).with_context(again)?;
        if !had_one_copy && let Some(warning) = job.copies_warning() {
            tables::inform(&warning);
        }
        if let Err(error) = job.check().with_context(|| format!("job {id} failed")) {
            // The job may have finished some rows before.
            anyhow::ensure!(job.output_file_id.is_some(), error);
            tables::complain(&error);
        }
        let path = self.out.map_or_else(
            || unused_path(self.folder, job.file_name().unwrap_or(&format!("{id}.jsonl"))),
            Path::to_owned,
        );
        let written = self.write(&client, &job, &path).with_context(again)?;
        let text = if self.json {
            let mut object = job.object.clone();
            object["out"] = json!(path.to_string_lossy());
            object["written"] = json!(written);
            object["energy_cost"] = json!(job.energy_cost(&self.prices));
            format!("{object:#}")
        } else {
            format!("{}\n{}", summary(&job.status, &written, &path), job.accounting(&self.prices))
        };
        if path == Path::new("-") {
            tables::inform(&text)
        } else {
            tables::say(&text)
        }
        Ok(ExitCode::from(if written.errors > 0 { EXIT_ROWS_FAILED } else { 0 }))
    }

    fn write(&self, client: &BatchClient<'_>, job: &Job, path: &Path) -> anyhow::Result<Written> {
        let fetch = |id: Option<&str>| -> anyhow::Result<Box<dyn BufRead>> {
            Ok(match id {
                Some(id) => Box::new(BufReader::new(client.download(id)?)),
                None => Box::new(io::empty()),
            })
        };
        let results = Results {
            output: ResultFile::new(fetch(job.output_file_id.as_deref())?)?,
            errors: ResultFile::new(fetch(job.error_file_id.as_deref())?)?,
        };
        let order = match job.rows_file() {
            Some(rows) => fetch(Some(rows))?,
            // Only a merge of both files needs the input, which its owner may have deleted.
            None if job.output_file_id.is_none() || job.error_file_id.is_none() => fetch(None)?,
            None => fetch(Some(&job.input_file_id)).or_else(|error| {
                tables::inform(&format!("The errors come last, because the input is gone: {error:#}"));
                fetch(None)
            })?,
        };
        let merge = |out: &mut dyn Write| match job.rows_file() {
            Some(_) => results.write_rows(order, out),
            None => results.write_lines(order, out),
        };
        if path == Path::new("-") {
            let mut answers = BufWriter::new(tempfile::tempfile()?);
            let written = merge(&mut answers)?;
            let mut answers = answers.into_inner()?;
            answers.rewind()?;
            inert::print_file(answers)?;
            return Ok(written);
        }
        let _uninterrupted = self.farewell.lock();
        write_new(path, merge)
    }
}

/// `--encoding` is that of the job's file, so it is no remedy for a price list.
fn read_prices(path: &Path) -> anyhow::Result<PriceList> {
    report::read_prices(path, None).map_err(|error| match error.downcast_ref() {
        Some(SheetError::NotText(cause)) => anyhow::anyhow!("{cause}: save the file as CSV UTF-8"),
        _ => error,
    })
}

/// `NAME.answers.EXT`, with a number if that exists. Folders in `input` are ignored, as it comes from the cluster.
fn unused_path(folder: &Path, input: &str) -> PathBuf {
    let input = Path::new(input);
    let stem = input.file_stem().unwrap_or_default().to_string_lossy();
    let extension = input.extension().map_or_default(|text| format!(".{}", text.to_string_lossy()));
    let (mut path, mut number) = (folder.join(format!("{stem}.answers{extension}")), 1);
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = folder.join(format!("{stem}.answers-{number}{extension}"));
    }
    path
}

fn summary(status: &str, written: &Written, path: &Path) -> String {
    let target =
        if path == Path::new("-") { "standard output".to_owned() } else { path.display().to_string() };
    let mut lines = vec![format!("Wrote {} to {target}. Job {status}.", counted(written.rows, "row"))];
    if let Some(first) = &written.first_error {
        lines.push(format!("errors    {}, first {}", counted(written.errors, "row"), printable(first)));
    }
    if written.cut > 0 {
        lines.push(format!(
            "cut       {} at --max-tokens, marked in {CUT_MARK}",
            counted(written.cut, "answer")
        ));
    }
    if written.empty > 0 {
        lines.push(format!(
            "empty     {} without text in the prompt's columns, and so without an answer",
            counted(written.empty, "row")
        ));
    }
    lines.join("\n")
}
