//! Lays out a table that is wider than the terminal. Cells break only at spaces, so that any name can be copied.

use unicode_width::UnicodeWidthStr;

/// Spaces around a cell.
const PADDING: usize = 2;
/// Text in a narrower column has hardly more than a word a line.
const MIN_TEXT_WIDTH: usize = 18;
/// Numbers and headings up to this width always keep to their column.
const SHORT_WORD_WIDTH: usize = 14;

/// The widths that the cells of a column need.
#[derive(Clone, Copy)]
struct Extent {
    longest_word: usize,
    longest_line: usize,
}

/// The first row is the header. `None` if the table fits as it is.
pub(super) fn wrapped(rows: &[Vec<String>], terminal_width: usize) -> Option<String> {
    let count = rows.iter().map(Vec::len).max()?;
    let extents: Vec<_> = (0..count).map(|nth| extent(rows, nth)).collect();
    let room = terminal_width.saturating_sub(count * PADDING);
    if extents.iter().map(|extent| extent.longest_line).sum::<usize>() <= room {
        return None;
    }

    let widths = column_widths(&extents, room);
    let right_edge = terminal_width.max(widths.iter().sum::<usize>() + count * PADDING);
    let lines = rows.iter().flat_map(|row| row_lines(row, &widths, right_edge));
    Some(lines.collect::<Vec<_>>().join("\n"))
}

fn extent(rows: &[Vec<String>], column: usize) -> Extent {
    let lines = || rows.iter().filter_map(|row| row.get(column)).flat_map(|cell| cell.lines());
    Extent {
        longest_word: lines().flat_map(|line| line.split(' ')).map(str::width).fold(1, usize::max),
        longest_line: lines().map(str::width).fold(1, usize::max),
    }
}

/// Gives each column its longest word if the others stay readable, and what is left to the narrowest ones.
fn column_widths(extents: &[Extent], room: usize) -> Vec<usize> {
    let readable = |extent: &Extent| extent.longest_word.max(extent.longest_line.min(MIN_TEXT_WIDTH));
    let mut widths: Vec<_> = extents.iter().map(readable).collect();
    if widths.iter().sum::<usize>() > room {
        widths = extents.iter().map(|extent| extent.longest_word.min(SHORT_WORD_WIDTH)).collect();
    }

    for _ in widths.iter().sum::<usize>()..room {
        let wrapping = widths.iter_mut().zip(extents).filter(|(width, extent)| **width < extent.longest_line);
        if let Some((width, _)) = wrapping.min_by_key(|(width, _)| **width) {
            *width += 1;
        }
    }
    widths
}

/// A word that is wider than its column runs over, and the cells after it continue below, as in `df`.
fn row_lines(row: &[String], widths: &[usize], right_edge: usize) -> Vec<String> {
    let cells: Vec<_> = row.iter().zip(widths).map(|(cell, width)| cell_lines(cell, *width)).collect();
    let height = cells.iter().map(Vec::len).fold(1, usize::max);

    let mut lines = Vec::new();
    for nth in 0..height {
        let (mut line, mut column_start) = (String::new(), 1);
        for (cell, width) in cells.iter().zip(widths) {
            if let Some(text) = cell.get(nth).filter(|text| !text.is_empty()) {
                let start = column_start.min(right_edge.saturating_sub(text.width()));
                if !line.is_empty() && line.width() + PADDING > start {
                    lines.push(std::mem::take(&mut line));
                }
                line += &" ".repeat(start - line.width());
                line += text;
            }
            column_start += width + PADDING;
        }
        lines.push(line);
    }
    lines
}

fn cell_lines(cell: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in cell.lines() {
        let mut line = String::new();
        for word in paragraph.split_inclusive(' ') {
            if !line.trim().is_empty() && line.width() + word.trim_end().width() > width {
                lines.push(std::mem::take(&mut line).trim_end().to_owned());
            }
            line += word;
        }
        lines.push(line.trim_end().to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit";

    fn table(lines: &[&str]) -> Vec<Vec<String>> {
        let cells = |line: &&str| line.split('|').map(|cell| cell.replace("NAME", NAME)).collect();
        lines.iter().map(cells).collect()
    }

    fn sorted_words(text: &str) -> Vec<&str> {
        let mut words: Vec<_> = text.split_whitespace().collect();
        words.sort_unstable();
        words
    }

    #[test]
    fn no_word_is_broken_or_lost_at_any_width() {
        for rows in [
            table(&[
                "MODEL|FOR|SIZE|FITS|CONTEXT|TOKENS/S",
                "NAME (pulled)|chat, agents, images|16.00 GiB|3 × M4 Pro, 48 GB|262k|~92",
                "|||laptop (M4, 16 GB)|144k|~17",
            ]),
            table(&[
                "PLAN||MODEL|NODE|WHY",
                "12|+|NAME|机机机机机机|it takes the place of NAME-old, which is idle",
            ]),
            table(&["ALIAS|MODEL", "NAME-alias|NAME", "short"]),
            table(&[
                "|WHAT|FOUND",
                "warning|models|NAME cannot answer\n→ run `pomona pull NAME` there, or add a Mac",
            ]),
        ] {
            let cells = rows.concat().join(" ");
            for width in 1..=100 {
                let text = wrapped(&rows, width).unwrap();
                assert_eq!(sorted_words(&text), sorted_words(&cells), "{text}");
                assert!(width < 72 || text.lines().all(|line| line.width() <= width), "{text}");
            }
            assert_eq!(wrapped(&rows, 200), None);
        }
    }

    #[test]
    fn text_wraps_beside_a_whole_name() {
        let rows = table(&["MODEL|WHY", "NAME|it was requested within the last hour"]);
        let expected = [
            " MODEL                                            WHY",
            " mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit  it was requested within the",
            "                                                  last hour",
        ];
        assert_eq!(wrapped(&rows, 80).unwrap(), expected.join("\n"));
    }

    #[test]
    fn a_name_without_room_gets_a_line_of_its_own() {
        let rows = table(&["MODEL|SIZE|STATE", "NAME|16.00 GiB|not loaded", "tiny|0.01 GiB|loaded"]);
        let expected = [
            " MODEL                                SIZE       STATE",
            " mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit",
            "                                      16.00 GiB  not loaded",
            " tiny                                 0.01 GiB   loaded",
        ];
        assert_eq!(wrapped(&rows, 60).unwrap(), expected.join("\n"));
    }
}
