//! The refusals of one round through a request's targets: which are still worth asking, and what the client gets.

use pomona_common::{Failure, Seek};
use pomona_dispatch::soonest_retry;
use pomona_node_decide::IngressTarget;

#[derive(Debug, Default)]
pub(super) struct Refusals {
    soonest: Option<Failure>,
    /// Searches that a coordinator made in vain: another one would ask the same machines.
    searches: Vec<Seek>,
    is_coordinator_lost: bool,
    /// Whether a coordinator has refused for another reason than the lack of a majority.
    has_verdict: bool,
}

impl Refusals {
    pub(super) fn rules_out(&self, target: IngressTarget, seek: Seek) -> bool {
        self.searches.contains(&seek) && target != IngressTarget::Here
    }

    /// Records a search that found no node, without a failure for the client.
    pub(super) fn note_search(&mut self, seek: Seek) {
        self.searches.push(seek);
    }

    pub(super) fn note(&mut self, target: IngressTarget, seek: Seek, failure: Failure) {
        // Another target's refusal says more than the loss of a coordinator.
        if failure == Failure::NodeLost {
            self.is_coordinator_lost = true;
            return;
        }
        self.has_verdict |= target != IngressTarget::Here && !failure.is_unplanned();
        let is_full = matches!(failure, Failure::Overloaded { .. }) || failure.refuses_length();
        if (is_full || seek.is_optional()) && target != IngressTarget::Here {
            self.note_search(seek);
        }
        self.soonest = Some(match self.soonest.take() {
            Some(before) => soonest_retry(before, failure),
            None => failure,
        });
    }

    /// Whether no target has answered, and a coordinator that was asked is gone.
    pub(super) fn are_only_losses(&self) -> bool {
        self.is_coordinator_lost && self.soonest.is_none() && self.searches.is_empty()
    }

    /// Whether no coordinator could decide on the request: all are gone, silent or without a majority.
    pub(super) fn lack_verdict(&self) -> bool {
        !self.has_verdict
    }

    /// The failure for the client; `None` if no target has given a reason.
    pub(super) fn into_failure(self) -> Option<Failure> {
        match self.soonest {
            // No coordinator has said that the cluster is too small as well.
            Some(failure)
                if failure.refuses_length() && self.is_coordinator_lost && self.searches.is_empty() =>
            {
                Some(Failure::NodeLost)
            }
            soonest => soonest,
        }
    }
}

#[cfg(test)]
mod tests {
    use IngressTarget::{Coordinator, Here};

    use super::*;

    fn exceeded(context: u32) -> Failure {
        Failure::ContextExceeded { tokens: 900, context }
    }

    fn after(failures: &[(IngressTarget, Failure)]) -> Refusals {
        let mut refusals = Refusals::default();
        for (target, failure) in failures {
            refusals.note(*target, Seek::Any, failure.clone());
        }
        refusals
    }

    #[test]
    fn a_refusal_beside_a_lost_coordinator_is_not_only_a_loss() {
        let lost = (Coordinator(1), Failure::NodeLost);
        assert!(after(std::slice::from_ref(&lost)).are_only_losses());
        assert!(!after(&[lost, (Coordinator(2), exceeded(100))]).are_only_losses());
        assert!(!after(&[]).are_only_losses());
    }

    #[test]
    fn a_small_local_context_is_not_reported_while_the_coordinator_is_lost() {
        let (lost, small) = ((Coordinator(1), Failure::NodeLost), (Here, exceeded(100)));
        assert_eq!(after(&[(Here, exceeded(100))]).into_failure(), Some(exceeded(100)));
        assert_eq!(after(&[lost.clone(), small.clone()]).into_failure(), Some(Failure::NodeLost));
        let confirmed = [lost, (Coordinator(2), exceeded(800)), small];
        assert_eq!(after(&confirmed).into_failure(), Some(exceeded(800)));
    }

    #[test]
    fn only_a_coordinator_with_a_majority_gives_a_verdict() {
        let minority = (Coordinator(1), Failure::unplanned(&"m".parse().unwrap()));
        let undecided = [minority.clone(), (Coordinator(2), Failure::NodeLost), (Here, exceeded(100))];
        assert!(after(&undecided).lack_verdict());
        assert!(!after(&[(Coordinator(2), exceeded(100)), minority]).lack_verdict());
    }

    #[test]
    fn a_lost_coordinator_hides_no_other_refusal() {
        let failures = [(Coordinator(1), Failure::NodeLost), (Here, Failure::EngineLost)];
        assert_eq!(after(&failures[..1]).into_failure(), None);
        assert_eq!(after(&failures).into_failure(), Some(Failure::EngineLost));
    }

    #[test]
    fn only_a_coordinators_refusal_rules_out_the_others() {
        let refused = after(&[(Coordinator(1), exceeded(800))]);
        assert!(refused.rules_out(Coordinator(2), Seek::Any));
        assert!(!refused.rules_out(Here, Seek::Any));
        let open = after(&[(Here, exceeded(100)), (Coordinator(1), Failure::NodeLost)]);
        assert!(!open.rules_out(Coordinator(2), Seek::Any));
    }
}
