//! Asks the user for confirmation.

use std::io::{BufRead, IsTerminal, Read, Write};

use anyhow::{bail, ensure};

/// Whether a person sees a question and can answer it. Scripts of releases pass no `--yes`, and must not be asked.
pub(crate) fn can_ask(json: bool) -> bool {
    !json
        && std::io::stdin().is_terminal()
        && std::io::stdout().is_terminal()
        && std::io::stderr().is_terminal()
}

/// States a consequence, and fails unless the user accepts it.
pub(crate) fn confirm(consequence: &str) -> anyhow::Result<()> {
    require_yes(&format!("{consequence}\nContinue? [y/N] "))
}

/// Asks before a command's first change, and fails unless the user agrees.
pub(crate) fn require_yes(question: &str) -> anyhow::Result<()> {
    ensure!(confirmed(question)?, "cancelled: nothing was changed");
    Ok(())
}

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
