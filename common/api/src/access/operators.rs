//! Operators' sessions on the page.
//!
//! `pomona page` proves that it runs as the owner of the state folder by writing an invitation there. The browser trades
//! its secret, once, for a token. The token travels in a header, not a cookie, so other pages cannot forge a request.
//! A session is a file in the state folder, so it outlasts a restart.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use pomona_clocks::wall_s;
use pomona_common::{StateFolder, durable, hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::http::error::{Dialect, ErrorReply};
use crate::http::server::{FromThisMachine, OverTls};

const TOKEN_HEADER: &str = "x-pomona-session";
const INVITATION_TTL: Duration = Duration::from_mins(2);
const SESSION_TTL_S: u64 = 12 * 3600;
/// A further session ends the oldest one.
const MAX_SESSIONS: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct Operator {
    /// The user of the shell, for the audit log.
    pub(crate) name: String,
    /// The file of the session.
    file: PathBuf,
}

/// The contents of a session's file, whose name is the hash of its token.
#[derive(Debug, Serialize, Deserialize)]
struct Session {
    name: String,
    expires_s: u64,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotOperator {
    #[error("this link was used already or has expired: `pomona page` makes a new one")]
    NoInvitation,
    #[error("this needs an operator's session: `pomona page` opens one")]
    NoSession,
    #[error("operators' sessions work only on this machine, and only from the page itself")]
    Foreign,
}

/// Returns a secret that opens one session within two minutes, at any endpoint with this state folder.
///
/// # Errors
/// The state folder cannot be written.
pub fn invite_operator(state: &Path, name: &str) -> io::Result<String> {
    fs::create_dir_all(StateFolder::new(state).sign_in_invitations())?;
    for old in fs::read_dir(StateFolder::new(state).sign_in_invitations())?
        .flatten()
        .filter(|old| !is_fresh(&old.path()))
    {
        let _ = fs::remove_file(old.path());
    }
    let secret = random_secret()?;
    fs::write(invitation(state, &secret), name)?;
    Ok(secret)
}

/// Trades an invitation's secret for the token of a new session. It blocks.
pub(crate) fn sign_in(state: &Path, secret: &str) -> Option<String> {
    let path = invitation(state, secret);
    let name = fs::read_to_string(&path).ok().filter(|_| is_fresh(&path))?;
    // Of two requests with one secret, only one removes the file.
    fs::remove_file(path).ok()?;

    let folder = StateFolder::new(state).dashboard_sessions();
    fs::create_dir_all(&folder).ok()?;
    let mut files: Vec<_> = fs::read_dir(&folder).ok()?.flatten().map(|entry| entry.path()).collect();
    files.sort_by_cached_key(|file| Reverse(read_session(file).map(|session| session.expires_s)));
    for oldest in files.iter().skip(MAX_SESSIONS - 1) {
        let _ = fs::remove_file(oldest);
    }

    let token = random_secret().ok()?;
    let session = serde_json::to_vec(&Session { name, expires_s: wall_s() + SESSION_TTL_S }).ok()?;
    durable::write(&folder.join(hash(token.as_bytes())), session).ok()?;
    Some(token)
}

/// The file of the session that a request claims, or `None` if it claims none.
pub(crate) fn claimed_session(state: &Path, request: &Request) -> Result<Option<PathBuf>, NotOperator> {
    let Some(token) = request.headers().get(TOKEN_HEADER) else {
        return Ok(None);
    };
    check_source(request)?;
    Ok(Some(StateFolder::new(state).dashboard_sessions().join(hash(token.as_bytes()))))
}

impl Operator {
    /// Reads the file each time, so that a session ends at once in all processes of the machine.
    pub(crate) async fn of_session(file: PathBuf) -> Result<Self, NotOperator> {
        let read = move || read_session(&file).map(|session| Self { name: session.name, file });
        spawn_blocking(read).await.ok().flatten().ok_or(NotOperator::NoSession)
    }

    pub(crate) async fn is_signed_in(&self) -> bool {
        Self::of_session(self.file.clone()).await.is_ok()
    }

    pub(crate) async fn sign_out(self) -> io::Result<()> {
        let remove = move || {
            fs::remove_file(&self.file)?;
            self.file.parent().map_or(Ok(()), durable::sync)
        };
        spawn_blocking(remove).await?
    }
}

/// `None` once the session has ended.
fn read_session(file: &Path) -> Option<Session> {
    let session: Session = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    (session.expires_s > wall_s()).then_some(session)
}

/// Checks that a request comes from this machine and from the page's own origin.
pub(crate) fn check_source(request: &Request) -> Result<(), NotOperator> {
    let text = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
    let is_tls = request.extensions().get::<OverTls>().is_some();
    let is_same_origin = match text("origin") {
        Some(origin) => origin
            .strip_prefix(if is_tls { "https://" } else { "http://" })
            .is_some_and(|host| Some(host) == text("host")),
        // Browsers leave it out of reads from the same origin.
        None => request.method() == Method::GET,
    };
    let is_local = request.extensions().get::<FromThisMachine>().is_some();
    (is_local && is_same_origin).then_some(()).ok_or(NotOperator::Foreign)
}

impl IntoResponse for NotOperator {
    fn into_response(self) -> Response {
        let status = match self {
            Self::NoInvitation | Self::NoSession => StatusCode::UNAUTHORIZED,
            Self::Foreign => StatusCode::FORBIDDEN,
        };
        ErrorReply::new(status, "not_operator", self.to_string()).respond(Dialect::OpenAi)
    }
}

fn invitation(state: &Path, secret: &str) -> PathBuf {
    StateFolder::new(state).sign_in_invitations().join(hash(secret.as_bytes()))
}

fn is_fresh(invitation: &Path) -> bool {
    let written = fs::metadata(invitation).and_then(|file| file.modified());
    written.is_ok_and(|at| at.elapsed().unwrap_or_default() < INVITATION_TTL)
}

pub(super) fn random_secret() -> io::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

fn hash(secret: &[u8]) -> String {
    hex::encode(Sha256::digest(secret))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::SystemTime;

    use axum::body::Body;

    use super::*;

    fn new_token(state: &Path) -> String {
        sign_in(state, &invite_operator(state, "ops").unwrap()).unwrap()
    }

    async fn operator(
        state: &Path,
        token: &str,
        origin: &str,
        is_local: bool,
    ) -> Result<Operator, NotOperator> {
        let request = Request::post("/").header("host", "localhost:7711").header("origin", origin);
        let request = if is_local { request.extension(FromThisMachine) } else { request };
        let file = claimed_session(state, &request.header(TOKEN_HEADER, token).body(Body::empty()).unwrap())?;
        Operator::of_session(file.unwrap()).await
    }

    const OWN: &str = "http://localhost:7711";

    #[test]
    fn login_secret_is_single_use_and_expires() {
        let state = tempfile::tempdir().unwrap();
        let [fresh, old] = [(); 2].map(|()| invite_operator(state.path(), "ops").unwrap());
        let file = fs::File::open(invitation(state.path(), &old)).unwrap();
        file.set_modified(SystemTime::now() - INVITATION_TTL).unwrap();
        let signs_in =
            [&fresh, &fresh, &old, "../invitations"].map(|secret| sign_in(state.path(), secret).is_some());
        assert_eq!(signs_in, [true, false, false, false]);
    }

    #[tokio::test]
    async fn session_requires_the_local_page_origin() {
        let state = tempfile::tempdir().unwrap();
        let secret = invite_operator(state.path(), "ops").unwrap();
        let token = sign_in(state.path(), &secret).unwrap();
        for (token, origin, is_local, refusal) in [
            (&token, OWN, true, None),
            (&secret, OWN, true, Some(NotOperator::NoSession)),
            (&token, OWN, false, Some(NotOperator::Foreign)),
            (&token, "http://localhost:3000", true, Some(NotOperator::Foreign)),
        ] {
            assert_eq!(operator(state.path(), token, origin, is_local).await.err(), refusal);
        }
        for (origin, is_own) in [("https://localhost:7711", true), (OWN, false)] {
            let request = Request::post("/").extension(FromThisMachine).extension(OverTls);
            let request = request.header("host", "localhost:7711").header("origin", origin);
            assert_eq!(check_source(&request.body(Body::empty()).unwrap()).is_ok(), is_own);
        }
    }

    #[tokio::test]
    async fn session_is_a_private_file_without_its_token_until_it_expires_or_signs_out() {
        let state = tempfile::tempdir().unwrap();
        let state = state.path();
        let [first, second, third] = [(); 3].map(|()| new_token(state));
        let expiring = operator(state, &first, OWN, true).await.unwrap();
        let stored = format!("{} {}", expiring.file.display(), fs::read_to_string(&expiring.file).unwrap());
        assert!(!stored.contains(&first), "{stored}");
        assert_eq!(fs::metadata(&expiring.file).unwrap().permissions().mode() & 0o777, 0o600);

        let ended = Session { name: "ops".to_owned(), expires_s: wall_s() };
        fs::write(&expiring.file, serde_json::to_vec(&ended).unwrap()).unwrap();
        assert!(!expiring.is_signed_in().await);
        operator(state, &second, OWN, true).await.unwrap().sign_out().await.unwrap();
        assert_eq!(operator(state, &second, OWN, true).await.err(), Some(NotOperator::NoSession));
        assert_eq!(operator(state, &third, OWN, true).await.unwrap().name, "ops");

        for _ in 0..MAX_SESSIONS {
            new_token(state);
        }
        assert_eq!(fs::read_dir(StateFolder::new(state).dashboard_sessions()).unwrap().count(), MAX_SESSIONS);
    }
}
