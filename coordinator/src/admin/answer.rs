//! Responses of the admin API: a JSON body, or an error with its status.

use std::fmt::Display;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

pub(super) type Answer = Result<Json, AdminError>;

/// The body of a successful response.
pub(super) struct Json(pub(super) Value);

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.0.to_string()).into_response()
    }
}

/// A failed request, sent as `{"error": message}`.
pub(super) struct AdminError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl AdminError {
    fn new(status: StatusCode, why: impl Display) -> Self {
        let message = why.to_string();
        Self { status, message }
    }
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.message }))).into_response()
    }
}

/// The request is invalid.
pub(super) fn bad_request(why: impl Display) -> AdminError {
    AdminError::new(StatusCode::BAD_REQUEST, why)
}

/// The request names an unknown node, key or model.
pub(super) fn not_found(why: impl Display) -> AdminError {
    AdminError::new(StatusCode::NOT_FOUND, why)
}

/// The cluster's state forbids the change.
pub(super) fn conflict(why: impl Display) -> AdminError {
    AdminError::new(StatusCode::CONFLICT, why)
}

/// The request is valid, but cannot be served now.
pub(super) fn unavailable(why: impl Display) -> AdminError {
    AdminError::new(StatusCode::SERVICE_UNAVAILABLE, why)
}
