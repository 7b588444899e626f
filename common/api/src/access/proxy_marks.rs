//! Tells the requests that a proxy or tunnel passes on from those of the machine's owner, for keys and `node.share`.
//!
//! Only the names of headers count. Clients can forge their values, such as a client address of 127.0.0.1.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName};

use crate::http::server::FromThisMachine;

/// Caddy, ngrok, Cloudflare and Tailscale add such headers by default, and nginx when it is told to.
const MARK_PREFIX: &str = "x-forwarded-";
const OTHER_MARKS: [&str; 5] = ["forwarded", "via", "x-real-ip", "cf-connecting-ip", "true-client-ip"];

pub(crate) fn is_proxied(headers: &HeaderMap) -> bool {
    let mut names = headers.keys().map(HeaderName::as_str);
    names.any(|name| name.starts_with(MARK_PREFIX) || OTHER_MARKS.contains(&name))
}

/// Whether a request began on this machine, and has passed no proxy.
pub(crate) fn is_direct(request: &Request) -> bool {
    request.extensions().get::<FromThisMachine>().is_some() && !is_proxied(request.headers())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn only_an_unmarked_request_from_this_machine_is_the_owners() {
        for (is_local, header, expected) in [
            (true, "user-agent", true),
            (true, "x-forwarded-for", false),
            (false, "user-agent", false),
            (false, "x-forwarded-for", false),
        ] {
            let request = Request::get("/").header(header, "127.0.0.1");
            let request = if is_local { request.extension(FromThisMachine) } else { request };
            assert_eq!(is_direct(&request.body(Body::empty()).unwrap()), expected, "{is_local} {header}");
        }
    }
}
