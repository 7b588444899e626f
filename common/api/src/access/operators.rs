//! Operators' sessions on the page.
//!
//! `pomona page` proves that it runs as the owner of the state folder by writing an invitation there. The browser trades
//! its secret, once, for a token. The token travels in a header, not a cookie, so other pages cannot forge a request.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::{Mutex, MutexGuard};
use pomona_clocks::wall_s;
use pomona_common::{StateFolder, hex};
use sha2::{Digest, Sha256};

use crate::http::error::{Dialect, ErrorReply};
use crate::http::server::{FromThisMachine, OverTls};

const TOKEN_HEADER: &str = "x-pomona-session";
const INVITATION_TTL: Duration = Duration::from_secs(120);
const SESSION_TTL_S: u64 = 12 * 3600;
/// A further session ends the oldest one.
const MAX_SESSIONS: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Operators(Mutex<VecDeque<Operator>>);

#[derive(Debug, Clone)]
pub(crate) struct Operator {
    /// The user of the shell, for the audit log.
    pub(crate) name: String,
    token_hash: String,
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

impl Operators {
    /// Trades an invitation's secret for the token of a new session.
    pub(crate) fn sign_in(&self, state: &Path, secret: &str) -> Option<String> {
        let path = invitation(state, secret);
        let name = fs::read_to_string(&path).ok().filter(|_| is_fresh(&path))?;
        // Of two requests with one secret, only one removes the file.
        fs::remove_file(path).ok()?;
        let token = random_secret().ok()?;
        let mut sessions = self.sessions();
        sessions.push_front(Operator {
            name,
            token_hash: hash(token.as_bytes()),
            expires_s: wall_s() + SESSION_TTL_S,
        });
        sessions.truncate(MAX_SESSIONS);
        Some(token)
    }

    /// The operator of a request, or `None` if it claims no session.
    pub(crate) fn authenticate(&self, request: &Request) -> Result<Option<Operator>, NotOperator> {
        let Some(token) = request.headers().get(TOKEN_HEADER) else {
            return Ok(None);
        };
        check_source(request)?;
        self.find(&hash(token.as_bytes())).map(Some).ok_or(NotOperator::NoSession)
    }

    pub(crate) fn is_signed_in(&self, operator: &Operator) -> bool {
        self.find(&operator.token_hash).is_some()
    }

    fn find(&self, token_hash: &str) -> Option<Operator> {
        let is_it = |session: &&Operator| session.token_hash == token_hash && session.expires_s > wall_s();
        self.sessions().iter().find(is_it).cloned()
    }

    fn sessions(&self) -> MutexGuard<'_, VecDeque<Operator>> {
        self.0.lock()
    }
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
    use std::time::SystemTime;

    use axum::body::Body;

    use super::*;

    #[test]
    fn login_secret_is_single_use_and_expires() {
        let (state, operators) = (tempfile::tempdir().unwrap(), Operators::default());
        let [fresh, old] = [(); 2].map(|()| invite_operator(state.path(), "ops").unwrap());
        let file = fs::File::open(invitation(state.path(), &old)).unwrap();
        file.set_modified(SystemTime::now() - INVITATION_TTL).unwrap();
        let signs_in = [&fresh, &fresh, &old, "../invitations"]
            .map(|secret| operators.sign_in(state.path(), secret).is_some());
        assert_eq!(signs_in, [true, false, false, false]);
    }

    #[test]
    fn session_requires_the_local_page_origin() {
        let (state, operators) = (tempfile::tempdir().unwrap(), Operators::default());
        let secret = invite_operator(state.path(), "ops").unwrap();
        let token = operators.sign_in(state.path(), &secret).unwrap();
        let refusal = |token: &str, origin: &str, is_local: bool| {
            let request = Request::post("/").header("host", "localhost:7711").header("origin", origin);
            let request = if is_local { request.extension(FromThisMachine) } else { request };
            operators.authenticate(&request.header(TOKEN_HEADER, token).body(Body::empty()).unwrap()).err()
        };
        let own = "http://localhost:7711";
        assert_eq!(refusal(&token, own, true), None);
        assert_eq!(refusal(&secret, own, true), Some(NotOperator::NoSession));
        assert_eq!(refusal(&token, own, false), Some(NotOperator::Foreign));
        assert_eq!(refusal(&token, "http://localhost:3000", true), Some(NotOperator::Foreign));
        for (origin, is_own) in [("https://localhost:7711", true), (own, false)] {
            let request = Request::post("/").extension(FromThisMachine).extension(OverTls);
            let request = request.header("host", "localhost:7711").header("origin", origin);
            assert_eq!(check_source(&request.body(Body::empty()).unwrap()).is_ok(), is_own);
        }
        operators.sessions()[0].expires_s = wall_s();
        assert_eq!(refusal(&token, own, true), Some(NotOperator::NoSession));
    }
}
