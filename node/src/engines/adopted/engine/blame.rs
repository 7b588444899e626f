//! Tells a request that a server cannot answer from a server that answers nothing. Both give a status such as 500.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{TextPrompt, TextRequest};
use pomona_upstream::{Client, UpstreamError};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::engines::adopted::servers;

/// A server that takes longer for one token is busy. A direct request waits this long at most before it fails over.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TEXT: &str = "Hi";

/// Whether the failed request is at fault: its error may be its own, and the server answers a tiny request now.
pub(super) async fn is_of_request(
    error: &UpstreamError,
    client: &Client,
    failed: &TextRequest,
    model: &str,
) -> bool {
    if !may_be_of_request(error) {
        return false;
    }

    // A server that only chats has no route for embeddings, so the probe must be of another kind.
    let lacks_route = matches!(error, UpstreamError::Refused { status: 404 | 405 | 501, .. });
    let is_answered = async {
        if lacks_route {
            servers::load_model(client, failed.model.clone(), model).await.is_ok()
        } else {
            servers::read_answer(client, &probe_like(failed), model).await.is_ok()
        }
    };
    tokio::time::timeout(PROBE_TIMEOUT, is_answered).await.unwrap_or(false)
}

/// False for the errors of a busy or absent server, and for those that already name an invalid request.
fn may_be_of_request(error: &UpstreamError) -> bool {
    match error {
        _ if error.is_context_exceeded() => false,
        UpstreamError::Refused { status, .. } => !matches!(status, 400 | 408 | 413 | 422 | 429 | 503 | 504),
        UpstreamError::Garbage(_) | UpstreamError::BrokeOff => true,
        UpstreamError::CircuitOpen(_)
        | UpstreamError::Overloaded(_)
        | UpstreamError::Busy(_)
        | UpstreamError::RateLimited(_)
        | UpstreamError::Unreachable(_)
        | UpstreamError::Redirects(_)
        | UpstreamError::Silent(_)
        | UpstreamError::Filtered => false,
    }
}

/// A tiny request of the same kind, since a server may offer only that kind.
fn probe_like(failed: &TextRequest) -> TextRequest {
    let body = failed.body.as_deref().and_then(|body| serde_json::from_str(body).ok());
    let fields: BTreeMap<String, IgnoredAny> = body.unwrap_or_default();

    let is_chat = fields.contains_key("messages") || matches!(failed.prompt, TextPrompt::Chat(_));
    let prompt = if is_chat {
        TextPrompt::Chat(vec![("user".into(), PROBE_TEXT.into())])
    } else {
        TextPrompt::Text(PROBE_TEXT.into())
    };

    let body = if fields.contains_key("input") {
        Some(json!({ "input": PROBE_TEXT }))
    } else {
        fields.contains_key("documents").then(|| json!({ "query": PROBE_TEXT, "documents": [PROBE_TEXT] }))
    };
    TextRequest {
        body: body.map(|body| body.to_string().into()),
        ..TextRequest::new(failed.model.clone(), prompt, 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_or_absent_server_blames_no_request() {
        let refused = |status| UpstreamError::Refused { status, code: None, retry_after: None };
        for (error, expected) in [
            (refused(500), true),
            (refused(501), true),
            (UpstreamError::BrokeOff, true),
            (refused(429), false),
            (refused(503), false),
            (refused(504), false),
            (UpstreamError::Unreachable("refused".into()), false),
        ] {
            assert_eq!(may_be_of_request(&error), expected, "{error}");
        }
    }

    #[test]
    fn the_probe_is_of_the_failed_kind_and_has_none_of_its_text() {
        let probe = |body: &str| {
            let failed = TextRequest::new("m".parse().unwrap(), TextPrompt::Text("secret".into()), 500);
            probe_like(&TextRequest { body: Some(body.into()), ..failed })
        };

        assert_eq!(probe(r#"{"input":["secret"]}"#).body.as_deref(), Some(r#"{"input":"Hi"}"#));
        assert!(probe(r#"{"documents":["secret"]}"#).body.unwrap().contains(r#""documents":["Hi"]"#));
        assert_eq!(probe(r#"{"prompt":"secret"}"#).prompt, TextPrompt::Text("Hi".into()));
        let chat = probe(r#"{"messages":["secret"]}"#);
        assert!(matches!(chat.prompt, TextPrompt::Chat(_)) && chat.body.is_none() && chat.max_tokens == 1);
    }
}
