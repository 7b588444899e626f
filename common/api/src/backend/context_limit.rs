//! The usable context of a model.

use pomona_common::{ModelRecord, NodeId};

use crate::backend::Backend;

/// Tokens of prompt and answer that some node holds for a client at `origin`; the trained context until a node reports.
pub(crate) fn usable_context<B: Backend>(backend: &B, model: &ModelRecord, origin: Option<NodeId>) -> u32 {
    let reported = backend.usable_context(model, origin);
    reported.map_or(model.context, |usable| usable.min(model.context))
}
