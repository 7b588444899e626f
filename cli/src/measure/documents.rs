//! Writes tickets and reports to the terminal or to a file.

use std::fs::File;
use std::io::{BufWriter, ErrorKind, Write};
use std::path::Path;

use anyhow::{Context, anyhow, bail};
use clap::ValueEnum;
use pomona_report::document::{Cell, Document, Table, heading, printable};

use crate::arguments::{Format, Output};
use crate::terminal::tables;

/// `usual` is the format unless an option or the file's ending names one.
pub(crate) fn write(
    mut document: Document,
    output: &Output,
    json: bool,
    usual: Format,
) -> anyhow::Result<()> {
    let missing = output.table.as_ref().map(|name| document.keep_table(name));
    let missing = missing.transpose().map_err(anyhow::Error::msg)?.unwrap_or_default();
    let format = match (output.format.or(json.then_some(Format::Json)), &output.file) {
        (Some(format), _) => format,
        (None, None) => usual,
        (None, Some(file)) => Format::from_str(&file.extension().unwrap_or_default().to_string_lossy(), true)
            .map_err(|_| anyhow!("end the file's name in .md, .html, .json or .csv, or give --format"))?,
    };
    let content = match format {
        Format::Text => plain(&document),
        Format::Markdown => document.markdown(),
        Format::Html => document.html(),
        Format::Json => format!("{:#}\n", document.json()),
        Format::Csv => {
            document.mark_rows_incomplete(&missing);
            document.csv()?
        }
    };
    let Some(path) = &output.file else {
        tables::put(&content);
        return Ok(());
    };
    write_new(path, |file| Ok(file.write_all(content.as_bytes())?))?;
    tables::say(&format!("Wrote {}. {}", path.display(), printable(&document.summary)));
    Ok(())
}

/// Leaves no partial file behind.
pub(crate) fn write_new<T>(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let failed = || format!("cannot write {}", path.display());
    let file = match File::create_new(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            bail!("{}: it exists already; choose another name, or delete it", failed())
        }
        created => created.with_context(failed)?,
    };
    let mut file = BufWriter::new(file);
    let written = write(&mut file).and_then(|value| Ok(file.flush().map(|()| value)?));
    written.inspect_err(|_| drop(std::fs::remove_file(path))).with_context(failed)
}

fn plain(document: &Document) -> String {
    let mut out = format!("{}\n\n", printable(&document.title));
    for table in document.filled_tables() {
        out += &format!("{}\n{}\n\n", heading(table.name), laid_out(table));
    }
    out.extend(document.notes.iter().map(|note| printable(note) + "\n"));
    // Last, where a terminal leaves it in view.
    out + "\n" + &printable(&document.summary) + "\n"
}

/// Saves width: columns without any value are left out, and headings have a word a line.
fn laid_out(table: &Table) -> String {
    let is_filled = |column: &&str| {
        table.rows.iter().flatten().any(|(name, cell)| name == column && *cell != Cell::Empty)
    };
    let columns: Vec<&str> = table.columns().filter(is_filled).collect();
    let headings: Vec<String> =
        columns.iter().map(|column| heading(column).to_uppercase().replace(' ', "\n")).collect();
    let rows = table.rows.iter().map(|row| {
        let cells = row.iter().filter(|(column, _)| columns.contains(column));
        cells.map(|(_, cell)| cell.readable()).collect()
    });
    tables::laid_out(&headings.iter().map(String::as_str).collect::<Vec<_>>(), rows.collect())
}
