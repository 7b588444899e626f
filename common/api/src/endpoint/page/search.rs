//! Searches for models. A child process does it, which keeps the hub's answers and their parsers out of the server.

use std::io;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use pomona_common::ERROR_PREFIX;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::Page;
use crate::access::operators::{NotOperator, Operator};
use crate::backend::Backend;
use crate::http::error::json_response;
use crate::request::body::read_small;

/// Children at one endpoint. An abandoned request ends its child.
pub(super) const MAX_SEARCHES: usize = 3;
/// Longer than the command's own limits together, and includes the wait for a turn.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Query {
    words: String,
    #[serde(rename = "for")]
    purpose: Option<String>,
}

pub(super) async fn search<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    Extension(operator): Extension<Option<Operator>>,
    request: Request,
) -> Result<Response, NotOperator> {
    operator.ok_or(NotOperator::NoSession)?;
    let refused = |status, why: &str| Ok(json_response(status, &json!({ "error": why })));
    let query: Query = match serde_json::from_slice(&read_small(request.into_body()).await) {
        Ok(query) => query,
        Err(error) => return refused(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let in_turn = async {
        let _turn = page.searches.acquire().await;
        run(&page.state, &query).await
    };
    let output = match tokio::time::timeout(TIMEOUT, in_turn).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return refused(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
        Err(_) => {
            return refused(StatusCode::SERVICE_UNAVAILABLE, "the search took too long: try again");
        }
    };
    match serde_json::from_slice::<Value>(&output.stdout) {
        Ok(results) if output.status.success() => Ok(json_response(StatusCode::OK, &results)),
        _ => {
            let errors = String::from_utf8_lossy(&output.stderr);
            let why = errors.lines().find_map(|line| line.strip_prefix(ERROR_PREFIX));
            refused(StatusCode::BAD_REQUEST, why.unwrap_or("the search was interrupted"))
        }
    }
}

async fn run(state: &Path, query: &Query) -> io::Result<Output> {
    let mut command = Command::new(crate::own_program()?);
    command
        .args(["--json", "model", "search"])
        .args(query.purpose.iter().map(|purpose| format!("--for={purpose}")))
        .arg("--")
        .arg(query.words.replace('\0', " "))
        .env("POMONA_STATE", state)
        .env("POMONA_LOG", "off")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command.output().await
}
