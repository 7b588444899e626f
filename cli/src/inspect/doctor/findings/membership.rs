//! Findings about a node that the coordinators refuse. They replace all findings about the network.

use pomona_common::NodeRefusal;

use super::{Finding, Level, PLACE, finding};
use crate::inspect::doctor::facts::Facts;

pub(super) fn refusal(facts: &Facts) -> Option<Finding> {
    let node = facts.node?.short();
    let of_probes = facts.coordinators.iter().filter_map(|(_, trip)| Some(&trip.as_ref().err()?.why));
    let of_status = facts.status.iter().filter_map(|status| status.as_ref().err());
    let refusals = Vec::from_iter(of_probes.chain(of_status).filter_map(|why| NodeRefusal::in_message(why)));
    if refusals.contains(&NodeRefusal::Revoked) {
        return Some(finding(
            Level::Bad,
            PLACE,
            format!("this machine was removed from the cluster: node {node} is revoked for good"),
            "to return, run `pomona token create` on an operator's machine, and the line that it prints here; `pomona leave` forgets the cluster",
        ));
    }
    refusals.contains(&NodeRefusal::Unapproved).then(|| {
        finding(
            Level::Bad,
            PLACE,
            format!("node {node} awaits approval"),
            format!("run `pomona node approve {node}` on an operator's machine"),
        )
    })
}
