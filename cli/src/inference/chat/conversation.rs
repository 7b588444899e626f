//! Answers message after message: from a line editor on a terminal, and otherwise one for each line.

use std::io::IsTerminal;

use pomona_cluster_config::Config;

use super::answer::{self, CtrlC, Interrupted, NoAnswer};
use super::editor::Editor;
use super::{ChatRequest, piped};
use crate::client::endpoint::{ApiError, Endpoint};
use crate::terminal::tables;

const COMMANDS: &str = "Ctrl-C ends an answer, /clear forgets the conversation, /bye ends the chat";

pub(super) fn run(
    config: &Config,
    endpoint: &Endpoint,
    mut request: ChatRequest,
    mut image_urls: Vec<String>,
) -> anyhow::Result<()> {
    let preamble = request.messages.len();
    let is_terminal = std::io::stdin().is_terminal();
    let ctrl_c = is_terminal.then(CtrlC::watch).transpose()?;
    let mut editor = is_terminal.then(Editor::open).transpose()?;
    if is_terminal {
        tables::inform(&format!("Chatting with {}.\n{COMMANDS}.", request.model));
    }
    loop {
        let message = match &mut editor {
            Some(editor) => editor.read()?,
            None => piped::line(std::io::stdin().lock())?,
        };
        let Some(message) = message else {
            return Ok(());
        };
        match message.trim() {
            "" => {}
            "/bye" | "/exit" => return Ok(()),
            "/clear" => request.messages.truncate(preamble),
            "/?" | "/help" => tables::inform(COMMANDS),
            _ => {
                request.ask(message, image_urls.clone());
                match answer::stream(config, endpoint, &request, ctrl_c.as_ref()) {
                    Ok(text) => {
                        image_urls.clear();
                        request.push("assistant", text);
                    }
                    Err(error) if error.is::<Interrupted>() => drop(request.messages.pop()),
                    // Refused images would come again with every message.
                    Err(error) if is_terminal && image_urls.is_empty() && refuses_one_message(&error) => {
                        request.messages.pop();
                        tables::complain(&error);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
    }
}

/// Whether another message may succeed, as after a paste beyond the context.
fn refuses_one_message(error: &anyhow::Error) -> bool {
    error.is::<NoAnswer>() || error.downcast_ref::<ApiError>().is_some_and(|error| !error.is_unknown_model())
}
