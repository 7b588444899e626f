//! The page's files, compiled into the program.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

/// Allows nothing from other origins, and no way to turn text into markup or code. The hash is of the script in
/// `index.html`.
const POLICY: &str = "default-src 'none'; script-src 'self' 'sha256-f8WfsotXFeBiB3H1YIlrAkCVDiyiCyZQPuxwlbf/2TU='; \
    style-src 'self'; img-src 'self' data:; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! embed {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../page/", $name)))
    };
}

const FILES: &[(&str, &str)] = &[
    embed!("index.html"),
    embed!("icon.svg"),
    embed!("access.js"),
    embed!("actions.js"),
    embed!("api.js"),
    embed!("charts.js"),
    embed!("copy.js"),
    embed!("dom.js"),
    embed!("format.js"),
    embed!("join.js"),
    embed!("main.js"),
    embed!("state.js"),
    embed!("status.js"),
    embed!("style.css"),
    embed!("widgets.css"),
    embed!("widgets.js"),
    embed!("views/activity.css"),
    embed!("views/activity.js"),
    embed!("views/activity/events.js"),
    embed!("views/activity/filters.js"),
    embed!("views/activity/jobs.js"),
    embed!("views/activity/more.js"),
    embed!("views/activity/requests.js"),
    embed!("views/chat.css"),
    embed!("views/chat.js"),
    embed!("views/chat/answer.js"),
    embed!("views/chat/composer.js"),
    embed!("views/chat/conversation.js"),
    embed!("views/chat/images.js"),
    embed!("views/chat/markdown.js"),
    embed!("views/chat/parser.js"),
    embed!("views/chat/storage.js"),
    embed!("views/chat/turn.js"),
    embed!("views/connect.js"),
    embed!("views/connect/root.js"),
    embed!("views/keys.js"),
    embed!("views/keys/forms.js"),
    embed!("views/keys/names.js"),
    embed!("views/keys/usage.js"),
    embed!("views/macs.css"),
    embed!("views/macs.js"),
    embed!("views/macs/history.js"),
    embed!("views/macs/page.js"),
    embed!("views/macs/parts.js"),
    embed!("views/models.css"),
    embed!("views/models.js"),
    embed!("views/models/card.js"),
    embed!("views/models/chooser.js"),
    embed!("views/models/losses.js"),
    embed!("views/models/pull.js"),
    embed!("views/overview.css"),
    embed!("views/overview.js"),
    embed!("views/overview/attention.js"),
    embed!("views/overview/jobs.js"),
    embed!("views/overview/layout.js"),
    embed!("views/overview/map.js"),
    embed!("views/overview/today.js"),
    embed!("views/overview/traffic.js"),
    // The page shows the manual's own settings for each tool.
    ("clients.md", include_str!("../../../../../docs/guides/clients.md")),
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

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn no_path_leaves_the_prefix_of_a_proxy() {
        for (name, text) in FILES.iter().filter(|(name, _)| *name != "clients.md") {
            for opening in ['"', '`', '('] {
                for path in ["/page/", "/v1/", "/api/"] {
                    assert!(!text.contains(&format!("{opening}{path}")), "{name}: {path}");
                }
            }
        }
    }

    #[test]
    fn policy_allows_the_inline_script() {
        let (_, rest) = FILES[0].1.split_once("<script>").unwrap();
        let (script, _) = rest.split_once("</script>").unwrap();
        let hash = STANDARD.encode(Sha256::digest(script.as_bytes()));
        assert!(POLICY.contains(&format!("'sha256-{hash}'")), "{hash}");
    }
}
