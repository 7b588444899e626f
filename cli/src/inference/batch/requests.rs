//! Turns the user's file into the files of a job.
//!
//! Each request keeps the line number of its row, so that the cluster's errors name lines of the user's file.

use std::io::Write;

use anyhow::{Context, anyhow, bail, ensure};
use pomona_common::BatchEndpoint;
use pomona_common::Effort;
use pomona_common::limits::{JOB_INPUT_BYTES, JOB_LINES};
use pomona_common::plain_text::{self, UTF_8};
use pomona_report::document::printable;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::answers::added_columns;
use super::layout::{CsvLayout, Layout, Row};
use super::object::Object;
use super::selection::{self, Selection};
use super::source::Source;
use super::table::Header;
use super::template::Template;
use crate::terminal::format::counted;

/// Without a limit, one answer that repeats itself would hold a slot for hours.
const DEFAULT_MAX_TOKENS: u32 = 4096;

const NAME_THE_COLUMN: &str =
    "Line 1 must name the column: above a plain list, add a line `text`, and use --prompt '{text}'";

/// The chat request that each row becomes.
pub(super) struct Prompt {
    pub(super) template: Template,
    pub(super) model: String,
    pub(super) system: Option<String>,
    pub(super) max_tokens: Option<u32>,
    pub(super) temperature: Option<f64>,
    pub(super) effort: Option<Effort>,
    pub(super) schema: Option<Value>,
    pub(super) selection: Selection,
}

impl Prompt {
    fn request(&self, row: &Row, text: &str) -> Value {
        let system = self.system.iter().map(|text| json!({ "role": "system", "content": text }));
        let messages: Vec<_> = system.chain([json!({ "role": "user", "content": text })]).collect();
        let max_tokens = self.max_tokens.unwrap_or(DEFAULT_MAX_TOKENS);
        let mut body = json!({ "model": self.model, "messages": messages, "max_tokens": max_tokens });
        if let Some(temperature) = self.temperature {
            body["temperature"] = temperature.into();
        }
        if let Some(effort) = self.effort {
            body[Effort::FIELD] = effort.as_str().into();
        }
        if let Some(schema) = &self.schema {
            let named = json!({ "name": "answer", "schema": schema });
            body["response_format"] = json!({ "type": "json_schema", "json_schema": named });
        }
        json!({ "custom_id": row.custom_id(), "method": "POST", "url": BatchEndpoint::Chat.path(), "body": body })
    }

    fn layout(&self, csv: Option<CsvLayout>) -> Layout {
        let properties = |schema: &Value| {
            let properties = schema["properties"].as_object().into_iter().flat_map(Map::keys);
            properties.cloned().collect()
        };
        Layout {
            csv,
            properties: self.schema.as_ref().map(properties),
            allows_cut: self.max_tokens.is_some(),
        }
    }
}

/// Reads a JSON Schema, bare or in the wrapper of OpenAI's `json_schema`.
pub(super) fn parse_schema(bytes: &[u8]) -> anyhow::Result<Value> {
    let text =
        plain_text::decode(bytes, UTF_8).map_err(|error| anyhow!("{error}: save the file as UTF-8"))?;
    let mut schema: Map<String, Value> = serde_json::from_str(&text).context("this is not a JSON object")?;
    if !schema.contains_key("properties")
        && let Some(inner @ Value::Object(_)) = schema.remove("schema")
    {
        return Ok(inner);
    }
    let keywords = ["type", "properties", "enum", "const", "anyOf", "oneOf", "allOf", "$ref"];
    ensure!(
        keywords.iter().any(|keyword| schema.contains_key(*keyword)),
        r#"this is not a JSON Schema: write, for example, {{"type": "object", "properties": {{"topic": {{"type": "string"}}}}}}"#
    );
    Ok(Value::Object(schema))
}

/// What the user should know about a file that became a job.
#[derive(Debug, Default)]
pub(super) struct Converted {
    /// `None` for JSONL.
    header_line: Option<u64>,
    pub(super) requests: u64,
    /// Rows without a request.
    skipped: u64,
    first_skipped_line: Option<u64>,
    first_short_line: Option<u64>,
    /// Whether the only row has a whole column in each placeholder.
    is_by_columns: bool,
}

impl Converted {
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(line @ 2..) = self.header_line {
            notes.push(format!("The header is on line {line}; the lines above it are left out."));
        }
        if let Some(line) = self.first_skipped_line {
            notes.push(format!(
                "warning: the prompt's columns are empty in {}, first on line {line}. Such rows keep their place, but are not sent to the model.",
                counted(self.skipped, "row")
            ));
        }
        if let Some(line) = self.first_short_line {
            notes.push(format!(
                "warning: line {line} is the first row with fewer cells than the header. If a line break has split it, put that cell in double quotes."
            ));
        }
        if self.is_by_columns {
            notes.push(
                "warning: the file has one row, and the prompt's columns hold objects or lists, so this is one question. For a row on each line, pandas needs `to_json(orient=\"records\", lines=True)`."
                    .to_owned(),
            );
        }
        notes
    }
}

/// Writes a request for each row that has text in the prompt's columns, and the rows file.
pub(super) fn from_rows<W: Write>(
    source: &Source,
    prompt: &Prompt,
    requests: W,
    rows: W,
) -> anyhow::Result<Converted> {
    let mut conversion = Conversion {
        prompt,
        requests: JobFile::new(requests),
        rows: JobFile::new(rows),
        converted: Converted::default(),
    };
    if source.is_jsonl {
        conversion.read_jsonl(source)?;
    } else {
        conversion.read_csv(source)?;
    }
    ensure!(
        conversion.requests.count > 0 || prompt.selection.only_failed,
        "the prompt's columns are empty in every row, so there is nothing to ask: name another column in --prompt"
    );
    conversion.converted.requests = conversion.requests.count;
    conversion.requests.finish()?;
    conversion.rows.finish()?;
    Ok(conversion.converted)
}

struct Conversion<'a, W> {
    prompt: &'a Prompt,
    requests: JobFile<W>,
    rows: JobFile<W>,
    converted: Converted,
}

impl<W: Write> Conversion<'_, W> {
    /// A member that an object lacks is empty, but one that all objects lack is a mistake in the prompt.
    fn read_jsonl(&mut self, source: &Source) -> anyhow::Result<()> {
        let prompt = self.prompt;
        self.rows.append(&prompt.layout(None))?;
        let mut first_names = None;
        let mut found: Vec<Option<usize>> = Vec::new();
        let mut lines = source.lines();
        while let Some(text) = lines.next_filled()? {
            let line = lines.number;
            let at_line = || format!("line {line}");
            let object = Object::parse(&text).with_context(at_line)?;
            let located = prompt.template.locate(&object.names).with_context(at_line)?;
            let is_nested = |index: &Option<usize>| index.is_some_and(|index| object.is_nested(index));
            self.converted.is_by_columns = first_names.is_none() && located.iter().all(is_nested);
            found.resize(located.len(), None);
            let mut values = Vec::new();
            for (index, earlier) in located.into_iter().zip(&mut found) {
                *earlier = earlier.or(index);
                let value = index.map(|index| object.text(index)).transpose();
                values.push(value.with_context(at_line)?.unwrap_or_default());
            }
            let earlier = prompt.selection.only_failed.then(|| selection::split_answer(&object));
            let earlier = earlier.transpose().with_context(at_line)?;
            first_names.get_or_insert(object.names);
            match earlier {
                Some((_, error)) if self.keeps(&error, &values) => {
                    self.keep(Row::new(line, vec![text]), error)?
                }
                Some((unanswered, _)) => self.add(Row::new(line, vec![unanswered]), &values)?,
                None => self.add(Row::new(line, vec![text]), &values)?,
            }
        }
        prompt.template.require(&found, &first_names.unwrap_or_default())?;
        Ok(())
    }

    fn read_csv(&mut self, source: &Source) -> anyhow::Result<()> {
        let prompt = self.prompt;
        let header = Header::find(source, Some(&prompt.template))?;
        let bound = match prompt.template.bind(&header.row.cells) {
            Err(error) if !header.is_above_table => bail!("{error}. {NAME_THE_COLUMN}"),
            bound => bound?,
        };
        self.converted.header_line = Some(header.row.line);
        let added = added_columns(&prompt.layout(None).properties.unwrap_or_default());
        let answer_column =
            prompt.selection.only_failed.then(|| selection::answer_columns(&header.row.cells, &added));
        let answer_column = answer_column.transpose()?;
        self.rows.append(&prompt.layout(Some(CsvLayout {
            answer_column,
            cut_column: answer_column.and_then(|first| selection::cut_column(&header.row.cells, first)),
            header: header.row.cells.clone(),
            delimiter: header.delimiter,
            has_sep_line: header.has_sep_line,
            // The output is UTF-8, which Excel recognises only by the mark.
            has_bom: !source.is_plain_utf8,
            has_crlf: source.has_crlf,
        })))?;
        let mut has_rows = false;
        self.converted.first_short_line = header.read_rows(source.lines(), |row| {
            let values: Vec<_> = bound.iter().map(|index| row.cells[*index].clone()).collect();
            has_rows = true;
            match answer_column.map(|first| row.cells[first + added.len() - 1].clone()) {
                Some(error) if self.keeps(&error, &values) => self.keep(row, error),
                _ => self.add(row, &values),
            }
        })?;
        ensure!(has_rows, "there are no rows below the header on line {}", header.row.line);
        Ok(())
    }

    /// Whether a row stays as an earlier run left it, with this error.
    fn keeps(&self, error: &str, values: &[String]) -> bool {
        error.trim().is_empty()
            || self.prompt.template.fill(values).is_none()
            || !self.prompt.selection.has_room(self.requests.count)
    }

    fn keep(&mut self, row: Row, error: String) -> anyhow::Result<()> {
        self.rows.append(&Row { is_skipped: true, kept_error: Some(error), ..row })
    }

    /// `values` has one value for each placeholder.
    fn add(&mut self, mut row: Row, values: &[String]) -> anyhow::Result<()> {
        if !self.prompt.selection.has_room(self.requests.count) {
            return Ok(());
        }
        if let Some(text) = self.prompt.template.fill(values) {
            let request = self.prompt.request(&row, &text);
            self.requests.add_request(row.line, &request.to_string())?;
        } else {
            row.is_skipped = true;
            self.converted.skipped += 1;
            self.converted.first_skipped_line.get_or_insert(row.line);
        }
        self.rows.append(&row)
    }
}

/// Copies OpenAI's batch lines, and returns their route. The cluster validates them.
pub(super) fn from_batch_lines(
    source: &Source,
    selection: Selection,
    requests: impl Write,
) -> anyhow::Result<String> {
    ensure!(
        !selection.only_failed,
        "--failed needs the --prompt of the first run, which its answers do not keep. Results of OpenAI's batch lines \
         lack their requests: run the failed lines of the input instead"
    );
    if !source.is_jsonl {
        let header = Header::find(source, None)?;
        ensure!(header.is_above_table, "these are not lines of OpenAI's Batch API. {NAME_THE_COLUMN}");
        bail!("{}. Line 1 must name the columns", needs_prompt(header.row.cells.iter()));
    }
    let (mut requests, mut route) = (JobFile::new(requests), None);
    let mut lines = source.lines();
    while selection.has_room(requests.count)
        && let Some(text) = lines.next_filled()?
    {
        if route.is_none() {
            route = Some(route_of(&text).with_context(|| format!("line {}", lines.number))?);
        }
        requests.add_request(lines.number, &text)?;
    }
    requests.finish()?;
    route.context("the file is empty")
}

/// The `url` of a first line. Other forms of requests are named, since no prompt could use them as columns.
fn route_of(line: &str) -> anyhow::Result<String> {
    const FORM: &str = r#"{"custom_id": "1", "method": "POST", "url": "URL", "body": {"model": …}}"#;
    let first = Object::parse(line)?;
    if first.start_of("body") != Some("{") {
        for (member, start, what, endpoint) in [
            (
                "params",
                "{",
                "a request of Anthropic's batches, whose `params` are the `body`",
                BatchEndpoint::Messages,
            ),
            ("messages", "[", "a conversation, whose `messages` belong in the `body`", BatchEndpoint::Chat),
        ] {
            let form = FORM.replace("URL", endpoint.path());
            ensure!(
                first.start_of(member) != Some(start),
                "this is {what} of a line in OpenAI's form: write {form}"
            );
        }
        bail!(needs_prompt(first.names.iter()));
    }

    let url = first.start_of("url").and_then(|url| serde_json::from_str::<String>(url).ok());
    let url = url.context("`url` is missing: add one such as \"/v1/chat/completions\"")?;
    let paths = BatchEndpoint::ALL.map(BatchEndpoint::path).join(", ");
    ensure!(
        BatchEndpoint::from_path(&url).is_some(),
        "`url` is `{:.60}`, and must be one of {paths}",
        printable(&url)
    );
    Ok(url)
}

fn needs_prompt<'a>(columns: impl Iterator<Item = &'a String>) -> String {
    let example = columns.map(|name| name.trim()).filter(|name| !name.is_empty()).last();
    format!(
        "these are not lines of OpenAI's Batch API: say what to ask about each row, as in --prompt 'Summarise: {{{:.60}}}'",
        printable(example.unwrap_or("text"))
    )
}

/// A file to upload, which refuses to outgrow a job's limits.
struct JobFile<W> {
    out: W,
    lines: u64,
    bytes: u64,
    count: u64,
}

impl<W: Write> JobFile<W> {
    fn new(out: W) -> Self {
        Self { out, lines: 0, bytes: 0, count: 0 }
    }

    fn add_request(&mut self, line: u64, text: &str) -> anyhow::Result<()> {
        self.count += 1;
        ensure!(
            self.count <= u64::from(JOB_LINES),
            "line {line}: a job has at most {JOB_LINES} rows: split the file before this line"
        );
        while self.lines + 1 < line {
            self.write_line("")?;
        }
        self.write_line(text).with_context(|| format!("line {line}"))
    }

    fn append(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        self.write_line(&serde_json::to_string(value)?)
    }

    fn write_line(&mut self, text: &str) -> anyhow::Result<()> {
        self.lines += 1;
        self.bytes += text.len() as u64 + 1;
        ensure!(
            self.bytes <= JOB_INPUT_BYTES,
            "the job exceeds {} MiB: split the file",
            JOB_INPUT_BYTES >> 20
        );
        writeln!(self.out, "{text}").context("cannot write a temporary file")
    }

    fn finish(mut self) -> anyhow::Result<()> {
        self.out.flush().context("cannot write a temporary file")
    }
}
