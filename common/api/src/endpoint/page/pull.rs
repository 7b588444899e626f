//! Pulls a model of the hub onto a machine that it fits, one at a time. A child process does it, which keeps downloads and their
//! parsers out of the server.

use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use axum::extract::{Extension, Path as UrlPath, State};
use axum::http::StatusCode;
use axum::response::Response;
use pomona_common::{ERROR_PREFIX, ModelName};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::Page;
use crate::access::operators::{NotOperator, Operator};
use crate::backend::Backend;
use crate::http::error::json_response;

/// The latest pull, as the page shows it.
#[derive(Debug, Default, Serialize)]
pub(super) struct Pull {
    model: Option<ModelName>,
    is_running: bool,
    is_cancelled: bool,
    progress: Value,
    error: Option<String>,
    /// The child ends when this is closed, so also with this process.
    #[serde(skip)]
    input: Option<PipeWriter>,
}

pub(super) async fn start<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    Extension(operator): Extension<Option<Operator>>,
    UrlPath(model): UrlPath<String>,
) -> Result<Response, NotOperator> {
    operator.ok_or(NotOperator::NoSession)?;
    let refused = |status, why: &str| Ok(json_response(status, &json!({ "error": why })));
    let model = match model.parse::<ModelName>() {
        Ok(model) => model,
        Err(error) => return refused(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let (reader, writer) = match io::pipe() {
        Ok(pipe) => pipe,
        Err(error) => return refused(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    };
    let has_begun = page.pull.send_if_modified(|pull| {
        if pull.is_running {
            return false;
        }
        *pull = Pull { model: Some(model.clone()), is_running: true, input: Some(writer), ..Pull::default() };
        true
    });
    if !has_begun {
        return refused(StatusCode::CONFLICT, "another pull is running on this machine");
    }
    let (state, shown) = (page.state.clone(), page.pull.clone());
    std::thread::spawn(move || {
        let error = run(&state, &model, reader, &shown).err().map(|error| error.to_string());
        shown.send_modify(|pull| (pull.is_running, pull.error) = (false, error));
    });
    Ok(json_response(StatusCode::ACCEPTED, &json!({})))
}

pub(super) async fn cancel<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    Extension(operator): Extension<Option<Operator>>,
) -> Result<Response, NotOperator> {
    operator.ok_or(NotOperator::NoSession)?;
    page.pull.send_modify(|pull| {
        if let Some(mut input) = pull.input.take().filter(|_| pull.is_running) {
            // The line tells a cancellation from the end of this process.
            let _ = input.write_all(b"\n");
            pull.is_cancelled = true;
        }
    });
    Ok(json_response(StatusCode::ACCEPTED, &json!({})))
}

fn run(state: &Path, model: &ModelName, input: PipeReader, shown: &watch::Sender<Pull>) -> io::Result<()> {
    let mut child = Command::new(crate::own_program()?)
        .args(["pull-for-page", model.as_str()])
        .env("POMONA_STATE", state)
        .env("POMONA_LOG", "off")
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(output) = child.stdout.take() {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            shown.send_modify(|pull| pull.progress = serde_json::from_str(&line).unwrap_or_default());
        }
    }
    let ended = child.wait_with_output()?;
    if ended.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&ended.stderr);
    match errors.trim().strip_prefix(ERROR_PREFIX) {
        Some(why) => Err(io::Error::other(why)),
        None if shown.borrow().is_cancelled => Ok(()),
        None => Err(io::Error::other("the pull was interrupted: pull again to resume it")),
    }
}
