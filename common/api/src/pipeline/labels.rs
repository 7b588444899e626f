//! What identifies a request in the log, in the metrics and in the headers of its response.

use axum::body::Body;
use axum::http::{HeaderValue, Response};
use pomona_common::{AnswerSource, Class, ClassReason, ModelName, RequestId};
use tracing::Span;
use tracing::field::{Empty, display};

use crate::access::Caller;
use crate::telemetry::outcome::PendingOutcome;

/// Filled in as a request advances, so that a refusal has what was known by then.
#[derive(Debug)]
pub(crate) struct Labels {
    pub(crate) id: RequestId,
    /// Refused clients need the class too: batch has less room.
    pub(crate) class: Option<(Class, ClassReason)>,
    pub(crate) outcome: PendingOutcome,
    /// The headers that say what answers.
    maker: Vec<(&'static str, String)>,
}

impl Labels {
    pub(crate) const fn new(id: RequestId, outcome: PendingOutcome) -> Self {
        Self { id, class: None, outcome, maker: Vec::new() }
    }

    /// At the level of errors, so that a filter keeps it for every line that it lets through.
    pub(crate) fn span(&self, route: &'static str, caller: &Caller) -> Span {
        tracing::error_span!(
            "request",
            id = %self.id,
            route = route,
            key = caller.name(),
            task = Empty,
            model = Empty,
            class = Empty,
            target = Empty,
        )
    }

    pub(crate) fn set_source(&mut self, source: &AnswerSource, model: &ModelName, fingerprint: Option<&str>) {
        let (header, target) = match source {
            AnswerSource::Node(node) => ("x-pomona-node", node.to_string()),
            AnswerSource::Cloud(cloud) => ("x-pomona-cloud", cloud.to_string()),
        };
        Span::current().record("target", display(&target));
        self.maker = vec![(header, target)];
        self.maker.extend(source.node().map(|_| ("x-pomona-model", model.to_string())));
        self.maker.extend(fingerprint.map(|fingerprint| ("x-pomona-fingerprint", fingerprint.to_owned())));
    }

    pub(crate) fn attach(mut self, mut response: Response<Body>) -> Response<Body> {
        response.extensions_mut().insert(self.id);
        let mut headers = vec![("x-pomona-request-id", self.id.to_string())];
        if let Some((class, reason)) = self.class {
            headers.push(("x-pomona-class", class.to_string()));
            headers.push(("x-pomona-class-reason", reason.as_str().to_owned()));
        }
        headers.append(&mut self.maker);
        for (name, value) in headers {
            if let Ok(value) = HeaderValue::from_str(&value) {
                response.headers_mut().insert(name, value);
            }
        }
        response
    }
}

/// Also runs when the client leaves before there is a response.
impl Drop for Labels {
    fn drop(&mut self) {
        if let Some((class, _)) = self.class {
            self.outcome.set_class(class);
        }
    }
}
