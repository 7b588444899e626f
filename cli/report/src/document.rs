//! One document for every format, so that all of them have the same numbers.

mod html;
mod markdown;
mod spreadsheet;

use std::fmt;

use serde_json::{Map, Value, json};

/// Name of the table with the reasons why records may be missing.
pub const INCOMPLETE: &str = "incomplete";

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Document {
    pub title: String,
    /// The verdict, or the total, in one sentence.
    pub summary: String,
    pub tables: Vec<Table>,
    pub charts: Vec<Chart>,
    pub notes: Vec<String>,
}

/// Cells with the names of their columns. Names are in snake case, for JSON and CSV.
pub type Row = Vec<(&'static str, Cell)>;

#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    pub name: &'static str,
    pub rows: Vec<Row>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Cell {
    /// Not measured, or without a price.
    Empty,
    Text(String),
    /// Rounded and written once.
    Number(String),
    /// A number to be copied, such as a seed, so it gets no commas.
    Exact(String),
}

/// Horizontal bars, which repeat values of the tables.
#[derive(Debug, Clone, PartialEq)]
pub struct Chart {
    pub title: String,
    pub bars: Vec<Bar>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Bar {
    pub label: String,
    pub value: f64,
    pub is_alarming: bool,
}

pub fn text(text: impl fmt::Display) -> Cell {
    let text = printable(&text.to_string());
    if text.is_empty() { Cell::Empty } else { Cell::Text(text) }
}

pub fn count(count: impl Into<u64>) -> Cell {
    Cell::Number(count.into().to_string())
}

pub fn number(value: impl Into<Option<f64>>, decimals: usize) -> Cell {
    let value = value.into().filter(|value| value.is_finite());
    // Adding zero turns the -0 of an empty sum into 0.
    value.map_or(Cell::Empty, |value| Cell::Number(format!("{:.decimals$}", value + 0.0)))
}

pub fn yes_no(value: Option<bool>) -> Cell {
    value.map_or(Cell::Empty, |value| text(if value { "yes" } else { "no" }))
}

/// A number with commas between its thousands, from five digits on.
pub fn grouped(number: impl fmt::Display) -> String {
    let mut text = number.to_string();
    let (start, end) = (usize::from(text.starts_with('-')), text.find('.').unwrap_or(text.len()));
    if end - start > 4 {
        for at in (start + 1..end).rev().skip(2).step_by(3) {
            text.insert(at, ',');
        }
    }
    text
}

/// A time in seconds since 1970.
pub fn utc(at_s: u64) -> Cell {
    let at = time::OffsetDateTime::from_unix_timestamp(at_s as i64);
    at.map_or(Cell::Empty, |at| {
        text(format!("{} {:02}:{:02}:{:02} UTC", at.date(), at.hour(), at.minute(), at.second()))
    })
}

/// A name of a table or column, for people.
pub fn heading(name: &str) -> String {
    let words = name
        .replace("rent_buy", "rent, buy")
        .replace("ttft", "TTFT")
        .replace("kwh", "kWh")
        .replace("gib", "GiB")
        .replace("mlx", "MLX")
        .replace("tok_s", "tok/s")
        .replace("percent", "%")
        .replace('_', " ");
    let mut letters = words.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

/// One line that cannot steer a terminal.
pub fn printable(text: &str) -> String {
    text.replace(steers_terminal, " ")
}

/// Whether a character is a control character, or can reverse the rest of its line.
pub fn steers_terminal(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl Cell {
    pub fn as_str(&self) -> &str {
        match self {
            Cell::Empty => "",
            Cell::Text(text) | Cell::Number(text) | Cell::Exact(text) => text,
        }
    }

    /// For people, where `as_str` is for programs.
    pub fn readable(&self) -> String {
        match self {
            Cell::Number(digits) => grouped(digits),
            Cell::Empty | Cell::Text(_) | Cell::Exact(_) => self.as_str().to_owned(),
        }
    }

    fn json(&self) -> Value {
        match self {
            Cell::Empty => Value::Null,
            Cell::Text(text) => json!(text),
            Cell::Number(digits) | Cell::Exact(digits) => digits.parse().unwrap_or_default(),
        }
    }
}

impl Table {
    pub fn new(name: &'static str, rows: impl IntoIterator<Item = Row>) -> Self {
        Self { name, rows: rows.into_iter().collect() }
    }

    pub fn columns(&self) -> impl Iterator<Item = &'static str> {
        self.rows.iter().take(1).flatten().map(|(column, _)| *column)
    }

    fn is_numeric(&self, column: &str) -> bool {
        self.rows.iter().flatten().any(|(name, cell)| *name == column && matches!(cell, Cell::Number(_)))
    }
}

impl Chart {
    /// Each bar with its length, from 0 to 1.
    fn scaled(&self) -> impl Iterator<Item = (&Bar, f64)> {
        let longest = self.bars.iter().map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
        self.bars.iter().map(move |bar| (bar, (bar.value / longest).max(0.0)))
    }
}

impl Document {
    /// Drops the other tables and the charts. Returns the reasons why records may be missing, which stay as notes.
    ///
    /// # Errors
    /// No table has this name.
    pub fn keep_table(&mut self, name: &str) -> Result<Vec<String>, String> {
        let (kept, dropped): (Vec<Table>, Vec<Table>) = std::mem::take(&mut self.tables)
            .into_iter()
            .partition(|table| table.name.eq_ignore_ascii_case(name));
        if kept.is_empty() {
            let names = dropped.iter().map(|table| table.name).collect::<Vec<_>>().join(", ");
            return Err(format!("no table is called `{name}`: there are {names}"));
        }
        let incomplete = dropped.iter().filter(|table| table.name == INCOMPLETE);
        let cells = incomplete.flat_map(|table| table.rows.iter().flatten());
        let reasons: Vec<_> = cells.map(|(_, cell)| cell.as_str().to_owned()).collect();
        self.notes.extend(reasons.iter().map(|why| format!("Records may be missing: {why}.")));
        self.tables = kept;
        self.charts.clear();
        Ok(reasons)
    }

    /// Adds the reasons as a last column, for the CSV of one table, which has no notes.
    pub fn mark_rows_incomplete(&mut self, reasons: &[String]) {
        if reasons.is_empty() {
            return;
        }
        for table in &mut self.tables {
            if table.rows.is_empty() {
                table.rows.push(Row::new());
            }
            for row in &mut table.rows {
                row.push((INCOMPLETE, text(reasons.join(" / "))));
            }
        }
    }

    pub fn filled_tables(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter().filter(|table| !table.rows.is_empty())
    }

    pub fn json(&self) -> Value {
        let mut json = json!({ "title": self.title, "summary": self.summary, "notes": self.notes });
        let object = |row: &Row| {
            row.iter().map(|(column, cell)| ((*column).to_owned(), cell.json())).collect::<Map<_, _>>()
        };
        for table in &self.tables {
            json[table.name] = table.rows.iter().map(object).collect();
        }
        json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(name: &str) -> Document {
        let row = vec![("name", text(name)), ("ms", number(2.799_999_95, 1)), ("joules", number(None, 0))];
        Document { tables: vec![Table::new("rows", [row])], ..Document::default() }
    }

    #[test]
    fn formats_agree_on_numbers_and_leave_unknowns_empty() {
        let document = document("a");
        assert_eq!(document.json()["rows"], json!([{ "name": "a", "ms": 2.8, "joules": null }]));
        assert!(document.markdown().contains("| a | 2.8 |  |"));
        assert!(document.html().contains(">2.8</td><td></td>"));
        assert_eq!(document.csv().unwrap(), "\u{feff}name,ms,joules\r\na,2.8,\r\n");
    }

    #[test]
    fn a_name_cannot_reverse_its_row() {
        for character in ['\u{202a}', '\u{202e}', '\u{2067}', '\u{1b}'] {
            let document = document(&format!("a{character}b"));
            for content in [document.markdown(), document.html(), document.csv().unwrap()] {
                assert!(content.contains("a b") && !content.contains(character), "{content:?}");
            }
        }
        assert_eq!(
            printable("\u{5d0}\u{5d1} é \u{1f469}\u{200d}\u{1f4bb}"),
            "\u{5d0}\u{5d1} é \u{1f469}\u{200d}\u{1f4bb}"
        );
    }

    #[test]
    fn missing_records_are_flagged_in_every_format() {
        let reason = "mini is not connected";
        let mut document = document("a");
        document.tables.push(Table::new(INCOMPLETE, [vec![("reason", text(reason))]]));
        assert!(document.clone().keep_table("row").is_err());
        let reasons = document.keep_table("ROWS").unwrap();
        for content in [document.json().to_string(), document.markdown(), document.html()] {
            assert!(content.contains(reason), "{content}");
        }
        document.mark_rows_incomplete(&reasons);
        assert_eq!(
            document.csv().unwrap(),
            format!("\u{feff}name,ms,joules,incomplete\r\na,2.8,,{reason}\r\n")
        );
    }

    #[test]
    fn long_numbers_are_grouped() {
        assert_eq!(
            ["9999.12345", "-123456", "90959435.50"].map(grouped),
            ["9999.12345", "-123,456", "90,959,435.50"]
        );
    }

    #[test]
    fn text_cells_are_escaped() {
        for name in ["=1+1", " =A1", "@SUM(A1)", "-2", "+2", "007", "1e5", "2026-12", "TRUE", "mar-1"] {
            assert!(document(name).csv().unwrap().contains(&format!("\n'{name},2.8")), "{name}");
        }
        assert!(document("a;=A1").csv().unwrap().contains("a;'=A1"));
        let name = "<script>|[a](b)\n";
        let bars = vec![Bar { label: name.into(), value: 1.0, is_alarming: false }];
        let hostile = Document {
            title: name.into(),
            summary: name.into(),
            notes: vec![name.into()],
            charts: vec![Chart { title: name.into(), bars }],
            ..document(name)
        };
        assert_eq!(hostile.html().matches("&lt;script&gt;").count(), 7);
        assert_eq!(hostile.markdown().matches(r"\<script\>\|\[a\](b) ").count(), 6);
    }
}
