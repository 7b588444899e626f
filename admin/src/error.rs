//! The body of a failed request.

use std::fmt::Display;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};

/// Why a request failed. Clients branch on this, never on the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request is invalid.
    BadRequest,
    /// The caller may not use this endpoint.
    Forbidden,
    /// The request names an unknown node, key or model.
    NotFound,
    /// The coordinator has no such endpoint.
    UnknownRoute,
    /// The cluster's state forbids the change.
    Conflict,
    /// The request's body is over the endpoint's limit.
    TooLarge,
    /// The request is valid, but cannot be served now.
    Unavailable,
    /// The coordinators have no leader.
    NoQuorum,
    /// A node gets no response from any coordinator.
    Unreachable,
    /// A code of a newer version.
    #[serde(other)]
    Other,
}

impl ErrorCode {
    pub fn status(self) -> StatusCode {
        match self {
            Self::BadRequest => StatusCode::BAD_REQUEST,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NotFound | Self::UnknownRoute => StatusCode::NOT_FOUND,
            Self::Conflict => StatusCode::CONFLICT,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Unavailable | Self::NoQuorum | Self::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Other => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    fn of_status(status: StatusCode) -> Self {
        use ErrorCode::{BadRequest, Conflict, Forbidden, NotFound, TooLarge, Unavailable};
        let mut codes = [BadRequest, Forbidden, NotFound, Conflict, TooLarge, Unavailable].into_iter();
        codes.find(|code| code.status() == status).unwrap_or(Self::Other)
    }
}

/// A failed request, sent as `{"error": message, "code": code}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{message}")]
pub struct AdminError {
    #[serde(rename = "error")]
    pub message: String,
    pub code: ErrorCode,
}

impl AdminError {
    pub fn new(code: ErrorCode, message: impl Display) -> Self {
        let message = message.to_string();
        Self { message, code }
    }

    pub fn unknown_route() -> Self {
        Self::new(
            ErrorCode::UnknownRoute,
            "the coordinator does not know this request: update Pomona on its machine and restart it",
        )
    }

    /// Reads a failed response.
    pub fn from_response(status: StatusCode, body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Sent {
            error: String,
            code: Option<ErrorCode>,
        }
        let code = ErrorCode::of_status(status);
        match serde_json::from_slice::<Sent>(body) {
            Ok(sent) => Self::new(sent.code.unwrap_or(code), sent.error),
            Err(_) => Self::new(code, format!("{status}: {}", String::from_utf8_lossy(body).trim())),
        }
    }

    /// The JSON body.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl From<std::convert::Infallible> for AdminError {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        let headers = [(header::CONTENT_TYPE, "application/json")];
        (self.code.status(), headers, self.to_bytes()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_has_a_code() {
        for (status, body, code) in [
            (503, r#"{"error":"x","code":"no_quorum"}"#, ErrorCode::NoQuorum),
            (409, r#"{"error":"x"}"#, ErrorCode::Conflict),
            (404, r#"{"error":"x"}"#, ErrorCode::NotFound),
            (400, "Invalid URL", ErrorCode::BadRequest),
            (409, r#"{"error":"x","code":"new","more":1}"#, ErrorCode::Other),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(AdminError::from_response(status, body.as_bytes()).code, code, "{body}");
        }
    }
}
