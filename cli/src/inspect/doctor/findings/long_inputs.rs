//! Findings about inputs that an embedding or rerank model refused for their length.

use pomona_admin::status::Status;

use super::{Finding, Level, finding};

/// Many clients hide the error, and leave the document out of their index.
pub(super) fn findings(status: &Status) -> Vec<Finding> {
    let mut all = Vec::new();
    for (model, refusal) in &status.length_refusals.0 {
        let found = format!(
            "{model} refused an input beyond its context within the last day, at the endpoint of {}",
            refusal.machine
        );
        let advice = format!(
            "`pomona model truncate {model} on` cuts such inputs; or let the client send shorter chunks"
        );
        all.push(finding(Level::Warning, "long inputs", found, advice));
    }
    all
}
