//! Keeps a model's text from steering a terminal, whose sequences can set the clipboard or hide text.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use pomona_report::document::steers_terminal;

/// The text for this stream. A pipe or a file gets it unchanged.
pub(crate) fn for_stream<'a>(stream: &impl IsTerminal, text: &'a str) -> Cow<'a, str> {
    if stream.is_terminal() { without_controls(text).into() } else { text.into() }
}

/// Copies a file of answers to standard output.
pub(crate) fn print_file(mut file: impl Read) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if !out.is_terminal() {
        io::copy(&mut file, &mut out)?;
        return out.flush();
    }
    for line in BufReader::new(file).split(b'\n') {
        writeln!(out, "{}", without_controls(&String::from_utf8_lossy(&line?)))?;
    }
    Ok(())
}

/// Each character is judged alone, so a sequence that arrives in pieces cannot pass.
fn without_controls(text: &str) -> String {
    text.replace(|character| steers_terminal(character) && !matches!(character, '\n' | '\t'), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_line_breaks_and_tabs_reach_a_terminal() {
        for (text, shown) in [
            ("a\u{1b}]52;c;aGk=\u{7}b", "a]52;c;aGk=b"),
            ("\u{9b}8m\u{9d}0;", "8m0;"),
            ("failed\rpassed\u{8}\u{7f}\u{202e}", "failedpassed"),
            ("a\r\n\tü 👩‍💻", "a\n\tü 👩‍💻"),
        ] {
            assert_eq!(without_controls(text), shown);
            assert_eq!(for_stream(&tempfile::tempfile().unwrap(), text), text);
        }
    }
}
