//! Asks the user for confirmation.

use std::io::{BufRead, IsTerminal, Read, Write};

use anyhow::bail;

/// Asks a yes-or-no question on the terminal.
pub(crate) fn confirmed(question: &str) -> anyhow::Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("this needs confirmation, and standard input is not a terminal: add --yes");
    }
    std::io::stderr().write_all(question.as_bytes())?;
    let mut answer = String::new();
    std::io::stdin().lock().take(16).read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
