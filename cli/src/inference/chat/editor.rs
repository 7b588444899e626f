//! The line editor of a conversation on a terminal. Its history stays in memory, so no message reaches the disk.

use std::io::IsTerminal;

use anyhow::Context;
use rustyline::error::ReadlineError;
use rustyline::{Behavior, Config, DefaultEditor};

use crate::terminal::tables;

pub(super) struct Editor(DefaultEditor);

impl Editor {
    pub(super) fn open() -> anyhow::Result<Self> {
        // Redirected output gets only the answers.
        let behavior = if std::io::stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm };
        let config = Config::builder().behavior(behavior).auto_add_history(true).build();
        DefaultEditor::with_config(config).map(Self).context("cannot use the terminal")
    }

    /// Reads a message, which may have pasted line breaks; `None` after Ctrl-D.
    pub(super) fn read(&mut self) -> anyhow::Result<Option<String>> {
        loop {
            tables::inform("");
            match self.0.readline(">>> ") {
                Ok(message) => return Ok(Some(message)),
                Err(ReadlineError::Eof) => return Ok(None),
                Err(ReadlineError::Interrupted) => tables::inform("Ctrl-D or /bye ends the chat."),
                Err(error) => return Err(error).context("cannot read from the terminal"),
            }
        }
    }
}
