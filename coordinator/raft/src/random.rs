//! Random ids of processes, proposals and snapshots' transfers.

use std::io;

use crate::error::RaftError;

pub(crate) fn random_id() -> Result<u128, RaftError> {
    let mut bits = [0; 16];
    getrandom::fill(&mut bits).map_err(|error| RaftError::Message(io::Error::other(error.to_string())))?;
    Ok(u128::from_le_bytes(bits))
}
