//! The route table: every path that an endpoint exposes, with its role.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteRow {
    pub method: &'static str,
    pub path: &'static str,
    /// [`EVERYBODY`], [`LOOPBACK`] or [`OPERATOR`].
    pub open_to: &'static str,
    /// What it does beyond reading.
    pub effect: &'static str,
}

pub(crate) const EVERYBODY: &str = "everybody";
/// Needs an API key, unless the endpoint listens on loopback and no proxy has marked the request.
const LOOPBACK: &str = "loopback";
/// Needs a session that `pomona page` has opened.
const OPERATOR: &str = "operator";

pub(crate) const METRICS: &str = "/metrics";

pub const ROUTES: &[RouteRow] = &[
    row("GET", "/healthz", EVERYBODY, "none"),
    row("GET", "/health", EVERYBODY, "none"),
    row("GET", METRICS, LOOPBACK, "none"),
    row("GET", "/v1/ready", LOOPBACK, "none"),
    row("GET", "/v1/models", LOOPBACK, "none"),
    row("GET", "/v1/models/{*id}", LOOPBACK, "none"),
    row("GET", "/v1/batch/stats", LOOPBACK, "none"),
    row("POST", "/v1/chat/completions", LOOPBACK, "generates"),
    row("POST", "/v1/completions", LOOPBACK, "generates"),
    row("POST", "/infill", LOOPBACK, "generates"),
    row("POST", "/v1/embeddings", LOOPBACK, "generates"),
    row("POST", "/v1/rerank", LOOPBACK, "generates"),
    row("POST", "/v2/rerank", LOOPBACK, "generates"),
    row("POST", "/rerank", LOOPBACK, "generates"),
    row("POST", "/v1/responses", LOOPBACK, "generates"),
    row("POST", "/v1/messages", LOOPBACK, "generates"),
    row("POST", "/v1/messages/count_tokens", LOOPBACK, "none"),
    row("POST", "/v1/files", LOOPBACK, "stores"),
    row("GET", "/v1/files", LOOPBACK, "none"),
    row("GET", "/v1/files/{id}", LOOPBACK, "none"),
    row("DELETE", "/v1/files/{id}", LOOPBACK, "deletes"),
    row("GET", "/v1/files/{id}/content", LOOPBACK, "none"),
    row("POST", "/v1/batches", LOOPBACK, "generates"),
    row("GET", "/v1/batches", LOOPBACK, "none"),
    row("GET", "/v1/batches/{id}", LOOPBACK, "none"),
    row("POST", "/v1/batches/{id}/cancel", LOOPBACK, "cancels"),
    row("POST", "/v1/messages/batches", LOOPBACK, "generates"),
    row("GET", "/v1/messages/batches", LOOPBACK, "none"),
    row("GET", "/v1/messages/batches/{id}", LOOPBACK, "none"),
    row("DELETE", "/v1/messages/batches/{id}", LOOPBACK, "deletes"),
    row("POST", "/v1/messages/batches/{id}/cancel", LOOPBACK, "cancels"),
    row("GET", "/v1/messages/batches/{id}/results", LOOPBACK, "none"),
    row("GET", "/{class}/v1/models", LOOPBACK, "none"),
    row("GET", "/{class}/v1/models/{*id}", LOOPBACK, "none"),
    row("POST", "/{class}/v1/chat/completions", LOOPBACK, "generates"),
    row("POST", "/{class}/v1/completions", LOOPBACK, "generates"),
    row("POST", "/{class}/v1/embeddings", LOOPBACK, "generates"),
    row("POST", "/{class}/v1/rerank", LOOPBACK, "generates"),
    row("POST", "/{class}/v2/rerank", LOOPBACK, "generates"),
    row("POST", "/{class}/rerank", LOOPBACK, "generates"),
    row("POST", "/{class}/v1/responses", LOOPBACK, "generates"),
    row("POST", "/{class}/v1/messages", LOOPBACK, "generates"),
    row("POST", "/{class}/v1/messages/count_tokens", LOOPBACK, "none"),
    row("POST", "/{class}/v1/files", LOOPBACK, "stores"),
    row("GET", "/{class}/v1/files", LOOPBACK, "none"),
    row("GET", "/{class}/v1/files/{id}", LOOPBACK, "none"),
    row("DELETE", "/{class}/v1/files/{id}", LOOPBACK, "deletes"),
    row("GET", "/{class}/v1/files/{id}/content", LOOPBACK, "none"),
    row("POST", "/{class}/v1/batches", LOOPBACK, "generates"),
    row("GET", "/{class}/v1/batches", LOOPBACK, "none"),
    row("GET", "/{class}/v1/batches/{id}", LOOPBACK, "none"),
    row("POST", "/{class}/v1/batches/{id}/cancel", LOOPBACK, "cancels"),
    row("POST", "/{class}/v1/messages/batches", LOOPBACK, "generates"),
    row("GET", "/{class}/v1/messages/batches", LOOPBACK, "none"),
    row("GET", "/{class}/v1/messages/batches/{id}", LOOPBACK, "none"),
    row("DELETE", "/{class}/v1/messages/batches/{id}", LOOPBACK, "deletes"),
    row("POST", "/{class}/v1/messages/batches/{id}/cancel", LOOPBACK, "cancels"),
    row("GET", "/{class}/v1/messages/batches/{id}/results", LOOPBACK, "none"),
    row("GET", "/api/version", LOOPBACK, "none"),
    row("GET", "/api/tags", LOOPBACK, "none"),
    row("GET", "/api/ps", LOOPBACK, "none"),
    row("POST", "/api/show", LOOPBACK, "none"),
    row("POST", "/api/chat", LOOPBACK, "generates"),
    row("POST", "/api/generate", LOOPBACK, "generates"),
    row("POST", "/api/embed", LOOPBACK, "generates"),
    row("POST", "/api/embeddings", LOOPBACK, "generates"),
    row("POST", "/api/pull", LOOPBACK, "none"),
    row("POST", "/api/push", LOOPBACK, "none"),
    row("POST", "/api/create", LOOPBACK, "none"),
    row("POST", "/api/blobs/{*id}", LOOPBACK, "none"),
    row("POST", "/api/copy", LOOPBACK, "none"),
    row("DELETE", "/api/delete", LOOPBACK, "none"),
    row("GET", "/", EVERYBODY, "none"),
    row("GET", "/page/files/{*id}", EVERYBODY, "none"),
    row("POST", "/page/session", EVERYBODY, "redeems a secret"),
    row("DELETE", "/page/session", EVERYBODY, "ends its own session"),
    row("GET", "/page/events", LOOPBACK, "none"),
    row("GET", "/page/root", LOOPBACK, "none"),
    row("POST", "/page/markdown", LOOPBACK, "none"),
    row("GET", "/page/admin/aliases", OPERATOR, "none"),
    row("GET", "/page/admin/attention", OPERATOR, "none"),
    row("GET", "/page/admin/batches", OPERATOR, "none"),
    row("GET", "/page/admin/clouds", OPERATOR, "none"),
    row("GET", "/page/admin/former-keys", OPERATOR, "none"),
    row("GET", "/page/admin/gates", OPERATOR, "none"),
    row("GET", "/page/admin/history/{series}/{span_s}", OPERATOR, "none"),
    row("GET", "/page/admin/keys", OPERATOR, "none"),
    row("GET", "/page/admin/keys/{key}/invitation", OPERATOR, "none"),
    row("GET", "/page/admin/losses", OPERATOR, "none"),
    row("GET", "/page/admin/nodes/{node}/batches", OPERATOR, "none"),
    row("GET", "/page/admin/nodes/{node}/history/{series}/{span_s}", OPERATOR, "none"),
    row("GET", "/page/admin/plan", OPERATOR, "none"),
    row("GET", "/page/admin/plan/explain/{*id}", OPERATOR, "none"),
    row("GET", "/page/admin/presence", OPERATOR, "none"),
    row("GET", "/page/admin/shedding", OPERATOR, "none"),
    row("GET", "/page/admin/plan/moves", OPERATOR, "none"),
    row("GET", "/page/admin/status", OPERATOR, "none"),
    row("GET", "/page/admin/usage", OPERATOR, "none"),
    row("GET", "/page/admin/usage/series/{since_s}/{step_s}", OPERATOR, "none"),
    row("GET", "/page/admin/whoami", OPERATOR, "none"),
    row("POST", "/page/pulls/{*id}", OPERATOR, "downloads"),
    row("DELETE", "/page/pulls", OPERATOR, "none"),
    row("POST", "/page/search", OPERATOR, "none"),
    row("PATCH", "/page/admin/aliases", OPERATOR, "changes"),
    row("DELETE", "/page/admin/copies/{*id}", OPERATOR, "deletes"),
    row("PUT", "/page/admin/stops/{*id}", OPERATOR, "changes"),
    row("POST", "/page/admin/batches/{id}/cancellation", OPERATOR, "changes"),
    row("DELETE", "/page/admin/gates/tickets/{number}", OPERATOR, "changes"),
    row("POST", "/page/admin/keys", OPERATOR, "changes"),
    row("DELETE", "/page/admin/keys/{key}", OPERATOR, "changes"),
    row("POST", "/page/admin/keys/{key}/rotation", OPERATOR, "changes"),
    row("PATCH", "/page/admin/models/{*id}", OPERATOR, "changes"),
    row("PATCH", "/page/admin/nodes/{node}", OPERATOR, "changes"),
    row("DELETE", "/page/admin/nodes/{node}", OPERATOR, "deletes"),
    row("PUT", "/page/admin/nodes/{node}/availability", OPERATOR, "changes"),
    row("POST", "/page/admin/nodes/{node}/approval", OPERATOR, "changes"),
    row("PUT", "/page/admin/nodes/{node}/comfort", OPERATOR, "changes"),
    row("POST", "/page/admin/nodes/{node}/eviction", OPERATOR, "changes"),
    row("PUT", "/page/admin/nodes/{node}/lease", OPERATOR, "changes"),
    row("POST", "/page/admin/tokens", OPERATOR, "changes"),
];

const fn row(
    method: &'static str,
    path: &'static str,
    open_to: &'static str,
    effect: &'static str,
) -> RouteRow {
    RouteRow { method, path, open_to, effect }
}

/// Whether a path belongs to the Batch or Files API, with or without a class before it.
pub(crate) fn is_batch_api(path: &str) -> bool {
    let rest = path.split_once("/v1/").map_or("", |(_, rest)| rest);
    ["files", "batches", "messages/batches"].iter().any(|root| rest.starts_with(root))
}

/// Whether a path of a node only reports that machine's own state.
pub(crate) fn is_about_machine(path: &str) -> bool {
    [METRICS, "/v1/ready", "/v1/batch/stats"].contains(&path)
}

/// Whether a path needs no key on any endpoint.
pub(crate) fn is_open(path: &str) -> bool {
    let mut open = ROUTES.iter().filter(|row| row.open_to == EVERYBODY);
    open.any(|row| row.path.strip_suffix("{*id}").map_or(row.path == path, |folder| path.starts_with(folder)))
}
