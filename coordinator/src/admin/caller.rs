//! An authorized request to the admin API. Every handler takes one, so none runs unchecked.

use std::ops::Deref;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use pomona_admin::access::{Caller, Role};
use pomona_admin::{Access, AdminError, Route, USER_HEADER};
use pomona_common::NodeId;

use super::{Admin, current};

pub(super) struct AdminCaller {
    admin: Admin,
    pub(super) origin: Caller,
    pub(super) role: Role,
    /// The author for the audit log: verified for a node, and as the shell reports it for a local user.
    pub(super) by: String,
}

impl AdminCaller {
    /// The calling node, if it may see only its own state.
    pub(super) fn rented_node(&self) -> Option<NodeId> {
        self.origin.node().filter(|_| self.role == Role::Rented)
    }
}

impl FromRequestParts<Admin> for AdminCaller {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, AdminError> {
        // Only code in this process can set an extension. The socket has checked its peer.
        let origin = parts.extensions.get::<Caller>().copied().unwrap_or(Caller::Local);
        let mut state = admin.backend.replica.known();
        if origin != Caller::Local {
            let route = parts.extensions.get::<Route>().ok_or_else(AdminError::unknown_route)?;
            // A coordinator that lags or is cut off must not honour a revoked grant.
            if matches!(route.access, Access::Operator | Access::OwnNode) {
                state = current(admin).await?;
            }
            origin.authorize(&state, route, parts.uri.path())?;
        }
        let user = parts.headers.get(USER_HEADER).and_then(|value| value.to_str().ok());
        Ok(Self {
            admin: admin.clone(),
            origin,
            role: origin.role(&state),
            by: origin.audit_name(&state).unwrap_or_else(|| user.unwrap_or_default().to_owned()),
        })
    }
}

impl Deref for AdminCaller {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}
