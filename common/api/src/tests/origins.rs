//! Requests of web pages that come without `Sec-Fetch-Site`.

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use tower_service::Service;

use super::scripted;
use crate::Access;

#[tokio::test]
async fn without_keys_only_local_pages_applications_and_listed_origins_are_served() {
    let mut backend = scripted(Ok(Vec::new()));
    let access = Access::new(false, 1).with_origins(&["https://listed.test".to_owned()]);
    Arc::get_mut(&mut backend).unwrap().base.access = access.clone();
    let mut router = crate::router(backend, Path::new("unused"), Router::new());
    for (origin, is_key_required, status) in [
        ("http://other.test", false, 403),
        ("https://localhost.other.test:7710", false, 403),
        ("null", false, 403),
        ("https://listed.test", false, 200),
        ("http://0.0.0.0:7710", false, 200),
        ("http://[::1]", false, 200),
        ("http://tauri.localhost", false, 200),
        ("vscode-webview://abc", false, 200),
        ("file://", false, 200),
        ("http://other.test", true, 200),
    ] {
        access.set_required(is_key_required);
        let request = Request::get("/healthz").header("host", "0.0.0.0:7710").header("origin", origin);
        let response = router.call(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status().as_u16(), status, "{origin}");
    }
}
