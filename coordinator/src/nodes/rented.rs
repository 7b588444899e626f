//! Decides what a rented node may have and ask for. It is outside the team, and its program is not trusted.

pub(crate) mod private_copies;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use pomona_common::failure::InvalidCode;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Failure, ModelName, NodeId};
use pomona_decide::{ClusterState, may_know};
use pomona_keys::Denied;

/// Why a node's request is refused, if it is. `needs_keys` says whether this coordinator requires API keys,
/// and `not_public` names the models that are closed to the node's endpoint.
///
/// Endpoints check keys, and rented nodes have none to check, so all of their requests count as keyless.
pub(crate) fn refusal(
    state: &ClusterState,
    node: NodeId,
    (needs_keys, not_public): (bool, &BTreeSet<ModelName>),
    request: &StreamRequest,
) -> Option<Failure> {
    let (model, names_key) = work_of(request)?;
    if needs_keys || names_key {
        if state.is_rented(node) {
            let denied = Denied::Rented { has_key: names_key };
            return Some(Failure::invalid("", InvalidCode::Unsupported, denied.to_string()));
        }
        // The node then asks a coordinator that knows its role.
        if !state.nodes.contains_key(&node) {
            return Some(Failure::NodeLost);
        }
    }
    let is_closed = not_public.contains(model.next_version_of().as_ref().unwrap_or(model));
    (is_closed || !may_know(state, node, model)).then(|| Failure::unknown_model(model.as_str()))
}

/// The model that a request uses, and whether it claims the cache or the budget of an API key.
fn work_of(request: &StreamRequest) -> Option<(&ModelName, bool)> {
    match request {
        StreamRequest::Run(request) => {
            let text_has_key = request.task.text().is_some_and(|text| text.key.is_some());
            Some((&request.model, request.cache_salt != 0 || text_has_key))
        }
        StreamRequest::Spill(text) => Some((&text.model, text.key.is_some())),
        StreamRequest::FetchText(model) => Some((model, false)),
        // Their handlers check the node's role.
        StreamRequest::Admin(_) | StreamRequest::Batch(_) | StreamRequest::PermitKv(_) => None,
        // Only nodes answer these.
        StreamRequest::FetchUsage(_)
        | StreamRequest::TryKnobs(_)
        | StreamRequest::Store(_)
        | StreamRequest::Blob(_)
        | StreamRequest::ExpectKv(_) => None,
    }
}
