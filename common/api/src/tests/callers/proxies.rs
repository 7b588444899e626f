//! Requests that a proxy or tunnel passes on to an endpoint on loopback.

use std::path::Path;
use std::sync::Arc;

use super::{call_with, endpoint, key, keyed_routes};
use crate::tests::scripted;
use crate::{Access, Backend, ROUTES, RouteRow, Tenancy};

type Headers<'a> = &'a [(&'a str, &'a [u8])];

const MARK: (&str, &[u8]) = ("x-forwarded-for", b"192.0.2.7");
const OWN_HOST: (&str, &[u8]) = ("host", b"localhost:7710");
const PUBLIC_HOST: (&str, &[u8]) = ("host", b"pomona.example.com");

fn route(path: &str) -> &'static RouteRow {
    ROUTES.iter().find(|row| row.path == path).unwrap()
}

async fn list_models<B: Backend>(backend: &Arc<B>, shown: Option<&str>, headers: Headers<'_>) -> u16 {
    call_with(backend, route("/v1/models"), shown, headers).await.0
}

#[tokio::test]
async fn a_proxied_request_needs_a_key_on_every_route() {
    let backend = endpoint(false, Tenancy::Team, &[]);
    for row in keyed_routes() {
        for shown in [None, Some("wrong")] {
            let (status, text) = call_with(&backend, row, shown, &[OWN_HOST, MARK]).await;
            let has_advice = text.contains("proxy or tunnel") && text.contains("pomona key create");
            assert!(status == 401 && has_advice, "{shown:?} {row:?}: {status} {text}");
        }
    }
    assert!(backend.requests.lock().unwrap().is_empty());

    let valid = key(1).to_string();
    for path in ["/v1/chat/completions", "/metrics"] {
        assert_eq!(
            call_with(&backend, route(path), Some(&valid), &[PUBLIC_HOST, MARK]).await.0,
            200,
            "{path}"
        );
        assert_eq!(call_with(&backend, route(path), Some("none"), &[OWN_HOST]).await.0, 200, "{path}");
    }
}

#[tokio::test]
async fn a_mark_counts_whatever_its_value() {
    let backend = endpoint(false, Tenancy::Team, &[]);
    let marks: [Headers<'_>; 13] = [
        &[("X-Forwarded-For", b"")],
        &[("x-forwarded-for", b"\xff\xfe")],
        &[("x-forwarded-for", b"127.0.0.1")],
        &[("x-forwarded-for", b"::1, 127.0.0.1")],
        &[("x-forwarded-for", b""), ("x-forwarded-for", b"127.0.0.1")],
        &[MARK, ("connection", b"x-forwarded-for")],
        &[("x-forwarded-host", b"localhost")],
        &[("x-forwarded-proto", b"https")],
        &[("forwarded", b"for=127.0.0.1;host=localhost")],
        &[("via", b"1.1 Caddy")],
        &[("x-real-ip", b"127.0.0.1")],
        &[("cf-connecting-ip", b"192.0.2.7")],
        &[("true-client-ip", b"192.0.2.7")],
    ];
    for mark in marks {
        for host in [OWN_HOST, PUBLIC_HOST] {
            assert_eq!(list_models(&backend, None, &[mark, &[host]].concat()).await, 401, "{mark:?}");
        }
    }
}

#[tokio::test]
async fn a_mark_opens_no_operators_route_and_admits_no_other_site() {
    let backend = endpoint(false, Tenancy::Team, &[]);
    let valid = key(1).to_string();
    let forged: Headers<'_> =
        &[OWN_HOST, ("x-forwarded-for", b"127.0.0.1"), ("origin", b"http://localhost:7710")];
    // Requests of this test have no connection, so they count as another machine's.
    assert_eq!(call_with(&backend, route("/page/session"), None, forged).await.0, 403);
    assert_eq!(call_with(&backend, route("/page/admin/keys"), Some(&valid), forged).await.0, 401);
    assert_eq!(list_models(&backend, Some(&valid), &[MARK, ("sec-fetch-site", b"cross-site")]).await, 403);
}

#[tokio::test]
async fn revoking_the_last_key_opens_nothing() {
    let backend = endpoint(false, Tenancy::Team, &[]);
    backend.access().learn(|ring| ring.keys.clear());
    assert_eq!(list_models(&backend, None, &[OWN_HOST, MARK]).await, 401);
    assert_eq!(list_models(&backend, None, &[OWN_HOST]).await, 200);
}

#[tokio::test]
async fn a_rented_machine_serves_no_proxied_request_once_the_cluster_has_a_key() {
    let backend = endpoint(false, Tenancy::Rented { needs_keys: false }, &[]);
    backend.access().note_key();
    for row in keyed_routes() {
        let (status, text) = call_with(&backend, row, None, &[MARK]).await;
        assert!(status == 401 && text.contains("team's own machines"), "{row:?}: {status} {text}");
    }
    assert_eq!(list_models(&backend, None, &[]).await, 200);
}

#[tokio::test]
async fn where_a_mark_needs_no_key_it_does_not_admit_a_foreign_host() {
    for (has_key, proxies_need_keys) in [(false, true), (true, false)] {
        let access = Access::new(false, 1).with_proxies_need_keys(proxies_need_keys);
        if has_key {
            access.note_key();
        }
        let mut backend = scripted(Ok(Vec::new()));
        Arc::get_mut(&mut backend).unwrap().base.access = access;

        assert_eq!(list_models(&backend, None, &[OWN_HOST, MARK]).await, 200);
        assert_eq!(
            list_models(&backend, None, &[OWN_HOST, MARK, ("origin", b"http://other.test")]).await,
            403
        );
        let (status, text) = call_with(&backend, route("/v1/models"), None, &[PUBLIC_HOST, MARK]).await;
        let remedies =
            ["pomona key create", "X-Forwarded-For", "security.require_keys", "pomona listen --http"];
        assert!(status == 403 && remedies.iter().all(|remedy| text.contains(remedy)), "{status} {text}");
    }
}

#[tokio::test]
async fn the_manuals_nginx_block_marks_requests_and_waits_for_long_answers() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/guides/networks.md");
    let page = std::fs::read_to_string(page).unwrap();
    let block = page.split_once("```nginx\n").unwrap().1.split_once("```").unwrap().0;
    assert!(block.contains("proxy_read_timeout 1h;"), "nginx's default cuts answers at 60 s");

    // The prefix is optional, so the mark must not depend on it.
    let lines = block.lines().filter(|line| !line.contains("Prefix"));
    let names = lines.filter_map(|line| line.trim().strip_prefix("proxy_set_header ")?.split(' ').next());
    let mut headers: Vec<_> = names.map(|name| (name, PUBLIC_HOST.1)).collect();
    // A browser sends this over plain HTTP, without `Sec-Fetch-Site`.
    headers.push(("origin", b"http://pomona.example.com"));

    let backend = endpoint(false, Tenancy::Team, &[]);
    assert_eq!(list_models(&backend, None, &headers).await, 401);
    assert_eq!(list_models(&backend, Some(&key(1).to_string()), &headers).await, 200);
    assert_eq!(call_with(&backend, route("/"), None, &headers).await.0, 200);
}
