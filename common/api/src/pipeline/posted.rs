//! Extracts what the handlers of POST requests share, and reads the body.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, Response};
use axum::routing::{MethodRouter, post};
use pomona_common::Class;

use crate::access::Caller;
use crate::backend::Backend;
use crate::http::error::{Dialect, ErrorReply};
use crate::request::body::RequestBody;

/// A POST request, apart from its body.
pub(crate) struct Posted<B> {
    pub(crate) backend: Arc<B>,
    pub(crate) caller: Caller,
    /// The endpoint's class, if it serves only one.
    pub(crate) class: Option<Class>,
    pub(crate) headers: HeaderMap,
}

/// A route whose handler gets the whole body. A body that cannot be read is refused in `dialect`.
pub(crate) fn post_route<B: Backend, R: Future<Output = Response<Body>> + Send + 'static>(
    dialect: Dialect,
    handler: impl FnOnce(Posted<B>, RequestBody) -> R + Clone + Send + Sync + 'static,
) -> MethodRouter<Arc<B>> {
    post(
        move |State(backend): State<Arc<B>>,
              Extension(caller): Extension<Caller>,
              class: Option<Extension<Class>>,
              headers: HeaderMap,
              body: Body| async move {
            let body = match RequestBody::read(&headers, body).await {
                Ok(body) => body,
                Err(failure) => return ErrorReply::of_body(&failure).respond(dialect),
            };
            let class = class.map(|Extension(class)| class);
            handler(Posted { backend, caller, class, headers }, body).await
        },
    )
}
