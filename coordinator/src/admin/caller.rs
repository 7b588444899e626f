//! A request to the admin API, with the API's state and the user's name.

use std::convert::Infallible;
use std::ops::Deref;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use super::Admin;

/// Header with the user's name. It is not verified: the socket admits one system user, and the name is for people
/// working together.
const USER_HEADER: &str = "x-pomona-user";

pub(super) struct AdminCaller {
    admin: Admin,
    /// User's name, not verified.
    pub(super) by: String,
}

impl FromRequestParts<Admin> for AdminCaller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Infallible> {
        let user = parts
            .headers
            .get(USER_HEADER)
            .and_then(|value| value.to_str().ok());
        Ok(Self {
            admin: admin.clone(),
            by: user.unwrap_or_default().to_owned(),
        })
    }
}

impl Deref for AdminCaller {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}
