//! The cluster's page: its files, its live events, and operators' actions. The browser's side is in `common/api/page`.

mod admin;
mod events;
mod files;
mod markdown;
mod pull;
mod root;
mod search;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing::{MethodFilter, delete, get, on, post};
use pomona_common::StateFolder;
use serde_json::json;
use tokio::sync::{Semaphore, watch};

use crate::access::operators::{self, NotOperator, Operator, check_source};
use crate::backend::Backend;
use crate::http::error::json_response;
use crate::http::routes::ROUTES;
use crate::request::body::read_small;
pub(crate) use files::index;

/// Open pages at one endpoint. Operators count apart, so that others cannot keep them out.
const MAX_VIEWERS: usize = 64;
const MAX_OPERATORS: usize = 16;

/// Tells the coordinator's page where this machine's node answers, such as `http://127.0.0.1:7710`. The two may be
/// separate processes.
///
/// # Errors
/// The machine has no coordinator, or its state folder cannot be written.
pub fn publish_own_node(state: &Path, origin: &str, needs_key: bool) -> std::io::Result<()> {
    let node = json!({ "origin": origin, "needs_key": needs_key });
    std::fs::write(StateFolder::new(state).own_node_endpoint(), node.to_string())
}

struct Page<B> {
    backend: Arc<B>,
    /// The machine's state folder.
    state: PathBuf,
    /// The admin API.
    admin: Router,
    viewers: Arc<Semaphore>,
    operators: Arc<Semaphore>,
    markdown_threads: Arc<Semaphore>,
    searches: Semaphore,
    pull: watch::Sender<pull::Pull>,
}

pub(crate) fn routes<B: Backend>(backend: Arc<B>, state: &Path, admin: Router) -> Router<Arc<B>> {
    let mut router = Router::new()
        .route("/page/files/{*id}", get(files::file))
        .route("/page/session", post(sign_in::<B>).delete(sign_out))
        .route("/page/pulls/{*id}", post(pull::start::<B>))
        .route("/page/pulls", delete(pull::cancel::<B>))
        .route("/page/search", post(search::search::<B>))
        .route("/page/root", get(root::root::<B>))
        .route("/page/markdown", post(markdown::parse::<B>))
        .route("/page/events", get(events::events::<B>));
    for row in ROUTES.iter().filter(|row| row.path.starts_with(admin::PREFIX)) {
        if let Ok(Ok(method)) = row.method.parse::<Method>().map(MethodFilter::try_from) {
            router = router.route(row.path, on(method, admin::forward::<B>));
        }
    }
    router.with_state(Arc::new(Page {
        backend,
        state: state.to_owned(),
        admin,
        viewers: Arc::new(Semaphore::new(MAX_VIEWERS)),
        operators: Arc::new(Semaphore::new(MAX_OPERATORS)),
        markdown_threads: Arc::new(Semaphore::new(markdown::THREADS)),
        searches: Semaphore::new(search::MAX_SEARCHES),
        pull: watch::Sender::default(),
    }))
}

async fn sign_in<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    request: Request,
) -> Result<Response, NotOperator> {
    check_source(&request)?;
    let body = read_small(request.into_body()).await;
    let secret: String = serde_json::from_slice(&body).unwrap_or_default();
    let token =
        tokio::task::spawn_blocking(move || operators::sign_in(&page.state, &secret)).await.ok().flatten();
    Ok(json_response(StatusCode::OK, &json!({ "token": token.ok_or(NotOperator::NoInvitation)? })))
}

/// A session that has ended already is no error.
async fn sign_out(axum::Extension(operator): axum::Extension<Option<Operator>>) -> Response {
    if let Some(operator) = operator
        && let Err(error) = operator.sign_out().await
    {
        let error = format!("cannot end the session: {error}");
        return json_response(StatusCode::INTERNAL_SERVER_ERROR, &json!({ "error": error }));
    }
    axum::response::IntoResponse::into_response(StatusCode::NO_CONTENT)
}
