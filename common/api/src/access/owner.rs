//! The secret with which a caller without a key shows that it runs as the owner of the state folder. Every account on
//! a machine reaches its loopback ports.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use pomona_common::{StateFolder, durable};
use sha2::{Digest, Sha256};

use super::operators::random_secret;

/// The request header with the [secret](owner_secret), for lists of jobs. The team's port also takes the secret as a key.
pub const OWNER_HEADER: &str = "x-pomona-owner";

/// Reads the secret of a state folder, and draws it if there is none.
///
/// # Errors
/// The state folder cannot be written.
pub fn owner_secret(state: &Path) -> io::Result<String> {
    if let Some(secret) = stored(state) {
        return Ok(secret);
    }
    let secret = random_secret()?;
    durable::write(&StateFolder::new(state).owner_secret(), &secret)?;
    Ok(secret)
}

/// Whether one of these tokens is the secret. Compares digests, so that the time tells nothing about the secret.
pub(crate) async fn has_secret(state: Arc<Path>, shown: Vec<String>) -> bool {
    if shown.is_empty() {
        return false;
    }
    let secret = tokio::task::spawn_blocking(move || stored(&state)).await.ok().flatten();
    secret.is_some_and(|secret| shown.iter().any(|token| Sha256::digest(token) == Sha256::digest(&secret)))
}

fn stored(state: &Path) -> Option<String> {
    let secret = fs::read_to_string(StateFolder::new(state).owner_secret()).ok()?;
    Some(secret.trim().to_owned()).filter(|secret| !secret.is_empty())
}
