//! Warnings about the coordinators: their quorum, their machines, and distances beyond Raft's time limits.

use pomona_admin::attention::cluster::distant_coordinators;
use pomona_admin::coordinators::CoordinatorStatus;

/// Warnings about the number, the machines and the distances of the voters.
pub(crate) fn warnings(coordinators: &[CoordinatorStatus]) -> Vec<String> {
    let voters = Vec::from_iter(coordinators.iter().filter(|one| one.votes));
    let mut warnings = Vec::new();
    let reachable = voters.iter().filter(|one| one.connected).count();
    let quorum = voters.len() / 2 + 1;
    if voters.len() > 1 && reachable < quorum {
        warnings.push(format!(
            "warning: no quorum ({reachable} of {} voters reachable, {quorum} needed): requests are answered, but nothing can be changed; start the missing coordinators",
            voters.len()
        ));
    } else if voters.len() > 1 && reachable == quorum {
        warnings.push("warning: the loss of one more coordinator stops all changes".to_owned());
    }
    for item in distant_coordinators(coordinators) {
        warnings.push(format!("warning: {}; {}", item.problem, item.remedy));
    }
    for laptop in voters.iter().filter(|one| one.laptop) {
        warnings.push(format!(
            "warning: coordinator {} runs on a laptop, which sleeps and leaves; `pomona coordinator move` there takes the cluster off it",
            laptop.number
        ));
    }
    warnings
}
