//! Joins a job's rows with its output and error files. All three are in input order, so one line of each is in memory.

use std::borrow::Cow;
use std::io::{BufRead, Write};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::layout::{CUT_MARK, CsvLayout, Layout, Row};
use super::object::Object;

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Written {
    pub(super) rows: u64,
    /// Rows with an error.
    pub(super) errors: u64,
    /// Answers without an error that end at the user's token limit.
    pub(super) cut: u64,
    pub(super) first_error: Option<String>,
    /// Rows that were not sent, because the prompt's columns are empty.
    pub(super) empty: u64,
}

impl Written {
    fn count(&mut self, row: &str, error: Option<&str>) {
        self.rows += 1;
        if let Some(error) = error {
            self.errors += 1;
            self.first_error.get_or_insert_with(|| format!("{row}: {error}"));
        }
    }
}

#[derive(Deserialize)]
struct Identified {
    custom_id: String,
}

/// A result file with one line of lookahead.
pub(super) struct ResultFile<R> {
    lines: std::io::Lines<R>,
    /// The next line's custom id and text.
    next: Option<(String, String)>,
}

impl<R: BufRead> ResultFile<R> {
    pub(super) fn new(input: R) -> anyhow::Result<Self> {
        let mut file = Self { lines: input.lines(), next: None };
        file.advance()?;
        Ok(file)
    }

    fn advance(&mut self) -> anyhow::Result<Option<(String, String)>> {
        let mut next = None;
        if let Some(text) = self.lines.next().transpose()? {
            let line: Identified = serde_json::from_str(&text).context("a result is damaged")?;
            next = Some((line.custom_id, text));
        }
        Ok(std::mem::replace(&mut self.next, next))
    }

    fn take(&mut self, custom_id: &str) -> anyhow::Result<Option<String>> {
        if self.next.as_ref().is_none_or(|(next, _)| next != custom_id) {
            return Ok(None);
        }
        Ok(self.advance()?.map(|(_, text)| text))
    }
}

pub(super) struct Results<R> {
    pub(super) output: ResultFile<R>,
    pub(super) errors: ResultFile<R>,
}

impl<R: BufRead> Results<R> {
    /// Returns a request's result line, and its error if it failed.
    fn take(&mut self, custom_id: &str) -> anyhow::Result<(String, Option<String>)> {
        if let Some(text) = self.output.take(custom_id)? {
            return Ok((text, None));
        }
        let text = self.errors.take(custom_id)?;
        let text = text.with_context(|| format!("the job has no result for `{custom_id}`"))?;
        let error = error_of(&text);
        Ok((text, Some(error)))
    }

    /// Writes OpenAI's result lines in the order of the requests, or with the errors last if `requests` is empty.
    pub(super) fn write_lines(mut self, requests: R, out: &mut dyn Write) -> anyhow::Result<Written> {
        let mut written = Written::default();
        for request in requests.split(b'\n') {
            // The cluster has validated the file, so only blank lines fail to parse.
            let request = request?;
            let request = request.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&request);
            if let Ok(Identified { custom_id }) = serde_json::from_slice(request) {
                let (text, error) = self.take(&custom_id)?;
                written.count(&custom_id, error.as_deref());
                writeln!(out, "{text}")?;
            }
        }
        for (mut file, has_errors) in [(self.output, false), (self.errors, true)] {
            while let Some((custom_id, text)) = file.advance()? {
                written.count(&custom_id, has_errors.then(|| error_of(&text)).as_deref());
                writeln!(out, "{text}")?;
            }
        }
        Ok(written)
    }

    fn answer(&mut self, row: &Row, layout: &Layout) -> anyhow::Result<Answer> {
        if row.is_skipped {
            return Ok(Answer {
                value: layout.properties.is_none().then_some("").into(),
                ..Answer::default()
            });
        }
        Ok(match self.take(&row.custom_id())? {
            (text, None) => Answer::read(&serde_json::from_str(&text)?, layout),
            (_, error) => Answer { error, ..Answer::default() },
        })
    }

    /// Writes each row of a rows file with its answer.
    pub(super) fn write_rows(mut self, rows: R, out: &mut dyn Write) -> anyhow::Result<Written> {
        const UNREADABLE: &str = "the job's rows are damaged, or from a newer version of this program";
        let mut lines = rows.lines();
        let layout: Layout = serde_json::from_str(&lines.next().context(UNREADABLE)??).context(UNREADABLE)?;
        let properties = layout.properties.as_deref().unwrap_or_default();
        let mut sink = match &layout.csv {
            Some(csv) => Sink::Csv(Box::new(CsvSink::begin(csv, properties, layout.allows_cut, out)?)),
            None => Sink::Jsonl(out),
        };
        let mut written = Written::default();
        for line in lines {
            let row: Row = serde_json::from_str(&line?).context(UNREADABLE)?;
            if let Some(error) = &row.kept_error {
                written.count(
                    &format!("line {}", row.line),
                    Some(error.trim()).filter(|error| !error.is_empty()),
                );
                match &mut sink {
                    Sink::Csv(table) => table.write(row.cells)?,
                    Sink::Jsonl(out) => writeln!(out, "{}", row.cells.concat())?,
                }
                continue;
            }
            let answer = self.answer(&row, &layout)?;
            written.empty += u64::from(row.is_skipped);
            written.count(&format!("line {}", row.line), answer.error.as_deref());
            written.cut += u64::from(answer.is_cut && answer.error.is_none());
            match &mut sink {
                Sink::Csv(table) => table.write_answered(row.cells, answer, properties)?,
                Sink::Jsonl(out) => {
                    writeln!(out, "{}", answer.appended_to(&row.cells.concat(), layout.allows_cut)?)?
                }
            }
        }
        if let Sink::Csv(table) = &mut sink {
            table.writer.flush()?;
        }
        Ok(written)
    }
}

enum Sink<'a> {
    Csv(Box<CsvSink<'a>>),
    Jsonl(&'a mut dyn Write),
}

struct CsvSink<'a> {
    writer: csv::Writer<&'a mut dyn Write>,
    columns: usize,
    answer_column: usize,
    cut_column: Option<usize>,
}

impl<'a> CsvSink<'a> {
    /// Writes the header.
    fn begin(
        layout: &CsvLayout,
        properties: &[String],
        marks_cut: bool,
        out: &'a mut dyn Write,
    ) -> anyhow::Result<Self> {
        let (line_end, terminator) = if layout.has_crlf {
            ("\r\n", csv::Terminator::CRLF)
        } else {
            ("\n", csv::Terminator::Any(b'\n'))
        };
        if layout.has_bom {
            write!(out, "\u{feff}")?;
        }
        if layout.has_sep_line {
            write!(out, "sep={}{line_end}", char::from(layout.delimiter))?;
        }

        let mut header = layout.header.clone();
        let mut append = |name: &str| {
            let is_used = |name: &str| header.iter().any(|used| used.trim().eq_ignore_ascii_case(name));
            let name = unused_name(name, is_used);
            header.push(name);
            header.len() - 1
        };
        for name in added_columns(properties).iter().filter(|_| layout.answer_column.is_none()) {
            append(name);
        }
        let cut_column = layout.cut_column.or_else(|| marks_cut.then(|| append(CUT_MARK)));

        let mut builder = csv::WriterBuilder::new();
        let mut writer = builder.delimiter(layout.delimiter).terminator(terminator).from_writer(out);
        writer.write_record(&header)?;
        let answer_column = layout.answer_column.unwrap_or(layout.header.len());
        Ok(Self { writer, columns: header.len(), answer_column, cut_column })
    }

    fn write_answered(
        &mut self,
        mut cells: Vec<String>,
        answer: Answer,
        properties: &[String],
    ) -> csv::Result<()> {
        cells.resize(self.columns, String::new());
        if let Some(cell) = self.cut_column.and_then(|column| cells.get_mut(column)) {
            *cell = if answer.is_cut { "true".to_owned() } else { String::new() };
        }
        for (cell, added) in cells.iter_mut().skip(self.answer_column).zip(answer.cells(properties)) {
            *cell = added;
        }
        self.write(cells)
    }

    fn write(&mut self, mut cells: Vec<String>) -> csv::Result<()> {
        cells.resize(self.columns, String::new());
        self.writer.write_record(cells)
    }
}

/// The columns that a run adds to a CSV file, before they are numbered.
pub(super) fn added_columns(properties: &[String]) -> Vec<String> {
    let answers = properties.iter().map(String::as_str).chain(properties.is_empty().then_some("answer"));
    answers.chain(["error"]).map(|name| as_text(name).into_owned()).collect()
}

fn unused_name(name: &str, is_used: impl Fn(&str) -> bool) -> String {
    let (mut unused, mut number) = (name.to_owned(), 1);
    while is_used(&unused) {
        number += 1;
        unused = format!("{name}_{number}");
    }
    unused
}

/// Puts an apostrophe before text that a spreadsheet would run as a formula, and changes nothing else.
fn as_text(text: &str) -> Cow<'_, str> {
    if text.trim_start().starts_with(['=', '+', '-', '@']) { format!("'{text}").into() } else { text.into() }
}

fn error_of(result: &str) -> String {
    let result: Value = serde_json::from_str(result).unwrap_or_default();
    let response = &result["response"];
    let messages = [&result["error"]["message"], &response["body"]["error"]["message"]];
    let message = messages.into_iter().find_map(Value::as_str);
    message.map_or_else(|| format!("status {}", response["status_code"]), str::to_owned)
}

#[derive(Default)]
struct Answer {
    /// Text, or with a schema any JSON.
    value: Value,
    error: Option<String>,
    is_cut: bool,
}

impl Answer {
    fn read(result: &Value, layout: &Layout) -> Self {
        let choice = &result["response"]["body"]["choices"][0];
        let text = choice["message"]["content"].as_str().unwrap_or_default().trim();
        let is_cut = choice["finish_reason"] == "length";
        let value = match layout.properties {
            Some(_) => serde_json::from_str(text).ok(),
            None => Some(Value::from(text)),
        };
        // A reasoning model may reach the limit before its answer begins.
        let is_usable = layout.allows_cut && value.is_some() && !text.is_empty();
        let error = if is_cut && !is_usable {
            Some("the answer was cut at the token limit: raise --max-tokens")
        } else {
            value.is_none().then_some("the answer is not JSON")
        };
        Self { value: value.unwrap_or_default(), error: error.map(str::to_owned), is_cut }
    }

    /// The cells that are added to a CSV row.
    fn cells(self, properties: &[String]) -> Vec<String> {
        let mut values: Vec<_> = properties.iter().map(|name| self.value[name].clone()).collect();
        if properties.is_empty() {
            values.push(self.value);
        }
        values.push(self.error.into());
        let guarded = |value: Value| match value {
            Value::String(text) => as_text(&text).into_owned(),
            Value::Null => String::new(),
            other => other.to_string(),
        };
        values.into_iter().map(guarded).collect()
    }

    /// Adds its members to the text of an object.
    fn appended_to(self, object: &str, marks_cut: bool) -> anyhow::Result<String> {
        let names = Object::parse(object)?.names;
        let [answer, error, cut] = ["answer", "error", CUT_MARK]
            .map(|name| unused_name(name, |name| names.iter().any(|used| used == name)));
        let open = object.trim().strip_suffix('}').unwrap_or(object);
        let comma = if names.is_empty() { "" } else { "," };
        let cut = if marks_cut { format!(r#","{cut}":{}"#, self.is_cut) } else { String::new() };
        Ok(format!(r#"{open}{comma}"{answer}":{},"{error}":{}{cut}}}"#, self.value, Value::from(self.error)))
    }
}
