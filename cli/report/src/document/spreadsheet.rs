//! CSV as spreadsheets open it.

use std::io;

use super::{Cell, Document, INCOMPLETE, printable};

/// Columns that came after their table's release. Spreadsheets refer to columns by position, so these stand last.
const LATER_COLUMNS: [&str; 7] = [
    "total_elsewhere",
    "rent_per_million_tokens",
    "beside_window_ms",
    "beside_slots",
    "tok_s_p50",
    "total_tok_s",
    "billed_hours",
];

/// Beginnings of words that spreadsheets turn into dates and truth values.
const CONVERTED_WORDS: &str =
    "january february march april may june july august september october november december true false";

impl Document {
    /// One table alone is a header with its rows. Several stand below each other, each under its name.
    pub fn csv(&self) -> io::Result<String> {
        // Without the byte order mark, Excel does not read UTF-8.
        let mut builder = csv::WriterBuilder::new();
        let mut out =
            builder.flexible(true).terminator(csv::Terminator::CRLF).from_writer(Vec::from("\u{feff}"));
        let has_sections = self.tables.len() > 1;
        if has_sections {
            for line in [&self.title, &self.summary].into_iter().chain(&self.notes) {
                out.write_record([inert(line)])?;
            }
        }
        for table in self.filled_tables() {
            if has_sections {
                out.write_record([""])?;
                out.write_record([table.name])?;
            }
            let mut columns: Vec<_> = table.columns().collect();
            columns.sort_by_key(|column| position(column));
            out.write_record(columns)?;
            for row in &table.rows {
                let mut row = Vec::from_iter(row);
                row.sort_by_key(|(column, _)| position(column));
                out.write_record(row.iter().map(|(_, cell)| match cell {
                    Cell::Text(text) => inert(text),
                    Cell::Empty | Cell::Number(_) | Cell::Exact(_) => cell.as_str().to_owned(),
                }))?;
            }
        }
        out.flush()?;
        Ok(String::from_utf8_lossy(out.get_ref()).into_owned())
    }
}

/// The key of a stable sort.
fn position(column: &str) -> (bool, bool) {
    (column == INCOMPLETE, LATER_COLUMNS.contains(&column))
}

/// Puts an apostrophe before text that would become a formula, a number or a date. Some locales split at semicolons.
fn inert(text: &str) -> String {
    let guarded = |part: &str| {
        let start = part.trim_start_matches([' ', '(']).to_lowercase();
        let word = start.trim_end_matches(|sign: char| !sign.is_alphabetic());
        let is_converted = word.len() >= 3 && CONVERTED_WORDS.split(' ').any(|known| known.starts_with(word));
        let is_safe = start.starts_with(char::is_alphabetic) && !is_converted;
        if is_safe { part.to_owned() } else { format!("'{part}") }
    };
    printable(text).split(';').map(guarded).collect::<Vec<_>>().join(";")
}
