//! A router that the backend calls, although the router holds the backend.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use parking_lot::RwLock;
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
