//! Answers the commands of a machine without a coordinator, through this node's session with one.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::limits;
use pomona_common::protocol::control::StreamRequest;
use pomona_link::{LinkError, Session};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::coordinators::Coordinators;

/// Longest answer: the state of a cluster with hundreds of nodes.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;
/// Timeout for one request and its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of commands that are served concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// Serves the socket of a coordinator, which this machine lacks, until the stop.
pub(crate) async fn serve(socket: PathBuf, coordinators: Coordinators, stop: CancellationToken) {
    let listener = match listen(&socket) {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!(%error, "commands learn nothing of the cluster here"),
    };
    let mut asked = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if asked.len() < MAX_CONCURRENT_REQUESTS => {
                if let Ok((stream, _)) = accepted {
                    let coordinators = coordinators.clone();
                    asked.spawn(async move {
                        // Clients may disconnect early.
                        let _ = tokio::time::timeout(REQUEST_TIMEOUT, answer(stream, &coordinators)).await;
                    });
                }
            }
            _ = asked.join_next(), if !asked.is_empty() => {}
            () = stop.cancelled() => break,
        }
    }
    let _ = std::fs::remove_file(&socket);
}

fn listen(socket: &Path) -> io::Result<UnixListener> {
    // Left over from a process that was killed.
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn answer(mut stream: UnixStream, coordinators: &Coordinators) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < limits::HEADER_BYTES {
        if stream.read_buf(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let head = String::from_utf8_lossy(&head);
    let mut words = head.split(' ');
    let (status, body) = match (words.next(), words.next()) {
        (Some("GET"), Some(path)) => forward(coordinators, path).await,
        _ => refused(403, "this is changed on a machine with a coordinator"),
    };
    let response = format!(
        "HTTP/1.1 {status} -\r\ncontent-type: application/json\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.write_all(&body).await?;
    stream.shutdown().await
}

fn refused(status: u16, why: &str) -> (u16, Vec<u8>) {
    (status, json!({ "error": why }).to_string().into_bytes())
}

/// The nearest coordinator that answers.
async fn forward(coordinators: &Coordinators, path: &str) -> (u16, Vec<u8>) {
    let request = StreamRequest::AdminQuery(path.to_owned());
    let mut reachable = coordinators.reachable();
    reachable.sort_by_key(|coordinator| coordinator.rtt_us);
    let sessions = reachable.iter();
    let sessions = sessions.filter_map(|coordinator| coordinators.session(coordinator.number));
    let mut is_older = false;
    for session in sessions {
        if session.version() < request.since() {
            is_older = true;
            continue;
        }
        match ask(&session, &request).await {
            Ok(answer) => return answer,
            Err(error) => tracing::debug!(%error, "a coordinator shows nothing"),
        }
    }
    refused(
        503,
        if coordinators.is_revoked() {
            "this node was revoked: `pomona join TOKEN` lets the machine in again, as a new one"
        } else if is_older {
            "the cluster's coordinators run an older program that does not answer here: update them"
        } else {
            "no coordinator of the cluster is in reach"
        },
    )
}

async fn ask(session: &Session, request: &StreamRequest) -> Result<(u16, Vec<u8>), LinkError> {
    let mut answer = session.call(request, MAX_RESPONSE_BYTES).await?;
    if answer.len() < 2 {
        return Err(LinkError::Closed("an answer without a status".into()));
    }
    let body = answer.split_off(2);
    Ok((u16::from_be_bytes([answer[0], answer[1]]), body))
}
