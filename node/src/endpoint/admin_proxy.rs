//! The admin socket of a machine without a coordinator. Forwards each call over this node's sessions.

mod own_status;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use pomona_admin::attention::clocks::SET_CLOCK;
use pomona_admin::status::OWN_STATUS;
use pomona_admin::{AdminError, AdminSocket, ErrorCode, Route};
use pomona_common::limits;
use pomona_common::protocol::admin::AdminCall;
use pomona_common::protocol::join::{REVOKED, duplicate_message};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_dispatch::AcceptedCall;
use pomona_link::{CLOCKS_DIFFER, Session};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::coordinators::Coordinators;
pub(crate) use own_status::OwnStatus;

/// Wait for one coordinator while others remain. A live one is ready within a round trip.
const READY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time to find a live coordinator. A client's ping waits five seconds, and should get this node's error.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(4500);
/// Time limit for the head of a route that this version does not know.
const UNKNOWN_ROUTE_TIMEOUT: Duration = Duration::from_mins(1);

/// Serves the socket until the stop.
pub(crate) async fn serve(
    path: PathBuf,
    coordinators: Coordinators,
    own: OwnStatus,
    stop: CancellationToken,
) {
    let socket = match AdminSocket::bind(&path) {
        Ok(socket) => socket,
        Err(error) => {
            return tracing::warn!(%error, "cannot open the admin socket, so commands on this machine cannot reach the cluster");
        }
    };
    stop.run_until_cancelled(socket.serve(router(coordinators, own))).await;
    // A coordinator that has started here since has its own socket under this name.
    if std::os::unix::net::UnixStream::connect(&path).is_err() {
        let _ = std::fs::remove_file(&path);
    }
}

/// The admin API with this node's permissions.
fn router(coordinators: Coordinators, own: OwnStatus) -> Router {
    Router::new().fallback(answer).with_state((coordinators, own))
}

async fn answer(
    State((coordinators, own)): State<(Coordinators, OwnStatus)>,
    request: Request,
) -> Result<Response, AdminError> {
    let is_own = request.method() == Method::GET && request.uri().path() == OWN_STATUS.route.path;
    // A revoked node is not away: it gets the error that says so.
    if !is_own || coordinators.is_revoked() {
        return forward(coordinators, &own, request).await;
    }
    let status = serde_json::json!(own.read(&coordinators));
    Ok(pomona_api::json_response(StatusCode::OK, &status))
}

/// Why a coordinator gave no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Miss {
    /// The coordinator was not told to run the call.
    Silent,
    /// The coordinator was told to run the call, and may have.
    Interrupted,
}

impl Miss {
    fn allows_retry(self, is_read: bool) -> bool {
        is_read || self != Self::Interrupted
    }
}

async fn forward(
    coordinators: Coordinators,
    own: &OwnStatus,
    request: Request,
) -> Result<Response, AdminError> {
    let is_read = request.method() == Method::GET;
    let route = Route::find(request.method().as_str(), request.uri().path()).map(|(route, _)| route);
    let call =
        read_call(request, route.map_or(limits::ADMIN_BODY_BYTES, |route| route.max_body_bytes)).await?;
    let head_timeout = route.map_or(UNKNOWN_ROUTE_TIMEOUT, |route| route.timeout);
    let request = StreamRequest::Admin(Box::new(call));

    coordinators.redial().await;
    let mut budget = FAILOVER_TIMEOUT;
    let (mut misses, mut tried) = (Vec::new(), Vec::new());
    // Listed anew each time: a coordinator may have reconnected during the wait for another.
    while let [session, others @ ..] = &untried(&coordinators, &tried)[..] {
        let began = Instant::now();
        let attempt_timeout = if others.is_empty() { budget } else { budget.min(READY_TIMEOUT) };
        let miss = match send_call(session, &request, attempt_timeout, head_timeout).await {
            Ok(response) => return Ok(response),
            Err(miss) => miss,
        };
        misses.push((session.remote_address(), miss));
        tried.push(session.clone());
        budget = budget.saturating_sub(began.elapsed());
        if budget.is_zero() || !miss.allows_retry(is_read) {
            break;
        }
    }
    if coordinators.is_revoked() && misses.is_empty() {
        let why = format!(
            "{REVOKED}, so this machine is no longer in the cluster: run `pomona token create` on an operator's machine, and the line that it prints here"
        );
        return Err(AdminError::new(ErrorCode::Unreachable, why));
    }
    if coordinators.is_duplicate() && misses.is_empty() {
        return Err(AdminError::new(ErrorCode::Unreachable, duplicate_message()));
    }
    if let Some((cause, remedy)) = coordinators.version_problem().filter(|_| misses.is_empty()) {
        return Err(AdminError::new(ErrorCode::Unreachable, format!("{cause}: {remedy}")));
    }
    if let Some(address) = coordinators.with_other_clock().filter(|_| misses.is_empty()) {
        let why = format!("no session with the coordinator at {address}, as {CLOCKS_DIFFER}: {SET_CLOCK}");
        return Err(AdminError::new(ErrorCode::Unreachable, why));
    }
    if let Some(address) = coordinators.only_removed().filter(|_| misses.is_empty()) {
        let why = format!(
            "no coordinator responds but the one at {address}, which was removed from the cluster: start the others. \
             If they are lost for good, and that one replaces them, run `pomona node connect --forget-removals` here"
        );
        return Err(AdminError::new(ErrorCode::Unreachable, why));
    }
    if let Some(why) = own.network_denial().filter(|_| misses.is_empty()) {
        return Err(AdminError::new(ErrorCode::Unreachable, why));
    }
    Err(explain(&misses, &coordinators.known_addresses(), is_read))
}

/// Open sessions that a call has not tried, the nearest first.
fn untried(coordinators: &Coordinators, tried: &[Session]) -> Vec<Session> {
    let mut sessions = coordinators.open_sessions();
    sessions.retain(|session| tried.iter().all(|old| old.stable_id() != session.stable_id()));
    sessions
}

async fn read_call(request: Request, max_body_bytes: usize) -> Result<AdminCall, AdminError> {
    let (head, body) = request.into_parts();
    let body = timeout(limits::HEADER_READ_TIMEOUT, to_bytes(body, max_body_bytes)).await;
    let body = body.ok().and_then(Result::ok).ok_or_else(|| {
        let why = format!("the request's body is incomplete or over {max_body_bytes} bytes");
        AdminError::new(ErrorCode::TooLarge, why)
    })?;
    let last_event_id = head.headers.get("last-event-id");
    Ok(AdminCall {
        method: head.method.to_string(),
        path: head.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned(),
        body: body.to_vec(),
        last_event_id: last_event_id.and_then(|id| id.to_str().ok()?.parse().ok()),
    })
}

async fn send_call(
    session: &Session,
    request: &StreamRequest,
    attempt_timeout: Duration,
    head_timeout: Duration,
) -> Result<Response, Miss> {
    let accepted = AcceptedCall::offer(session, request, attempt_timeout).await;
    let response = accepted.ok_or(Miss::Silent)?.confirm(head_timeout).await;
    response.map_err(|_| Miss::Interrupted)
}

/// The error of a call without a response. `known` are the addresses that this node dials.
fn explain(misses: &[(SocketAddr, Miss)], known: &[SocketAddr], is_read: bool) -> AdminError {
    let unreachable = |why: String| AdminError::new(ErrorCode::Unreachable, why);
    let with = |wanted: &[Miss]| {
        let matching = misses.iter().filter(|(_, miss)| wanted.contains(miss));
        listed(matching.map(|(address, _)| address))
    };
    if let Some(at) = with(&[Miss::Interrupted]).filter(|_| !is_read) {
        return unreachable(format!(
            "the coordinator at {at} stopped responding during the change, so it may or may not have been applied: check the result before you repeat the command"
        ));
    }
    let unchanged = if is_read { "" } else { ", so nothing was changed" };
    if let Some(at) = with(&[Miss::Silent, Miss::Interrupted]) {
        return unreachable(format!(
            "the coordinator at {at} does not respond{unchanged}: check that its machine is awake and Pomona is running there"
        ));
    }
    let at = listed(known.iter()).map_or_default(|at| format!(" at {at}"));
    unreachable(format!(
        "no coordinator responds{at}{unchanged}: check the network, and that Pomona is running there"
    ))
}

fn listed<'a>(addresses: impl Iterator<Item = &'a SocketAddr>) -> Option<String> {
    let mut addresses: Vec<String> = addresses.map(ToString::to_string).collect();
    addresses.sort();
    addresses.dedup();
    (!addresses.is_empty()).then(|| addresses.join(" or "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_retried_only_if_no_coordinator_ran_it() {
        assert!(Miss::Silent.allows_retry(false));
        assert!(!Miss::Interrupted.allows_retry(false));
        assert!(Miss::Interrupted.allows_retry(true));
    }

    #[test]
    fn an_error_names_the_coordinator_and_the_outcome() {
        let [one, two] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        type Misses<'a> = &'a [(SocketAddr, Miss)];
        let cases: [(Misses<'_>, bool, &str); 4] = [
            (&[], false, "no coordinator responds at 127.0.0.1:1, so nothing was changed"),
            (&[(two, Miss::Silent)], false, ":2 does not respond, so nothing was changed"),
            (&[(one, Miss::Silent), (two, Miss::Interrupted)], false, "at 127.0.0.1:2 stopped responding"),
            (&[(two, Miss::Interrupted)], true, ":2 does not respond: check"),
        ];
        for (misses, is_read, expected) in cases {
            let message = explain(misses, &[one], is_read).message;
            assert!(message.contains(expected), "{message}");
        }
    }
}
