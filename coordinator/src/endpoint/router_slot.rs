//! The routers of the batch and admin APIs, which the backend calls although they hold the backend.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use parking_lot::RwLock;
use pomona_admin::{AdminError, ErrorCode};
use tower_service::Service;

/// Filled while the coordinator runs. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct RouterSlot(Arc<RwLock<Option<Router>>>);

/// Empties the slot when dropped, which breaks the cycle of references.
pub(crate) struct Attached(RouterSlot);

impl Drop for Attached {
    fn drop(&mut self) {
        self.0.set(None);
    }
}

impl RouterSlot {
    pub(crate) const EMPTY_REASON: &'static str = "the coordinator is starting or stopping: try again";

    pub(crate) fn attach(self, router: Router) -> Attached {
        self.set(Some(router));
        Attached(self)
    }

    fn set(&self, router: Option<Router>) {
        *self.0.write() = router;
    }

    /// `None` while the slot is empty.
    pub(crate) async fn call(&self, request: Request) -> Option<Response> {
        let mut router = self.0.read().clone()?;
        Some(router.call(request).await.into_response())
    }
}

/// The admin API for callers in this process, once the coordinator has started.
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
