//! The routes of the Batch and Files APIs, up to the backend.

use std::net::Ipv4Addr;
use std::path::Path;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use pomona_common::limits;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tower_service::Service;

use super::scripted;
use crate::http::routes::is_batch_api;
use crate::{Backend, HttpServer, ROUTES, listen};

async fn send(router: &mut Router, method: &str, path: &str) -> (u16, Value) {
    let request = Request::builder().method(method).uri(path);
    let request = request.header("host", "localhost:1").header("authorization", "Bearer sk-dummy");
    let response = router.call(request.body(Body::empty()).unwrap()).await.unwrap();
    let status = response.status().as_u16();
    let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, serde_json::from_slice(&bytes).unwrap())
}

#[tokio::test]
async fn every_batch_route_needs_a_key_and_reaches_the_backend_without_class_or_credentials() {
    let backend = scripted(Ok(Vec::new()));
    let mut router = crate::router(backend.clone(), Path::new("unused"), Router::new());
    let rows: Vec<_> = ROUTES.iter().filter(|row| is_batch_api(row.path)).collect();
    assert_eq!(rows.len(), 30);
    for row in rows {
        let pattern = format!("{}?limit=2", row.path.replace("{id}", "x"));
        let path = pattern.replace("{class}", "batch");
        backend.access().set_required(false);
        let (status, answer) = send(&mut router, row.method, &path).await;
        let call = json!({
            "method": row.method,
            "path": pattern.replace("/{class}", ""),
            "headers": [],
            "key": null,
            "base_url": "http://localhost:1",
        });
        if row.method == "GET" && !row.path.contains("{id}") {
            assert_eq!((status, answer["type"] == "error"), (403, path.contains("messages")), "{path}");
        } else {
            assert_eq!((status, &answer["call"]), (200, &call), "{answer}");
        }
        backend.access().set_required(true);
        let (status, answer) = send(&mut router, row.method, &path).await;
        assert_eq!((status, answer["type"] == "error"), (401, path.contains("messages")), "{path}");
    }
}

#[tokio::test]
async fn a_large_upload_passes_and_its_refusal_reaches_a_client_that_is_still_sending() {
    let backend = scripted(Ok(Vec::new()));
    let router = crate::router(backend.clone(), Path::new("unused"), Router::new());
    let listener = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let _server = HttpServer::start(listener, router, None);
    let body = vec![0; limits::CHAT_BODY_BYTES + 1];
    let length = body.len();
    for (is_key_required, expected) in
        [(false, format!("\"bytes\":{length}")), (true, "missing_api_key".into())]
    {
        backend.access().set_required(is_key_required);
        let mut client = TcpStream::connect(address).await.unwrap();
        let head = format!(
            "POST /v1/files HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
        );
        client.write_all(head.as_bytes()).await.unwrap();
        client.write_all(&body).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(&expected), "{response}");
    }
}
