//! Findings about a node that the coordinators refuse. They replace all findings about the network.

use pomona_common::REVOKED;

use super::{Finding, Level, PLACE, finding};
use crate::inspect::doctor::facts::Facts;

/// Ends the refusals of a node without approval, in every release.
const APPROVE: &str = "`pomona node approve`";

pub(super) fn refusal(facts: &Facts) -> Option<Finding> {
    let node = facts.node?.short();
    let of_probes = facts.coordinators.iter().filter_map(|(_, trip)| trip.as_ref().err());
    let of_status = facts.status.iter().filter_map(|status| status.as_ref().err());
    let errors = Vec::from_iter(of_probes.chain(of_status));
    if errors.iter().any(|why| why.contains(REVOKED)) {
        return Some(finding(
            Level::Bad,
            PLACE,
            format!("this machine was removed from the cluster: node {node} is revoked for good"),
            "to return, run `pomona token create` on an operator's machine, and the line that it prints here; `pomona leave` forgets the cluster",
        ));
    }
    errors.iter().any(|why| why.contains(APPROVE)).then(|| {
        finding(
            Level::Bad,
            PLACE,
            format!("node {node} awaits approval"),
            format!("run `pomona node approve {node}` on an operator's machine"),
        )
    })
}
