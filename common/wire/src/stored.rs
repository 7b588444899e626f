//! Bytes of a value that is stored, not sent: Raft entries, votes and snapshots carry their own
//! version byte in front.

use std::borrow::Cow;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::WireError;

/// Newest version of stored values. Coordinators also name it to each other as the version of their sessions.
///
/// | version | brought by | what |
/// |---|---|---|
/// | 13 | 8ce983d | aliases of models (`Command::SetAliases`) |
/// | 14 | cc023d3 | changes of a machine's kind (`Command::SetRole`) |
/// | 15 | df85ce6 | overrides of sampling defaults (`Command::SetSampling`) |
/// | 16 | 96b5511, 39d8ef8 | operator grants (`Command::GrantOperator`, `RevokeOperator`, `OpenOperatorToken`), drains that nodes begin (`Command::SetOwnDrain`), audit records of pulls, removals and `listen` (`Command::NoOp`) |
/// | 17 | 1abee52 | files and jobs of the batch APIs (`Command::Batch`) |
/// | 18 | 69635de3, 2c56051f | join tokens for several nodes (`Command::OpenMultiUseToken`), addresses at which coordinators dial machines (`Command::SetDial`) |
/// | 19 | e8b7719e to c49bb21e | updates of models (`Command::UpdateModel`), models that cut long inputs (`SetTruncation`), batch jobs that stay with their machine (`RetireCoordinator`, `GiveBatchesToCoordinator`), lost segments (`BatchCommand::DropSegments`), restores (`BeginEpoch`, `ReadmitNode`); the journal |
/// | 20 | 348f1cc6 | stopped models (`Command::StopModel`, `ResumeModel`) |
/// | 21 | feb0bb53, 60f85424, aab123f3 | grants for the machines of former coordinators (`Command::GrantFormerCoordinator`), default reasoning efforts (in `SetSampling`); between coordinators, the call that opens the team's endpoint (`OPEN_ENDPOINT_CODE`) |
/// | 22 | 64868c94 | skipped numbers of coordinators (`Command::SkipCoordinatorNumbers`); between coordinators, the calls that ask whether one is retired, or has a quorum (`REMOVAL_CODE`, `QUORUM_CODE`) |
/// | 23 | 24ce4933, 07cd7533 | uses of models that a wrong clock dated (`Command::CapUses`), prolonged keys (`ProlongKey`) |
/// | 24 | d0a97ee8 | weights that are not public (`Command::MarkUnpublished`); the ends of earlier epochs |
/// | 25 | 4d3a4d1c | removed models that keep their pools (`Command::RetireModel`) |
pub const VERSION: u8 = 25;
/// Oldest version of a coordinator that gets a session. Values that need no later one carry it.
pub const OLDEST_PEER: u8 = 23;
/// Oldest version that is read. State folders of 0.1.0 have tags and layouts from 3 up.
const OLDEST: u8 = 3;

/// Fields that versions added at the end of a value: their bytes when empty, the oldest first.
pub type Added<'a> = &'a [(u8, &'a [u8])];

/// Encodes a value that every connected coordinator reads.
///
/// # Errors
/// The value cannot be encoded.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, WireError> {
    encode_since(value, OLDEST_PEER)
}

/// Encodes a value that a program of version `since` reads, and older ones do not.
///
/// # Errors
/// The value cannot be encoded.
pub fn encode_since<T: Serialize>(value: &T, since: u8) -> Result<Vec<u8>, WireError> {
    let mut bytes = vec![since.max(OLDEST_PEER)];
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .map_err(WireError::Encode)?;
    Ok(bytes)
}

/// Decodes a stored value with one layout in all readable versions.
///
/// # Errors
/// A newer version, bytes that are not the value, or bytes left over.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_grown(bytes, &[])
}

/// Decodes a stored value that has grown at its end.
///
/// # Errors
/// As [`decode`].
pub fn decode_grown<T: DeserializeOwned>(bytes: &[u8], added: Added<'_>) -> Result<T, WireError> {
    let [version, payload @ ..] = bytes else {
        return Err(WireError::Truncated);
    };
    if *version < OLDEST {
        return Err(WireError::TooOld { got: *version, oldest: OLDEST });
    }
    if *version > VERSION {
        return Err(WireError::Version { got: *version, known: VERSION });
    }
    let missing = added.iter().filter(|(by, _)| by > version);
    let missing: Vec<u8> = missing.flat_map(|(_, bytes)| *bytes).copied().collect();
    let payload =
        if missing.is_empty() { Cow::Borrowed(payload) } else { Cow::Owned([payload, &missing].concat()) };
    let config =
        bincode::config::standard().with_limit::<{ 4 * pomona_common::limits::RAFT_SNAPSHOT_BYTES }>();
    let (value, used) = bincode::serde::decode_from_slice(&payload, config).map_err(WireError::Decode)?;
    if used != payload.len() {
        return Err(WireError::TrailingBytes(payload.len() - used));
    }
    Ok(value)
}
