//! Fits text and tables into one screen, for the short views of commands.

use std::io::IsTerminal;

use unicode_width::UnicodeWidthChar;

use crate::terminal::tables;

/// A terminal of 24 rows, less the command's line and the next prompt.
pub(crate) const ROWS: usize = 22;
const MAX_WIDTH: usize = 100;
/// A terminal without a size reports a width of 0.
const MIN_WIDTH: usize = 40;
/// Width to which long names shrink before a table loses a column.
const MIN_NAME_WIDTH: usize = 28;
/// Spaces around a table's cell.
const PADDING: usize = 2;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Screen {
    pub(crate) width: usize,
}

/// A column's heading and importance. A narrow screen loses the least important columns.
pub(crate) type Column = (&'static str, u8);

impl Screen {
    /// `None` if the whole output is wanted: with `--all`, or without a terminal.
    pub(crate) fn unless(all: bool) -> Option<Self> {
        let width = tables::terminal_width().map(usize::from).filter(|width| *width >= MIN_WIDTH);
        let width = width.map_or(MAX_WIDTH, |width| width.min(MAX_WIDTH));
        (!all && std::io::stdout().is_terminal()).then_some(Self { width })
    }

    /// Breaks a text into lines. The first begins with `label`, and the others are indented by `indent`.
    pub(crate) fn wrap(self, label: &str, indent: usize, text: &str) -> Vec<String> {
        let (mut lines, mut line) = (Vec::new(), label.to_owned());
        let mut next_line = |line: &mut String| {
            lines.push(std::mem::replace(line, " ".repeat(indent)).trim_end().to_owned());
        };
        let room = self.width.saturating_sub(indent);
        for word in words(text, room) {
            let needed = width(word.trim_end());
            if needed <= room && width(&line) + needed > self.width {
                next_line(&mut line);
            }
            for sign in word.chars() {
                if sign != ' ' && width(&line) + sign_width(sign) > self.width {
                    next_line(&mut line);
                }
                line.push(sign);
            }
        }
        next_line(&mut line);
        lines
    }

    /// The first items in at most `rows` lines beside a label, and a count of the others.
    pub(crate) fn list(self, label: &str, items: &[String], rows: usize) -> Vec<String> {
        let margin = " ".repeat(width(label));
        let mut lines = most_that_fit(items.len(), rows, |shown| {
            let labels = std::iter::once(label).chain(std::iter::repeat(margin.as_str()));
            let more = (shown < items.len()).then(|| format!("and {} more", items.len() - shown));
            let items = items[..shown].iter().chain(&more);
            labels.zip(items).flat_map(|(label, item)| self.wrap(label, margin.len() + 2, item)).collect()
        });
        lines.truncate(rows);
        lines
    }

    /// A table with one line a row. The first column has names, which are shortened as needed.
    pub(crate) fn table(self, columns: Vec<Column>, rows: Vec<Vec<String>>) -> Vec<String> {
        self.table_keeping(&[], columns, rows)
    }

    /// As [`Self::table`], but it loses all columns except the most important one before it shortens a name of `whole`.
    pub(crate) fn table_keeping(
        self,
        whole: &[String],
        mut columns: Vec<Column>,
        mut rows: Vec<Vec<String>>,
    ) -> Vec<String> {
        let kept = rows.iter().map(|row| &row[0]).filter(|name| whole.contains(name));
        let min_name_width = kept.map(|name| width(name)).fold(MIN_NAME_WIDTH, usize::max);

        let name_width = loop {
            let widths = column_widths(&columns, &rows);
            let left = self.width.saturating_sub(widths[1..].iter().sum::<usize>() + PADDING);
            if columns.len() <= 2 || left >= min_name_width.min(widths[0] - PADDING) {
                break left;
            }
            let least = (1..columns.len()).rev().min_by_key(|nth| columns[*nth].1).unwrap_or(1);
            columns.remove(least);
            rows.iter_mut().for_each(|row| drop(row.remove(least)));
        };
        for row in &mut rows {
            row[0] = shortened(&row[0], name_width);
        }
        let widths = column_widths(&columns, &rows);
        rows.insert(0, columns.iter().map(|(heading, _)| (*heading).to_owned()).collect());
        let padded =
            |(cell, room): (&String, &usize)| format!(" {cell}{}", " ".repeat(room - 1 - width(cell)));
        let line = |row: &Vec<String>| row.iter().zip(&widths).map(padded).collect::<String>();
        rows.iter().map(|row| line(row).trim_end().to_owned()).collect()
    }
}

/// The last line of a short view.
pub(crate) fn more_line(command: &str) -> String {
    format!("`pomona {command} --all` shows more.")
}

/// The lines of as many of `count` items as fit `rows`, and at least those of the first.
pub(crate) fn most_that_fit(count: usize, rows: usize, lines: impl Fn(usize) -> Vec<String>) -> Vec<String> {
    let mut candidates = (2..=count).rev().map(&lines);
    candidates.find(|lines| lines.len() <= rows).unwrap_or_else(|| lines(count.min(1)))
}

/// The width of each column of a table, with its padding.
pub(crate) fn column_widths(columns: &[Column], rows: &[Vec<String>]) -> Vec<usize> {
    let widest = |(nth, (heading, _)): (usize, &Column)| {
        rows.iter().map(|row| width(&row[nth])).fold(heading.len(), usize::max) + PADDING
    };
    columns.iter().enumerate().map(widest).collect()
}

/// Whether two of these names may look the same in a table.
pub(crate) fn look_alike<'a>(mut names: impl Iterator<Item = &'a str>) -> bool {
    let mut seen = std::collections::BTreeSet::new();
    names.any(|name| !seen.insert(shortened(name, MIN_NAME_WIDTH)))
}

/// Cuts out the middle, because the names of a fleet differ at their ends.
fn shortened(name: &str, max_width: usize) -> String {
    if width(name) <= max_width {
        return name.to_owned();
    }
    let (mut start, mut end) = (name.chars(), name.chars());
    while width(start.as_str()) > max_width / 2 {
        start.next_back();
    }
    while width(end.as_str()) > max_width.saturating_sub(max_width / 2 + 1) {
        end.next();
    }
    format!("{}…{}", start.as_str(), end.as_str())
}

/// Words with their spaces. A command in backticks is one word if it fits a line, so that it can be copied.
fn words(text: &str, room: usize) -> Vec<&str> {
    let mut is_quoted = false;
    let phrases = text.split_inclusive(move |sign: char| {
        is_quoted ^= sign == '`';
        sign == ' ' && !is_quoted
    });
    let words = phrases.flat_map(|phrase| {
        let is_too_long = width(phrase.trim_end()) > room;
        phrase.split_inclusive(move |sign: char| is_too_long && sign == ' ')
    });
    words.collect()
}

fn width(text: &str) -> usize {
    text.chars().map(sign_width).sum()
}

fn sign_width(sign: char) -> usize {
    sign.width().unwrap_or(0)
}

#[cfg(test)]
pub(crate) fn assert_fits(screen: Screen, lines: &[String]) {
    let is_narrow = lines.iter().all(|line| width(line) <= screen.width && !line.contains('\n'));
    assert!(is_narrow && lines.len() <= ROWS, "{}", lines.join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCREEN: Screen = Screen { width: 40 };

    #[test]
    fn a_command_stays_on_one_line_and_no_text_is_lost() {
        let lines = SCREEN.wrap("", 2, "mini is lost, and so you run `pomona doctor` there");
        assert_eq!(lines, ["mini is lost, and so you run", "  `pomona doctor` there"]);
        for text in ["x".repeat(99), "机".repeat(64), format!("`{}", "long words ".repeat(9))] {
            let lines = SCREEN.wrap("", 2, &text);
            assert_fits(SCREEN, &lines);
            assert_eq!(lines.concat().replace(' ', ""), text.replace(' ', ""));
        }
    }

    #[test]
    fn a_list_counts_what_it_leaves_out() {
        let items = ["a", "b", "c", "d"].map(String::from);
        assert_eq!(SCREEN.list("x: ", &items, 3), ["x: a", "   b", "   and 2 more"]);
        assert_eq!(SCREEN.list("", &items, 4), items);
        assert!(SCREEN.list("x: ", &[], 4).is_empty());
    }

    #[test]
    fn a_table_shortens_names_before_it_loses_its_least_important_column() {
        let row = |name: &str| vec![name.to_owned(), "1".to_owned(), "2".to_owned()];
        let table = |name: &str| SCREEN.table(vec![("NAME", 0), ("MINOR", 0), ("MAJOR", 1)], vec![row(name)]);
        assert!(table("mini")[0].contains("MINOR"));
        for name in ["a".repeat(60), "机".repeat(60)] {
            let lines = table(&format!("{name}-17"));
            assert_fits(SCREEN, &lines);
            assert!(lines.len() == 2 && lines[1].contains("-17") && !lines[0].contains("MINOR"), "{lines:?}");
        }
    }
}
