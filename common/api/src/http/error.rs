//! The one place that turns failures into HTTP: status, stable code, and the envelope of the client's protocol.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use pomona_common::failure::{GpuRefusal, InvalidCode};
use pomona_common::protocol::request_outcome::RequestOutcome;
use pomona_common::{BatchDialect, Failure};
use pomona_keys::Denied;
use serde_json::{Value, json};

/// Why a request is not answered.
#[derive(Debug)]
pub(crate) enum Refusal {
    Failed(Failure),
    Denied(Denied),
    /// The prompt exceeds the trained context, so no target is asked.
    TooLong {
        tokens: u32,
        /// The usable context, to which the client has to shorten it.
        context: u32,
        parameter: &'static str,
    },
}

impl Refusal {
    /// Whether the cluster is at fault, and not the request or its key.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Refusal::Failed(failure) if outcome_of(failure) != RequestOutcome::Rejected)
    }
}

/// How a failure is counted. Alerts watch [`RequestOutcome::Failed`], so only the cluster's own faults belong there.
pub(crate) fn outcome_of(failure: &Failure) -> RequestOutcome {
    match failure {
        Failure::Overloaded { .. } => RequestOutcome::Overloaded,
        Failure::GpuLimited(GpuRefusal { should_shorten: true, .. })
        | Failure::Invalid { .. }
        | Failure::UnknownModel { .. }
        | Failure::ContextExceeded { .. }
        | Failure::SlowReader
        | Failure::CrashesEngines { .. }
        | Failure::BadAnswer(_) => RequestOutcome::Rejected,
        Failure::GpuLimited(GpuRefusal { should_shorten: false, .. })
        | Failure::ModelNotLoaded { .. }
        | Failure::EngineLost
        | Failure::NodeLost
        | Failure::TimedOut { .. }
        | Failure::SpoiledAnswer
        | Failure::SuspectedPrompt
        | Failure::Internal { .. }
        | Failure::NoCloud { .. }
        | Failure::CloudLost { .. }
        | Failure::StepFailed { .. }
        | Failure::Unreachable { .. }
        | Failure::DuplicateNode { .. }
        | Failure::NodeNotReady { .. }
        | Failure::DeviceFailed { .. } => RequestOutcome::Failed,
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Refusal::Failed(failure)
    }
}

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Self {
        Refusal::Denied(denied)
    }
}

/// Format of error bodies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    OpenAi,
    Anthropic,
    Ollama,
}

impl Dialect {
    /// Before a request is read, its path tells the protocol.
    pub fn of_path(path: &str) -> Self {
        let path = path.trim_end_matches('/');
        if path == "/api" || path.starts_with("/api/") {
            Dialect::Ollama
        } else if path.ends_with("/messages")
            || path.ends_with("/messages/count_tokens")
            || path.contains("/v1/messages/batches")
        {
            Dialect::Anthropic
        } else {
            Dialect::OpenAi
        }
    }
}

impl From<BatchDialect> for Dialect {
    fn from(dialect: BatchDialect) -> Self {
        match dialect {
            BatchDialect::OpenAi => Self::OpenAi,
            BatchDialect::Anthropic => Self::Anthropic,
        }
    }
}

/// Why the same request may succeed later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryCause {
    /// A limit of its key is reached.
    Quota,
    /// The key's terms do not allow the request, until an operator changes them.
    Forbidden,
    Overloaded,
    /// Also a model or an alias that does not exist at the moment.
    ModelNotLoaded,
    /// The nodes that were asked have too little memory. It needs a usable context of so many tokens.
    TooSmall(u32),
    /// The nodes that were asked refuse its length for a while. The fields are those of [`GpuRefusal`].
    GpuLimit {
        tokens: u32,
        is_first: bool,
        has_ended_engine: bool,
    },
    NodeLost,
    /// The engine died, which the request may have caused.
    EngineLost,
    /// The engine stalled or failed a step, likewise.
    Interrupted,
}

impl RetryCause {
    fn of(failure: &Failure) -> Option<Self> {
        match failure {
            Failure::Overloaded { .. } => Some(Self::Overloaded),
            Failure::ModelNotLoaded { .. }
            | Failure::Unreachable { .. }
            | Failure::DuplicateNode { .. }
            | Failure::NodeNotReady { .. }
            | Failure::UnknownModel { .. } => Some(Self::ModelNotLoaded),
            Failure::ContextExceeded { tokens, context } => {
                Some(Self::TooSmall(context.saturating_add(1).max(*tokens)))
            }
            &Failure::GpuLimited(GpuRefusal { tokens, is_first, has_ended_engine, .. }) => {
                Some(Self::GpuLimit { tokens, is_first, has_ended_engine })
            }
            Failure::NodeLost | Failure::SlowReader => Some(Self::NodeLost),
            Failure::EngineLost => Some(Self::EngineLost),
            Failure::StepFailed { .. }
            | Failure::DeviceFailed { .. }
            | Failure::TimedOut { .. }
            | Failure::CloudLost { .. }
            | Failure::NoCloud { .. }
            | Failure::SpoiledAnswer
            | Failure::SuspectedPrompt
            | Failure::Internal { .. } => Some(Self::Interrupted),
            Failure::Invalid { .. } | Failure::BadAnswer(_) | Failure::CrashesEngines { .. } => None,
        }
    }

    fn of_denied(denied: &Denied) -> Option<Self> {
        match denied {
            Denied::Limited { .. } => Some(Self::Quota),
            Denied::Model(_) | Denied::Class(_) | Denied::TooMuch { .. } => Some(Self::Forbidden),
            Denied::Missing
            | Denied::Invalid
            | Denied::KeysNotReceived
            | Denied::Proxied { .. }
            | Denied::Metrics
            | Denied::Rented { .. } => None,
        }
    }
}

/// Marks the response of a transient error, for callers in this process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retryable {
    pub(crate) cause: RetryCause,
    pub(crate) after_s: Option<u64>,
}

/// An error as clients get it.
#[derive(Debug)]
pub struct ErrorReply {
    pub status: StatusCode,
    kind: &'static str,
    pub code: &'static str,
    pub parameter: Option<String>,
    pub message: String,
    /// Text that Anthropic's clients look for instead.
    anthropic_message: Option<Box<str>>,
    retry_after_s: Option<u32>,
    retry_cause: Option<RetryCause>,
}

impl ErrorReply {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        let kind = match status.as_u16() {
            429 => "rate_limit_error",
            502 | 503 => "service_unavailable_error",
            500.. => "internal_error",
            _ => "invalid_request_error",
        };
        Self {
            status,
            kind,
            code,
            parameter: None,
            message: message.into(),
            anthropic_message: None,
            retry_after_s: None,
            retry_cause: None,
        }
    }

    /// Names the field at fault.
    #[must_use]
    pub fn with_parameter(mut self, parameter: &str) -> Self {
        self.parameter = Some(parameter.to_owned());
        self
    }

    #[must_use]
    pub fn with_retry_after(mut self, seconds: u64) -> Self {
        self.retry_after_s = Some(u32::try_from(seconds).unwrap_or(u32::MAX));
        self
    }

    /// A failure of `RequestBody::read`, whose timeout limits the whole body.
    pub(crate) fn of_body(failure: &Failure) -> Self {
        let mut reply = Self::from(failure);
        if let Failure::TimedOut { limit_s } = failure {
            reply.message = format!("the body did not arrive within {limit_s} s");
        }
        reply
    }

    pub fn body(&self, dialect: Dialect) -> Value {
        let Self { kind, code, .. } = self;
        match dialect {
            Dialect::OpenAi => json!({
                "error": { "message": self.message, "type": kind, "param": self.parameter, "code": code }
            }),
            Dialect::Anthropic => {
                let message = self.anthropic_message.as_deref().unwrap_or(&self.message);
                json!({ "type": "error", "error": { "type": self.anthropic_kind(), "message": message } })
            }
            Dialect::Ollama => json!({ "error": self.message }),
        }
    }

    fn anthropic_kind(&self) -> &'static str {
        match self.status.as_u16() {
            401 => "authentication_error",
            403 => "permission_error",
            404 => "not_found_error",
            408 => "timeout_error",
            413 => "request_too_large",
            429 => "rate_limit_error",
            502 | 503 => "overloaded_error",
            500.. => "api_error",
            _ => "invalid_request_error",
        }
    }

    pub fn respond(&self, dialect: Dialect) -> Response<Body> {
        let mut response = json_response(self.status, &self.body(dialect));
        if let Some(cause) = self.retry_cause {
            let after_s = self.retry_after_s.map(u64::from);
            response.extensions_mut().insert(Retryable { cause, after_s });
        }
        let headers = response.headers_mut();
        if let Some(wait) = self.retry_after_s {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(wait));
        }
        // The SDKs retry every other 5xx, and would send a whole upload twice more.
        if matches!(self.status, StatusCode::NOT_IMPLEMENTED | StatusCode::INSUFFICIENT_STORAGE)
            || self.code == CRASHES_ENGINES
        {
            headers.insert("x-should-retry", HeaderValue::from_static("false"));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl From<&Failure> for ErrorReply {
    fn from(failure: &Failure) -> Self {
        let (status, kind, code) = classify(failure);
        let parameter = match failure {
            Failure::Invalid { parameter, .. } => parameter.clone(),
            Failure::UnknownModel { .. } => Some("model".to_owned()),
            _ => None,
        };
        let retry_after_s = match failure {
            Failure::Overloaded { retry_after_s, .. } => Some(*retry_after_s),
            Failure::GpuLimited(refusal) if !refusal.should_shorten => Some(refusal.retry_after_s),
            _ => None,
        };
        let (message, anthropic_message) = match *failure {
            Failure::ContextExceeded { tokens, context } => {
                (openai_context_message(tokens, context), Some(anthropic_context_message(tokens, context)))
            }
            Failure::GpuLimited(GpuRefusal { tokens, limit, should_shorten: true, .. }) => (
                format!("{} That maximum is temporary: {failure}.", openai_context_message(tokens, limit)),
                Some(format!("{}, which is temporary: {failure}", anthropic_context_message(tokens, limit))),
            ),
            Failure::Invalid { code: InvalidCode::ContextLengthExceeded, .. } => {
                (failure.to_string(), Some(format!("prompt is too long: {failure}")))
            }
            // Anthropic's wording: only then does Claude Code remove the image from its conversation.
            _ if refuses_an_image(failure) => {
                (failure.to_string(), Some(format!("Could not process image: {failure}")))
            }
            _ => (failure.to_string(), None),
        };
        Self {
            kind,
            parameter,
            anthropic_message: anthropic_message.map(String::into_boxed_str),
            retry_after_s,
            retry_cause: RetryCause::of(failure),
            ..Self::new(status, code, message)
        }
    }
}

impl From<&Denied> for ErrorReply {
    fn from(denied: &Denied) -> Self {
        let (status, kind, code) = match denied {
            Denied::Missing | Denied::Proxied { has_key: false } | Denied::Rented { has_key: false } => {
                (StatusCode::UNAUTHORIZED, "authentication_error", "missing_api_key")
            }
            Denied::Invalid | Denied::Proxied { has_key: true } | Denied::Rented { has_key: true } => {
                (StatusCode::UNAUTHORIZED, "authentication_error", "invalid_api_key")
            }
            Denied::KeysNotReceived => NODE_NOT_READY,
            Denied::Model(_) => (StatusCode::FORBIDDEN, "permission_error", "model_not_allowed"),
            Denied::Class(_) => (StatusCode::FORBIDDEN, "permission_error", "class_not_allowed"),
            Denied::Metrics => (StatusCode::FORBIDDEN, "permission_error", "metrics_not_allowed"),
            Denied::Limited { .. } => {
                (StatusCode::TOO_MANY_REQUESTS, "rate_limit_error", "rate_limit_exceeded")
            }
            Denied::TooMuch { .. } => {
                (StatusCode::BAD_REQUEST, "invalid_request_error", "key_limit_exceeded")
            }
        };
        let retry_after_s = match denied {
            Denied::Limited { retry_after_s, .. } => u32::try_from(*retry_after_s).ok(),
            _ => None,
        };
        Self {
            kind,
            parameter: matches!(denied, Denied::Model(_)).then(|| "model".to_owned()),
            retry_after_s,
            retry_cause: RetryCause::of_denied(denied),
            ..Self::new(status, code, denied.to_string())
        }
    }
}

impl From<&Refusal> for ErrorReply {
    fn from(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Failed(failure) => failure.into(),
            Refusal::Denied(denied) => denied.into(),
            &Refusal::TooLong { tokens, context, parameter } => Self {
                parameter: Some(parameter.to_owned()),
                retry_cause: None,
                ..Self::from(&Failure::ContextExceeded { tokens, context })
            },
        }
    }
}

/// Whether the endpoint, a template or an adopted server refuses an image of the conversation. Their messages are read
/// here, because templates and servers have no code for this, and peers could not decode a new [`InvalidCode`].
fn refuses_an_image(failure: &Failure) -> bool {
    matches!(failure, Failure::Invalid { parameter, .. } if matches!(parameter.as_deref(), None | Some("messages")))
        && failure.to_string().contains("image")
}

/// OpenAI's wording, which LiteLLM and other clients match on.
fn openai_context_message(tokens: u32, context: u32) -> String {
    format!(
        "This model's maximum context length is {context} tokens. However, your messages resulted in {tokens} tokens. \
         Please reduce the length of the messages."
    )
}

/// Anthropic's wording: Claude Code reads both numbers and compacts the conversation.
fn anthropic_context_message(tokens: u32, context: u32) -> String {
    // A prompt that fills the context is too long by the answer's first token.
    let needed = tokens.saturating_add(u32::from(tokens == context));
    format!("prompt is too long: {needed} tokens > {context} maximum")
}

const CRASHES_ENGINES: &str = "prompt_crashes_engines";
const NODE_NOT_READY: (StatusCode, &str, &str) =
    (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "node_not_ready");

/// Status, `type` and `code` of a failure.
fn classify(failure: &Failure) -> (StatusCode, &'static str, &'static str) {
    match failure {
        Failure::Invalid { code: InvalidCode::BodyTooLarge, .. } => {
            (StatusCode::PAYLOAD_TOO_LARGE, "invalid_request_error", "request_too_large")
        }
        Failure::Invalid { code, .. } => (StatusCode::BAD_REQUEST, "invalid_request_error", code.as_str()),
        Failure::UnknownModel { .. } => (StatusCode::NOT_FOUND, "invalid_request_error", "model_not_found"),
        Failure::ContextExceeded { .. } | Failure::GpuLimited(GpuRefusal { should_shorten: true, .. }) => {
            (StatusCode::BAD_REQUEST, "invalid_request_error", InvalidCode::ContextLengthExceeded.as_str())
        }
        Failure::GpuLimited(GpuRefusal { should_shorten: false, .. }) => {
            (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "gpu_limited")
        }
        Failure::ModelNotLoaded { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "model_not_loaded")
        }
        Failure::Overloaded { .. } => (StatusCode::TOO_MANY_REQUESTS, "rate_limit_error", "overloaded"),
        Failure::EngineLost => (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "engine_lost"),
        Failure::NodeLost => (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "node_lost"),
        Failure::TimedOut { .. } => (StatusCode::REQUEST_TIMEOUT, "timeout_error", "request_timeout"),
        Failure::NoCloud { .. } => (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "no_cloud"),
        Failure::Unreachable { .. } | Failure::DuplicateNode { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable_error", "cluster_unreachable")
        }
        Failure::NodeNotReady { .. } => NODE_NOT_READY,
        Failure::CrashesEngines { .. } => {
            (StatusCode::UNPROCESSABLE_ENTITY, "invalid_request_error", CRASHES_ENGINES)
        }
        Failure::CloudLost { .. } => (StatusCode::BAD_GATEWAY, "service_unavailable_error", "cloud_lost"),
        Failure::SlowReader => (StatusCode::REQUEST_TIMEOUT, "timeout_error", "slow_reader"),
        Failure::StepFailed { .. } | Failure::DeviceFailed { .. } => {
            (StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "step_failed")
        }
        Failure::SpoiledAnswer
        | Failure::SuspectedPrompt
        | Failure::Internal { .. }
        | Failure::BadAnswer(_) => (StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "internal_error"),
    }
}

/// The stable code of a failure.
pub(crate) fn code(failure: &Failure) -> &'static str {
    classify(failure).2
}

pub fn json_response(status: StatusCode, body: &Value) -> Response<Body> {
    let mut response = Response::new(Body::from(body.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use pomona_common::failure::AnswerFault;

    use super::*;

    #[test]
    fn a_gpus_limit_is_a_503_with_a_time_or_a_context_error_that_names_it() {
        let reply = |should_shorten| {
            let (tokens, limit, retry_after_s) = (70_000, 512, 300);
            let refusal = GpuRefusal {
                tokens,
                limit,
                retry_after_s,
                is_first: true,
                should_shorten,
                has_ended_engine: false,
            };
            ErrorReply::from(&Failure::GpuLimited(refusal))
        };

        let waiting = reply(false).respond(Dialect::OpenAi);
        assert_eq!(waiting.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(waiting.headers()[header::RETRY_AFTER], "300");
        assert!(!reply(false).message.contains("context"), "clients compact at that word");

        let shortening = reply(true);
        assert_eq!((shortening.status.as_u16(), shortening.code), (400, "context_length_exceeded"));
        for (dialect, numbers) in [
            (Dialect::OpenAi, "maximum context length is 512 tokens"),
            (Dialect::Anthropic, "prompt is too long: 70000 tokens > 512 maximum"),
        ] {
            let body = shortening.body(dialect).to_string();
            assert!(body.contains(numbers) && body.contains("during the next 5 min"), "{body}");
        }
    }

    #[test]
    fn a_models_mistake_keeps_its_500_and_is_no_failure_of_the_cluster() {
        for fault in [AnswerFault::MalformedCall, AnswerFault::ForbiddenCall, AnswerFault::OnlyReasoning] {
            let failure = Failure::BadAnswer(fault);
            let reply = ErrorReply::from(&failure);

            assert_eq!((reply.status.as_u16(), reply.code, reply.retry_cause), (500, "internal_error", None));
            assert_eq!(outcome_of(&failure), RequestOutcome::Rejected);
        }
        assert_eq!(outcome_of(&Failure::internal("a bug")), RequestOutcome::Failed);
    }

    #[test]
    fn context_errors_have_the_wording_of_each_protocol() {
        let (tokens, context) = (70_000, 61_440);
        let beyond_training = Refusal::TooLong { tokens, context, parameter: "messages" };
        for refusal in [beyond_training, Failure::ContextExceeded { tokens, context }.into()] {
            let reply = ErrorReply::from(&refusal);
            assert!(reply.status == StatusCode::BAD_REQUEST && !refusal.is_outage());
            let error = &reply.body(Dialect::OpenAi)["error"];
            assert_eq!(error["code"], "context_length_exceeded");
            let numbers =
                "maximum context length is 61440 tokens. However, your messages resulted in 70000 tokens";
            assert!(reply.message.contains(numbers), "{error}");
            let message = "prompt is too long: 70000 tokens > 61440 maximum";
            assert_eq!(
                reply.body(Dialect::Anthropic)["error"],
                json!({ "type": "invalid_request_error", "message": message })
            );
        }
    }

    #[test]
    fn context_and_upstream_errors_use_anthropic_format() {
        let full = Failure::ContextExceeded { tokens: 8, context: 8 };
        let of_server = Failure::invalid("", InvalidCode::ContextLengthExceeded, "it refuses");
        let invalid = |parameter, text: &str| Failure::invalid(parameter, InvalidCode::InvalidValue, text);
        for (failure, message) in [
            (full, "prompt is too long: 9 tokens > 8 maximum"),
            (of_server, "prompt is too long: it refuses"),
            (
                invalid("", "HTTP 400 (unsupported_image)"),
                "Could not process image: HTTP 400 (unsupported_image)",
            ),
            (invalid("tools", "`view_image` has no schema"), "`view_image` has no schema"),
        ] {
            let body = ErrorReply::from(&failure).body(Dialect::Anthropic);
            assert_eq!(body["error"]["message"], message);
        }
    }
}
