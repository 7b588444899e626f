//! Findings from the cluster's list of what needs attention, for all that no other check covers.

use pomona_admin::attention::{Item, Topic};

use super::{Finding, Level, finding};
use crate::inspect::doctor::facts::Facts;

/// All are warnings: none of them makes this machine broken.
pub(super) fn findings(facts: &Facts) -> Vec<Finding> {
    let current = facts.status.iter().flatten().filter(|status| !status.is_of_suspended_coordinator());
    let items = current.flat_map(|status| &status.attention).filter(|item| !has_own_check(facts, item));
    items.map(|item| finding(Level::Warning, "attention", &item.problem, &item.remedy)).collect()
}

fn has_own_check(facts: &Facts, item: &Item) -> bool {
    match item.topic {
        Topic::Coordinators
        | Topic::Models
        | Topic::Clocks
        | Topic::Versions
        | Topic::NodeState
        | Topic::Gate => true,
        Topic::Disk | Topic::ModelsFolder | Topic::Selftest | Topic::Gpu | Topic::UnsavedKeys => {
            facts.own.as_ref().is_some_and(|own| item.node == Some(own.id))
        }
        Topic::Network | Topic::Certificate => facts.is_coordinator,
        Topic::PlainHttp
        | Topic::TeamEndpoint
        | Topic::Callers
        | Topic::Ticket
        | Topic::Lease
        | Topic::JobStorage
        | Topic::Expiry
        | Topic::PrivateNames
        | Topic::OldVersions
        | Topic::Other => false,
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::attention::Severity;
    use pomona_admin::status::Status;
    use pomona_common::NodeId;

    use super::*;
    use crate::inspect::status::fixtures::node;

    #[test]
    fn a_lease_and_another_macs_full_disk_are_warnings_and_nothing_is_said_twice() {
        let (own, other) = (node("mine", &[]), NodeId::from_bits(99));
        let item = |(topic, node, problem): (Topic, NodeId, &str)| Item {
            severity: Severity::Bad,
            topic,
            node: Some(node),
            problem: problem.into(),
            remedy: String::new(),
        };
        let listed = [
            (Topic::Lease, own.id, "own lease"),
            (Topic::Disk, own.id, "own disk"),
            (Topic::Disk, other, "other disk"),
            (Topic::NodeState, other, "other state"),
        ];
        let status = Status { attention: listed.map(item).into(), ..Status::default() };

        let found = findings(&Facts { own: Some(own), status: Some(Ok(status)), ..Facts::default() });

        let found: Vec<_> = found.iter().map(|finding| (finding.level, &*finding.found)).collect();
        assert_eq!(found, [(Level::Warning, "own lease"), (Level::Warning, "other disk")]);
    }
}
