//! Warnings about the coordinators: their quorum, their machines, and distances beyond Raft's time limits.

use pomona_admin::coordinators::CoordinatorStatus;
use pomona_common::limits::COORDINATOR_ROUND_TRIP_MS;

pub(crate) const ADVICE: &str = "use a faster line, or keep the coordinators at one site: `pomona coordinator move` on a distant machine takes the cluster off it";

/// Describes each coordinator that is too far from the one that answered.
pub(crate) fn too_far(coordinators: &[CoordinatorStatus]) -> Vec<String> {
    let origin = match coordinators.iter().find(|one| one.this) {
        Some(this) => format!("from coordinator {}", this.number),
        None => "away".to_owned(),
    };
    let mut causes = Vec::new();
    for coordinator in coordinators {
        if let Some(round_trip_ms) = coordinator.round_trip_ms
            && round_trip_ms > COORDINATOR_ROUND_TRIP_MS
        {
            causes.push(format!(
                "coordinator {} is {round_trip_ms} ms {origin}: above a round trip of {COORDINATOR_ROUND_TRIP_MS} ms, changes are slow and the quorum can be lost",
                coordinator.number
            ));
        }
    }
    causes
}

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
    for cause in too_far(coordinators) {
        warnings.push(format!("warning: {cause}; {}", ADVICE));
    }
    for laptop in voters.iter().filter(|one| one.laptop) {
        warnings.push(format!(
            "warning: coordinator {} runs on a laptop, which sleeps and leaves; `pomona coordinator move` there takes the cluster off it",
            laptop.number
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_round_trips_above_the_limit_are_named() {
        let coordinator = |(number, round_trip_ms): (u64, Option<u64>)| CoordinatorStatus {
            number,
            round_trip_ms,
            this: number == 1,
            ..CoordinatorStatus::default()
        };
        let all = [(1, None), (2, Some(250)), (3, Some(251)), (4, None)].map(coordinator);
        let causes = too_far(&all);
        assert_eq!(causes.len(), 1);
        assert!(causes[0].starts_with("coordinator 3 is 251 ms from coordinator 1"));
    }
}
