//! Errors of the batch APIs, with their statuses and codes.

use std::io;

use axum::http::StatusCode;
use axum::response::Response;
use pomona_api::ErrorReply;
use pomona_common::{BatchDialect, Failure};
use pomona_raft::RaftError;

use crate::batches::blobs::BlobError;

/// Time after which a client may retry: an election or a short upload is over by then.
const RETRY_AFTER_S: u64 = 5;

#[derive(Debug)]
pub(super) struct Error(pub(super) Box<ErrorReply>);

impl Error {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        let reply = ErrorReply::new(status, code, message);
        Self(Box::new(match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                reply.with_retry_after(RETRY_AFTER_S)
            }
            _ => reply,
        }))
    }

    pub(super) fn with_parameter(self, name: &str) -> Self {
        Self(Box::new((*self.0).with_parameter(name)))
    }

    pub(super) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    /// The cluster's state forbids the change. Not 409, which the SDKs retry.
    pub(super) fn refused(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "batch_refused", message)
    }

    pub(super) fn too_large(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "request_too_large", message)
    }

    pub(super) fn internal(cause: impl std::fmt::Display) -> Self {
        let message = format!("the coordinator failed: {cause}");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", message)
    }

    pub(super) fn respond(&self, dialect: BatchDialect) -> Response {
        self.0.respond(dialect.into())
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self(Box::new(ErrorReply::from(&failure)))
    }
}

impl From<BlobError> for Error {
    fn from(error: BlobError) -> Self {
        let code = match error {
            BlobError::DiskFull => "disk_full",
            BlobError::Unavailable(_) => "file_unavailable",
            BlobError::Lost => "file_lost",
            BlobError::Io(_) => "internal_error",
        };
        let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self::new(status, code, error.to_string())
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        BlobError::from(error).into()
    }
}

impl From<RaftError> for Error {
    fn from(error: RaftError) -> Self {
        let code = match error {
            RaftError::Unknown => "outcome_unknown",
            _ => "no_quorum",
        };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sdks_are_told_to_retry_only_what_may_pass() {
        let describe = |error: Error| {
            let response = error.respond(BatchDialect::Anthropic);
            let has = |name: &str| response.headers().contains_key(name);
            (response.status().as_u16(), has("retry-after"), has("x-should-retry"))
        };
        assert_eq!(describe(RaftError::NoLeader.into()), (503, true, false));
        assert_eq!(describe(BlobError::DiskFull.into()), (507, false, true));
    }
}
