//! Applies what a request's headers and key say about its client to the request.

use axum::http::{HeaderMap, header};
use pomona_common::policy::class::{Hints, classify};
use pomona_common::{FALLBACK_MODEL_HEADER, Failure};

use crate::access::Caller;
use crate::backend::Backend;
use crate::backend::naming::find_model;
use crate::request::completion::{CompletionRequest, Feature};
use crate::request::reasoning::{NO_EFFORT, THINKING};

/// With the value `true`, a stream has a prefill's progress each second, in blocks without data.
pub const PROGRESS_HEADER: &str = "x-pomona-progress";

/// With the value `true`, a request is not run, and its answer is its prompt as the model would read it.
pub(crate) const SHOW_PROMPT_HEADER: &str = "x-pomona-show-prompt";

/// Also sent by Claude Code's SDK and its editors' extensions.
const CLAUDE_CODE_AGENT: &str = "claude-cli/";

/// The headers with which Claude Code, Codex and OpenCode mark a sub-agent's requests.
const SUB_AGENT_HEADERS: [&str; 3] = ["x-claude-code-agent-id", "x-openai-subagent", "x-parent-session-id"];

/// Replaces a name that the cluster does not know, such as a vendor's in a subagent's file, by the client's fallback.
pub(crate) fn use_fallback_model<B: Backend>(
    backend: &B,
    request: &mut CompletionRequest,
    headers: &HeaderMap,
) {
    let fallback = headers.get(FALLBACK_MODEL_HEADER).and_then(|value| value.to_str().ok());
    if let Some(fallback) = fallback
        && matches!(find_model(backend, &request.model), Err(Failure::UnknownModel { .. }))
    {
        fallback.clone_into(&mut request.model);
    }
}

pub(crate) fn wants_progress(headers: &HeaderMap) -> bool {
    is_true(headers, PROGRESS_HEADER)
}

pub(crate) fn wants_prompt(headers: &HeaderMap) -> bool {
    is_true(headers, SHOW_PROMPT_HEADER)
}

fn is_true(headers: &HeaderMap, name: &str) -> bool {
    headers.get(name).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

pub(crate) fn is_sub_agent(headers: &HeaderMap) -> bool {
    SUB_AGENT_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Claude Code switches reasoning off by leaving `thinking` out, and still sends its effort.
pub(crate) fn read_omitted_thinking(request: &mut CompletionRequest, headers: &HeaderMap) {
    let agent = headers.get(header::USER_AGENT).map_or(&[][..], |value| value.as_bytes());
    if agent.starts_with(CLAUDE_CODE_AGENT.as_bytes())
        && request.omits_thinking
        && !request.variables.contains_key(THINKING)
    {
        request.effort = Some(NO_EFFORT.to_owned());
    }
}

/// Drops an [optional](CompletionRequest::optional) service tier whose class the caller's key may not use.
pub(crate) fn drop_forbidden_tier(request: &mut CompletionRequest, caller: &Caller) {
    let hints = Hints { service_tier: request.service_tier.as_deref(), ..Hints::default() };
    let is_forbidden = classify(hints).is_ok_and(|(class, _)| caller.may_be(class).is_err());
    if is_forbidden && request.optional.contains(&Feature::ServiceTier) {
        request.service_tier = None;
    }
}
