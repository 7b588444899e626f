//! Findings about a node that the coordinators refuse. They replace all findings about the network.

use pomona_admin::shell_word;
use pomona_common::protocol::join::{DUPLICATE, DUPLICATE_CAUSE, DUPLICATE_REMEDY};
use pomona_common::{NodeRefusal, StateFolder};

use super::{Finding, Level, PLACE, finding};
use crate::inspect::doctor::facts::Facts;

pub(super) fn refusal(facts: &Facts) -> Option<Finding> {
    let node = facts.node?.short();
    let of_probes = facts.coordinators.iter().filter_map(|(_, trip)| Some(&trip.as_ref().err()?.why));
    let of_status = facts.status.iter().filter_map(|status| status.as_ref().err());
    let refusals: Vec<_> =
        of_probes.chain(of_status).filter_map(|why| NodeRefusal::in_message(why)).collect();
    if refusals.contains(&NodeRefusal::Revoked) {
        // `join` refuses a coordinator's machine. Without a membership its node uses the cluster's authority.
        let remedy = if facts.is_coordinator {
            let state = StateFolder::new(&facts.state);
            let [membership, id] =
                [state.membership(), state.own_id()].map(|path| shell_word(&path.to_string_lossy()));
            format!("to add it as a new node: `rm -r {membership} {id}`, {}", facts.setup.restart_commands())
        } else {
            "to return, run `pomona token create` on an operator's machine, and the line that it prints here; `pomona leave` forgets the cluster".to_owned()
        };
        return Some(finding(
            Level::Bad,
            PLACE,
            format!("this machine was removed from the cluster: node {node} is revoked for good"),
            remedy,
        ));
    }
    if refusals.contains(&NodeRefusal::Duplicate) {
        return Some(finding(Level::Bad, PLACE, format!("{DUPLICATE}: {DUPLICATE_CAUSE}"), DUPLICATE_REMEDY));
    }
    // Beside a coordinator that answers, another one that is too old is a problem of the cluster.
    if let Some(refusal) = refusals
        .iter()
        .find(|refusal| refusal.of_versions().is_some())
        .filter(|_| !matches!(facts.status, Some(Ok(_))))
    {
        let (problem, remedy) = if *refusal == NodeRefusal::Outdated {
            (
                "the coordinators refuse this machine, whose Pomona is too old for them",
                "run `pomona update PACKAGE` here",
            )
        } else {
            (
                "the coordinators' Pomona is too old for this machine's",
                "on each coordinator's machine, stop Pomona, run the new `install.sh`, and start it again",
            )
        };
        return Some(finding(
            Level::Bad,
            PLACE,
            problem,
            format!("{remedy}; this machine's own models answer meanwhile"),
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
