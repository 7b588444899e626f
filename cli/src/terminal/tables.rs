//! Writes to the terminal: lines, JSON, tables and errors.

use std::io::{ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{Table, presets};
use pomona_common::ERROR_PREFIX;
use serde::Serialize;

use super::{inert, narrow_table};

/// Prints an error with its causes.
pub(crate) fn complain(error: &anyhow::Error) {
    inform(&format!("{ERROR_PREFIX}{error:#}"));
}

/// Prints a line of progress, apart from the result.
pub(crate) fn inform(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", inert::for_stream(&std::io::stderr(), text));
}

/// Whether something could not be printed.
static IS_LOST: AtomicBool = AtomicBool::new(false);

/// Whether lines go to standard error, because standard output is kept for JSON.
static IS_ASIDE: AtomicBool = AtomicBool::new(false);

/// Runs a step of a command. With `json`, the lines that it says become progress.
pub(crate) fn aside<T>(json: bool, step: impl FnOnce() -> T) -> T {
    let before = IS_ASIDE.swap(json, Ordering::Relaxed);
    let result = step();
    IS_ASIDE.store(before, Ordering::Relaxed);
    result
}

/// Prints a line to standard output.
pub(crate) fn say(text: &str) {
    if IS_ASIDE.load(Ordering::Relaxed) {
        return inform(text);
    }
    put(&format!("{text}\n"));
}

/// Prints a text at once; false if the output is closed or broken. A closed pipe is no error: `head` closes it after
/// the lines that it shows.
pub(crate) fn put(text: &str) -> bool {
    let written = write!(std::io::stdout(), "{}", inert::for_stream(&std::io::stdout(), text));
    let Err(error) = written.and_then(|()| std::io::stdout().flush()) else {
        return true;
    };
    if error.kind() != ErrorKind::BrokenPipe {
        inform(&format!("{ERROR_PREFIX}the output cannot be written: {error}"));
        IS_LOST.store(true, Ordering::Relaxed);
    }
    false
}

/// Whether all output could be printed.
pub(crate) fn is_printed() -> bool {
    !IS_LOST.load(Ordering::Relaxed)
}

pub(crate) fn print_json(value: &impl Serialize) {
    match serde_json::to_string_pretty(value) {
        Ok(json) => say(&json),
        Err(error) => {
            inform(&format!("{ERROR_PREFIX}the result cannot be written as JSON: {error}"));
            IS_LOST.store(true, Ordering::Relaxed);
        }
    }
}

/// Prints a table in the house style.
pub(crate) fn table(header: &[&str], rows: Vec<Vec<String>>) {
    say(&laid_out(header, rows));
}

/// A table in the house style.
pub(crate) fn laid_out(header: &[&str], mut rows: Vec<Vec<String>>) -> String {
    rows.insert(0, header.iter().map(|heading| (*heading).to_owned()).collect());
    // A terminal without a size reports a width of 0.
    let width = terminal_width().filter(|width| *width > 0);
    if let Some(text) = width.and_then(|width| narrow_table::wrapped(&rows, width.into())) {
        return text;
    }

    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(rows.remove(0)).add_rows(rows);
    table.trim_fmt()
}

/// Columns of the terminal that is written to, if it is one.
pub(crate) fn terminal_width() -> Option<u16> {
    Table::new().width()
}
