//! Warnings about the coordinators: their quorum, their machines, and distances beyond Raft's time limits.

use pomona_admin::attention::Item;
use pomona_admin::attention::cluster::{
    distant_coordinators, missing_coordinators, retired_peers, stopped_peers,
};
use pomona_admin::attention::replicas::{differing_replicas, own_duplicate, waiting_coordinators};
use pomona_admin::coordinators::CoordinatorStatus;

/// Warnings about the number, the machines and the distances of the voters.
pub(crate) fn warnings(coordinators: &[CoordinatorStatus]) -> Vec<String> {
    if let Some(duplicate) = own_duplicate(coordinators) {
        return vec![line(&duplicate)];
    }

    let voters: Vec<_> = coordinators.iter().filter(|one| one.votes).collect();
    // First, because a short view may drop the last ones.
    let outdated = [waiting_coordinators(coordinators), differing_replicas(coordinators)].concat();
    let mut warnings: Vec<_> = outdated.iter().map(line).collect();
    let reachable = voters.iter().filter(|one| one.takes_part()).count();
    let quorum = voters.len() / 2 + 1;
    if voters.len() > 1 && reachable < quorum {
        let (able, remedy) = if voters.iter().any(|one| one.stopped.is_some()) {
            ("can write", "free space on full disks, and start missing coordinators")
        } else if voters.iter().any(|one| one.waits) {
            ("can vote", "start the missing coordinators")
        } else {
            ("reachable", "start the missing coordinators")
        };
        warnings.push(format!(
            "warning: no quorum ({reachable} of {} voters {able}, {quorum} needed): requests are answered, but nothing can be changed; {remedy}",
            voters.len()
        ));
    } else if voters.len() > 1 && reachable == quorum {
        warnings.push("warning: the loss of one more coordinator stops all changes".to_owned());
    }
    let rules = [retired_peers, missing_coordinators, stopped_peers, distant_coordinators];
    warnings.extend(rules.iter().flat_map(|rule| rule(coordinators)).map(|item| line(&item)));
    for laptop in voters.iter().filter(|one| one.laptop) {
        warnings.push(format!(
            "warning: coordinator {} runs on a laptop, which sleeps and leaves; `pomona coordinator move` there takes the cluster off it",
            laptop.number
        ));
    }
    warnings
}

fn line(item: &Item) -> String {
    format!("warning: {}; {}", item.problem, item.remedy)
}
