//! Whether a job needs the machine that started it.

use std::time::Duration;

use pomona_admin::coordinators::{self, CoordinatorStatus};
use pomona_cluster_config::Config;
use pomona_common::NodeId;

use super::job::Job;
use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;

/// The job runs already, so a slow coordinator is not waited for.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dependence {
    None,
    OnlyCoordinator,
    /// The other coordinators have no majority without this machine's.
    Quorum,
    OnlyWorker,
    Unknown,
}

impl Dependence {
    pub(super) fn of(config: &Config, job: &Job) -> Self {
        let machine = Machine::of(config);
        if machine.runs(Part::Coordinator) {
            let listed = admin::call_within(config, QUERY_TIMEOUT, &coordinators::LIST, []);
            let dependence = listed.map_or(Self::Unknown, |listed| Self::on_coordinator(&listed));
            if dependence != Self::None {
                return dependence;
            }
        }

        let node = config.state_folder().node_id().filter(|_| machine.runs(Part::Node));
        node.map_or(Self::None, |node| Self::on_node(node, job.details.eligible_nodes.as_deref()))
    }

    /// `coordinators` are as this machine's coordinator lists them.
    fn on_coordinator(coordinators: &[CoordinatorStatus]) -> Self {
        let voters: Vec<_> = coordinators.iter().filter(|one| one.votes).collect();
        let others = voters.iter().filter(|one| !one.this && one.takes_part()).count();
        match coordinators {
            [only] if only.this => Self::OnlyCoordinator,
            _ if 2 * others <= voters.len() => Self::Quorum,
            _ => Self::None,
        }
    }

    fn on_node(node: NodeId, eligible: Option<&[NodeId]>) -> Self {
        match eligible {
            None | Some([]) => Self::Unknown,
            Some([only]) if *only == node => Self::OnlyWorker,
            Some(_) => Self::None,
        }
    }

    /// Says whether the machine may sleep.
    pub(super) fn advice(self) -> String {
        let why = match self {
            Self::None => return "It goes on if you end this command or close this machine.".to_owned(),
            Self::OnlyCoordinator => "it is the cluster's only coordinator",
            Self::Quorum => "the other coordinators have no majority without it",
            Self::OnlyWorker => "no other machine that may take the job has loaded its model",
            Self::Unknown => "it is not known whether other machines can run the job without it",
        };
        format!("It goes on after this command ends. Keep this machine awake, with its lid open: {why}.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_needs_a_coordinator_without_which_there_is_no_majority() {
        let this = CoordinatorStatus { this: true, votes: true, ..CoordinatorStatus::default() };
        let other = |votes, connected| CoordinatorStatus { votes, connected, ..CoordinatorStatus::default() };
        for (listed, expected) in [
            (vec![this.clone()], Dependence::OnlyCoordinator),
            (vec![this.clone(), other(false, true)], Dependence::Quorum),
            (vec![this.clone(), other(true, true), other(true, false)], Dependence::Quorum),
            (vec![this.clone(), other(true, true), other(true, true)], Dependence::None),
            (vec![CoordinatorStatus { votes: false, ..this }, other(true, true)], Dependence::None),
        ] {
            assert_eq!(Dependence::on_coordinator(&listed), expected, "{listed:?}");
        }
    }

    #[test]
    fn a_job_needs_a_node_unless_another_can_take_its_lines() {
        let [own, other] = [1, 2].map(NodeId::from_bits);
        for (eligible, expected) in [
            (Some(&[own][..]), Dependence::OnlyWorker),
            (Some(&[own, other]), Dependence::None),
            (Some(&[other]), Dependence::None),
            (Some(&[]), Dependence::Unknown),
            (None, Dependence::Unknown),
        ] {
            assert_eq!(Dependence::on_node(own, eligible), expected, "{eligible:?}");
        }
    }
}
