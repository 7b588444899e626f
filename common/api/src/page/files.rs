//! The page's files, compiled into the program.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

/// Allows nothing from other origins, and no way to turn text into markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! embed {
    ($name:literal) => {
        ($name, include_str!(concat!("../../page/", $name)))
    };
}

const FILES: &[(&str, &str)] = &[
    embed!("index.html"),
    embed!("icon.svg"),
    embed!("style.css"),
    embed!("main.js"),
    embed!("access.js"),
    embed!("actions.js"),
    embed!("api.js"),
    embed!("dom.js"),
    embed!("format.js"),
    embed!("join.js"),
    embed!("state.js"),
    embed!("status.js"),
    embed!("widgets.js"),
    embed!("views/batches.js"),
    embed!("views/chat.js"),
    embed!("views/connect.js"),
    embed!("views/keys.js"),
    embed!("views/macs.js"),
    embed!("views/models.js"),
    embed!("views/rented.js"),
    embed!("views/requests.js"),
    embed!("views/running.js"),
    embed!("views/timeline.js"),
    embed!("views/usage.js"),
    // The page shows the manual's own settings for each tool.
    ("clients.md", include_str!("../../../../docs/clients.md")),
];

pub(crate) async fn index() -> Response {
    file(Path("index.html".to_owned())).await
}

pub(super) async fn file(Path(name): Path<String>) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, *text).into_response()
}
