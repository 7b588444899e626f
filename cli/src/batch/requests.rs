//! Turns the user's file into the files of a job.
//!
//! Each request keeps the line number of its row, so that the cluster's errors name lines of the user's file.

use std::io::{Read, Seek, Write};

use anyhow::{Context, anyhow, bail, ensure};
use encoding_rs::UTF_8;
use pomona_common::BatchEndpoint;
use pomona_common::limits::{JOB_INPUT_BYTES, JOB_LINES};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::layout::{CsvLayout, Layout, Row};
use super::source::Source;
use super::table::Header;
use super::template::Template;

/// Without a limit, one answer that repeats itself would hold a slot for hours.
const DEFAULT_MAX_TOKENS: u32 = 4096;

/// The chat request that each row becomes.
pub(super) struct Prompt {
    pub(super) template: Template,
    pub(super) model: String,
    pub(super) system: Option<String>,
    pub(super) max_tokens: Option<u32>,
    pub(super) temperature: Option<f64>,
    pub(super) schema: Option<Value>,
}

impl Prompt {
    fn request(&self, row: &Row, text: &str) -> Value {
        let system = self
            .system
            .iter()
            .map(|text| json!({ "role": "system", "content": text }));
        let messages = Vec::from_iter(system.chain([json!({ "role": "user", "content": text })]));
        let max_tokens = self.max_tokens.unwrap_or(DEFAULT_MAX_TOKENS);
        let mut body = json!({ "model": self.model, "messages": messages, "max_tokens": max_tokens });
        if let Some(temperature) = self.temperature {
            body["temperature"] = temperature.into();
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
    let (text, ..) = pomona_report::encoding::detect(bytes)?.decode(bytes);
    let mut schema: Map<String, Value> = serde_json::from_str(&text).context("this is not a JSON object")?;
    if !schema.contains_key("properties")
        && let Some(inner @ Value::Object(_)) = schema.remove("schema")
    {
        return Ok(inner);
    }
    let keywords = [
        "type",
        "properties",
        "enum",
        "const",
        "anyOf",
        "oneOf",
        "allOf",
        "$ref",
    ];
    ensure!(
        keywords.iter().any(|keyword| schema.contains_key(*keyword)),
        r#"this is not a JSON Schema: write, for example, {{"type": "object", "properties": {{"topic": {{"type": "string"}}}}}}"#
    );
    Ok(Value::Object(schema))
}

/// Writes a request for each row, and the rows file. Returns the header's line if the file is CSV.
pub(super) fn from_rows<R: Read + Seek>(
    source: &mut Source<R>,
    prompt: &Prompt,
    requests: impl Write,
    rows: impl Write,
) -> anyhow::Result<Option<u64>> {
    let (mut requests, mut rows) = (JobFile::new(requests), JobFile::new(rows));
    let template = &prompt.template;
    if source.is_jsonl {
        rows.append(&prompt.layout(None))?;
        let mut lines = source.lines()?;
        while let Some(text) = lines.next_filled()? {
            let line = lines.number;
            let (names, values): (Vec<_>, Vec<_>) = object(&text, line)?
                .into_iter()
                .map(|(name, value)| (name, cell(value)))
                .unzip();
            let bound = template.bind(&names).with_context(|| format!("line {line}"))?;
            let row = Row {
                line,
                cells: vec![text],
            };
            requests.add_request(
                line,
                &prompt.request(&row, &template.fill(&bound, &values)).to_string(),
            )?;
            rows.append(&row)?;
        }
        return requests.finish().and(rows.finish()).map(|()| None);
    }
    let header = Header::find(source, Some(template))?;
    let bound = template.bind(&header.row.cells)?;
    rows.append(&prompt.layout(Some(CsvLayout {
        header: header.row.cells.clone(),
        delimiter: header.delimiter,
        has_sep_line: header.has_sep_line,
        // The output is UTF-8, which Excel recognises only by the mark.
        has_bom: source.has_bom || source.encoding != UTF_8,
        has_crlf: source.has_crlf,
    })))?;
    header.read_rows(source.lines()?, |row| {
        requests.add_request(
            row.line,
            &prompt
                .request(row, &template.fill(&bound, &row.cells))
                .to_string(),
        )?;
        rows.append(row)
    })?;
    ensure!(
        requests.count > 0,
        "there are no rows below the header on line {}",
        header.row.line
    );
    requests
        .finish()
        .and(rows.finish())
        .map(|()| Some(header.row.line))
}

/// Copies OpenAI's batch lines, and returns their route. The cluster validates them.
pub(super) fn from_batch_lines<R: Read + Seek>(
    source: &mut Source<R>,
    requests: impl Write,
) -> anyhow::Result<String> {
    if !source.is_jsonl {
        let header = Header::find(source, None)?;
        bail!(needs_prompt(header.row.cells.iter()));
    }
    let (mut requests, mut route) = (JobFile::new(requests), None);
    let mut lines = source.lines()?;
    while let Some(text) = lines.next_filled()? {
        if route.is_none() {
            let first = object(&text, lines.number)?;
            let is_request = first.get("body").is_some_and(Value::is_object);
            ensure!(is_request, needs_prompt(first.keys()));
            route = first.get("url").and_then(Value::as_str).map(str::to_owned);
            ensure!(
                route.is_some(),
                "line {}: `url` is missing: add one such as \"/v1/chat/completions\"",
                lines.number
            );
        }
        requests.add_request(lines.number, &text)?;
    }
    requests.finish()?;
    route.context("the file is empty")
}

fn needs_prompt<'a>(columns: impl Iterator<Item = &'a String>) -> String {
    let example = columns
        .map(|name| name.trim())
        .filter(|name| !name.is_empty())
        .last();
    format!(
        "these are not lines of OpenAI's Batch API: say what to ask about each row, as in --prompt 'Summarise: {{{:.60}}}'",
        pomona_report::document::printable(example.unwrap_or("text"))
    )
}

fn object(text: &str, line: u64) -> anyhow::Result<Map<String, Value>> {
    serde_json::from_str(text).map_err(|error| {
        anyhow!(
            "line {line}: not a complete JSON object (column {}): JSONL has one object on each line",
            error.column()
        )
    })
}

/// A JSON value as the text of a cell.
pub(super) fn cell(value: Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => other.to_string(),
    }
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
        Self {
            out,
            lines: 0,
            bytes: 0,
            count: 0,
        }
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
