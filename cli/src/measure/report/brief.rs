//! The report in one screen: the month's sum, and the keys, senders and models with the most tokens.

use std::cmp::Reverse;

use pomona_report::document::{Cell, Document, Row, count, printable};

use crate::terminal::screen::{Column, ROWS, Screen, more_line, most_that_fit};

/// The tables by name, each with the heading of its first column.
const TABLES: [(&str, &str); 3] = [("keys", "KEY"), ("senders", "SENDER (NO KEY)"), ("models", MODEL)];
const MODEL: &str = "MODEL";
const TOKENS: &str = "tokens";
const COLUMNS: [(&str, Column); 7] = [
    ("requests", ("REQUESTS", 4)),
    ("failed", ("FAILED", 1)),
    (TOKENS, ("TOKENS", 5)),
    ("energy_kwh", ("KWH", 2)),
    ("energy_cost", ("ENERGY COST", 3)),
    ("cloud_cost", ("CLOUD COST", 3)),
    ("cost_elsewhere", ("COST ELSEWHERE", 0)),
];
const SUMMARY_ROWS: usize = 3;
const NOTE_ROWS: usize = 3;

pub(super) fn lines(screen: Screen, document: &Document, notes: &[String]) -> Vec<String> {
    let mut start = vec![printable(&document.title)];
    start.extend(screen.list("", &[printable(&document.summary)], SUMMARY_ROWS));
    let mut end = screen.list("", &notes.iter().map(|note| printable(note)).collect::<Vec<_>>(), NOTE_ROWS);
    end.push(more_line("report"));
    let tables: Vec<_> = TABLES
        .iter()
        .filter_map(|(name, heading)| {
            let mut rows = Vec::from_iter(&document.filled_tables().find(|table| table.name == *name)?.rows);
            rows.sort_by_key(|row| Reverse(tokens(row)));
            Some((*heading, rows))
        })
        .collect();
    let Some(longest) = tables.iter().map(|(_, rows)| rows.len()).max() else {
        return [start, end].concat();
    };
    let rows = ROWS - start.len() - end.len() - 2;
    let middle = most_that_fit(longest, rows, |shown| stacked(screen, &tables, shown));
    [start, vec![String::new()], middle, vec![String::new()], end].concat()
}

/// The first rows of each table, as one table so that their columns line up.
fn stacked(screen: Screen, tables: &[(&'static str, Vec<&Row>)], shown: usize) -> Vec<String> {
    let says_something = |name: &str| {
        let mut rows = tables.iter().flat_map(|(_, rows)| rows);
        rows.any(|row| cell(row, name).as_str().parse::<f64>().is_ok_and(|value| value > 0.0))
    };
    let columns: Vec<_> = COLUMNS.into_iter().filter(|(name, _)| says_something(name)).collect();
    let line = |first: String, others: &dyn Fn(&(&str, Column)) -> String| {
        [first].into_iter().chain(columns.iter().map(others)).collect::<Vec<_>>()
    };
    let mut lines = Vec::new();
    for (heading, rows) in tables {
        if !lines.is_empty() {
            lines.push(line(String::new(), &|_| String::new()));
            lines.push(line((*heading).to_owned(), &|(_, (heading, _))| (*heading).to_owned()));
        }
        // A last row takes no more room than its count.
        let shown = if rows.len() <= shown + 1 { rows.len() } else { shown };
        for row in &rows[..shown] {
            lines.push(line(cell(row, "name").readable(), &|(name, _)| cell(row, name).readable()));
        }
        if shown < rows.len() {
            lines.push(line(format!("and {} more", rows.len() - shown), &|_| String::new()));
        }
    }
    let header = [(tables[0].0, u8::MAX)].into_iter().chain(columns.iter().map(|(_, column)| *column));
    let models = tables.iter().filter(|(heading, _)| *heading == MODEL).flat_map(|(_, rows)| rows);
    let names: Vec<_> = models.map(|row| cell(row, "name").readable()).collect();
    screen.table_keeping(&names, header.collect(), lines)
}

fn cell(row: &Row, name: &str) -> Cell {
    if name == TOKENS {
        return count(tokens(row));
    }
    row.iter().find(|(column, _)| *column == name).map_or(Cell::Empty, |(_, cell)| cell.clone())
}

fn tokens(row: &Row) -> u64 {
    let of = |name| cell(row, name).as_str().parse::<u64>().unwrap_or(0);
    of("prompt_tokens").saturating_add(of("completion_tokens"))
}

#[cfg(test)]
mod tests {
    use pomona_report::document::{Table, number, text};

    use super::*;
    use crate::terminal::screen::assert_fits;

    fn document(rows: u64, name_chars: usize) -> Document {
        let row = |nth: u64| {
            let mut row = vec![("name", text(format!("{nth:x>name_chars$}"))), ("failed", count(0u64))];
            let counts = ["requests", "prompt_tokens", "completion_tokens"];
            row.extend(counts.map(|name| (name, count(nth * 1_000_000_000))));
            let costs = ["energy_kwh", "energy_cost", "cloud_cost", "cost_elsewhere"];
            row.extend(costs.map(|name| (name, number(12_345.678, 2))));
            row
        };
        let tables =
            ["keys", "senders", "models", "classes"].map(|name| Table::new(name, (1..=rows).map(row)));
        Document {
            title: "Title".into(),
            summary: "sum ".repeat(60),
            tables: tables.into(),
            ..Document::default()
        }
    }

    #[test]
    fn any_month_fits_one_screen_with_its_largest_rows_first() {
        let notes = vec!["a note".to_owned(); 9];
        for (rows, name_chars, width) in [(1, 4, 100), (12, 64, 100), (30, 128, 100), (30, 64, 80)] {
            let lines = lines(Screen { width }, &document(rows, name_chars), &notes);
            assert_fits(Screen { width }, &lines);
            for (_, heading) in TABLES {
                let at = lines.iter().position(|line| line.trim().starts_with(heading)).unwrap();
                assert!(!lines[at].contains("FAILED"), "{lines:#?}");
                let tokens = format!(" {},000,000,000", 2 * rows);
                assert!(
                    lines[at + 1].contains(&format!("x{rows} ")) && lines[at + 1].contains(&tokens),
                    "{lines:#?}"
                );
            }
        }
    }

    #[test]
    fn columns_give_way_to_the_name_of_a_model() {
        let lines = lines(Screen { width: 80 }, &document(2, 50), &[]);
        assert_fits(Screen { width: 80 }, &lines);
        let text = lines.join("\n");
        assert!(!text.contains('…') && text.contains("TOKENS"), "{text}");
    }

    #[test]
    fn a_month_without_records_has_no_table() {
        let lines = lines(Screen { width: 100 }, &document(0, 4), &[]);
        assert!(!lines.concat().contains("KEY") && lines[0] == "Title", "{lines:#?}");
    }
}
