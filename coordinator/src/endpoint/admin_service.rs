//! The admin API for callers in this process.

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use pomona_admin::{AdminError, ErrorCode};

use crate::endpoint::router_slot::{Attached, RouterSlot};

/// The router, once the coordinator has started.
#[derive(Clone, Default)]
pub(crate) struct AdminService(RouterSlot);

impl AdminService {
    pub(crate) fn attach(self, router: Router) -> Attached {
        self.0.attach(router)
    }

    /// For the page, which cannot name this type.
    pub(crate) fn into_router(self) -> Router {
        Router::new().fallback(move |request: Request| async move { self.call(request).await })
    }

    pub(crate) async fn call(&self, request: Request) -> Response {
        let unavailable =
            || AdminError::new(ErrorCode::Unavailable, RouterSlot::EMPTY_REASON).into_response();
        self.0.call(request).await.unwrap_or_else(unavailable)
    }
}
