//! Renewal of the coordinator's own certificate, and of nodes' certificates that expired while they slept.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use pomona_admin::access::Caller;
use pomona_common::NodeId;
use pomona_common::protocol::join::EXPIRED;
use pomona_common::protocol::renew::RenewAnswer;
use pomona_decide::{AuditRecord, Audited, ClusterState, Command, Reply};
use pomona_link::renew::Renewal;
use pomona_link::{Authority, CERTIFICATE_LIFE, Endpoint, LinkError, Renewing, Role, Standing};
use pomona_raft::Replica;
use tokio::sync::Semaphore;

use crate::membership::Admission;

/// Certificates are replaced at half of their 24 hours.
const RENEW_AFTER: Duration = Duration::from_hours(12);
/// Interval at which their age is checked.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_mins(1);
const DAY_S: u64 = 24 * 3600;
/// A Mac that was away for longer may have been lost or given away, so operators should be able to find its return.
const AUDITED_ABSENCE_S: u64 = 14 * DAY_S;
const RETURN_ACTION: &str = "node.return";

/// Renews this coordinator's certificate by the wall clock: a timer would not count the time that the machine slept.
pub(crate) async fn keep_current(endpoint: Arc<Endpoint>, authority: Arc<Authority>, number: u64) {
    let mut renewed = pomona_clocks::wall();
    loop {
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        if !is_due(renewed) {
            continue;
        }
        match issue(&endpoint, &authority, number) {
            Ok(()) => renewed = pomona_clocks::wall(),
            Err(error) => tracing::error!(%error, "failed to renew the certificate"),
        }
    }
}

/// Also due when the clock was set back, as the age is unknown then.
fn is_due(renewed: SystemTime) -> bool {
    let age = pomona_clocks::wall().duration_since(renewed);
    age.is_err() || age.is_ok_and(|age| age >= RENEW_AFTER)
}

/// Issues and installs a new certificate.
///
/// # Errors
/// The system gives no randomness.
pub(crate) fn issue(endpoint: &Endpoint, authority: &Authority, number: u64) -> Result<(), LinkError> {
    let identity = authority.issue(Role::Coordinator(number))?;
    endpoint.renew(identity)
}

/// Signs a member's certificate, with the standing that its record gives it.
pub(crate) fn certify(
    authority: &Authority,
    state: &ClusterState,
    node: NodeId,
    public_key: &[u8],
) -> Result<String, LinkError> {
    let standing = match state.nodes.get(&node) {
        Some(record) if record.approved => Standing::Member(record.role),
        _ => Standing::Unapproved,
    };
    authority.certify_node(node, standing, public_key)
}

/// Serves a node with an expired certificate.
pub(crate) async fn renew(renewing: Renewing, admission: &Admission, joins: &Semaphore) {
    // Limits the work for peers that are not authenticated yet. The node dials again.
    let Ok(_permit) = joins.try_acquire() else {
        return;
    };
    let decide = |renewal: Renewal| async move {
        let answer = answer(&renewal, admission).await;
        match &answer {
            RenewAnswer::Renewed { .. } => {
                tracing::info!(node = %renewal.node, "renewed a node's expired certificate")
            }
            RenewAnswer::Refused(why) => {
                tracing::warn!(node = %renewal.node, why, lasting = true, "renewal refused")
            }
        }
        answer
    };
    if let Err(error) = renewing.serve(decide).await {
        tracing::info!(%error, "certificate renewal abandoned");
    }
}

async fn answer(renewal: &Renewal, admission: &Admission) -> RenewAnswer {
    // Another coordinator may have revoked the node a moment ago.
    let state = match admission.replica.read().await {
        Ok(state) => state,
        Err(error) => return RenewAnswer::Refused(error.to_string()),
    };
    if !state.nodes.contains_key(&renewal.node) && !state.has_revoked(renewal.node, renewal.key) {
        return RenewAnswer::Refused(
            "the cluster does not know this node: join again with a new token".into(),
        );
    }
    if let Some(why) = state.refuses(renewal.node, renewal.key) {
        return RenewAnswer::Refused(why.into());
    }
    if admission.approve_manually
        && let Err(why) = approved_again(&state, renewal.node, &admission.replica).await
    {
        return RenewAnswer::Refused(why);
    }
    if let Some(record) = record_of_return(&state, renewal, pomona_clocks::wall_s()) {
        let command = Command::Audited(Box::new(Audited { record, command: Command::NoOp }));
        if let Err(error) = admission.replica.write(command).await {
            return RenewAnswer::Refused(error.to_string());
        }
    }

    match certify(&admission.authority, &state, renewal.node, &renewal.public_key) {
        Ok(certificate) => RenewAnswer::Renewed { certificate },
        Err(error) => RenewAnswer::Refused(error.to_string()),
    }
}

/// The audit record of a node that returns after a long absence, unless the log has it: answers get lost, and
/// `pomona doctor` asks as well.
fn record_of_return(state: &ClusterState, renewal: &Renewal, now_s: u64) -> Option<AuditRecord> {
    let issued_s = renewal.expired_at?.saturating_sub(CERTIFICATE_LIFE).as_secs();
    let away_s = now_s.checked_sub(issued_s).filter(|away_s| *away_s > AUDITED_ABSENCE_S)?;

    let record = AuditRecord {
        by: Caller::Node(renewal.node).audit_name(state).unwrap_or_default(),
        action: RETURN_ACTION.to_owned(),
        subject: state.node_name(renewal.node),
        detail: format!("{} days after its last certificate", away_s / DAY_S),
        at_s: now_s,
    };
    let mut logged = state.audit.latest.iter().map(|entry| &entry.record);
    let is_logged = logged.any(|earlier| {
        earlier.action == RETURN_ACTION
            && earlier.by == record.by
            && earlier.at_s > issued_s + AUDITED_ABSENCE_S
    });
    (!is_logged).then_some(record)
}

/// Under manual approval, an operator has to approve a node with an expired certificate again. The approval lasts until
/// the node connects (`trust_again`): answers get lost, and `pomona doctor` asks as well.
async fn approved_again(state: &ClusterState, node: NodeId, replica: &Replica) -> Result<(), String> {
    let is_approved = state.nodes.get(&node).is_some_and(|record| record.approved);
    if state.late.contains(&node) && is_approved {
        return Ok(());
    }
    match replica.write(Command::DoubtNode(node)).await {
        Ok(Reply::Refused(why)) => Err(why),
        Ok(_) => Err(EXPIRED.into()),
        Err(error) => Err(error.to_string()),
    }
}

/// Ends the approval of a late node that has connected. The next time that its certificate expires, it needs a new one.
pub(crate) async fn trust_again(replica: Replica, node: NodeId) {
    let why = match replica.write(Command::TrustNode(node)).await {
        Ok(Reply::Refused(why)) => why,
        Ok(_) => return,
        Err(error) => error.to_string(),
    };
    tracing::warn!(%node, why, "failed to record the renewal of an expired certificate; retrying at the node's next session");
}

#[cfg(test)]
mod tests {
    use pomona_common::KeyPrint;
    use pomona_decide::{NodeRecord, apply};

    use super::*;

    #[test]
    fn only_a_return_after_two_weeks_is_audited_and_only_once() {
        let (node, issued_s) = (NodeId::from_bits(7), 1000 * DAY_S);
        let mut state = ClusterState::default();
        state.nodes.insert(node, NodeRecord { name: "air".into(), ..NodeRecord::default() });
        let expired_at = Some(Duration::from_secs(issued_s) + CERTIFICATE_LIFE);
        let renewal = Renewal { node, key: KeyPrint([1; 32]), public_key: Vec::new(), expired_at };
        assert_eq!(record_of_return(&state, &renewal, issued_s + 14 * DAY_S), None);

        let record = record_of_return(&state, &renewal, issued_s + 21 * DAY_S).unwrap();
        assert_eq!((&*record.subject, &*record.detail), ("air", "21 days after its last certificate"));
        apply(&mut state, &Command::Audited(Box::new(Audited { record, command: Command::NoOp })));
        assert_eq!(record_of_return(&state, &renewal, issued_s + 22 * DAY_S), None);

        let next = Renewal { expired_at: expired_at.map(|at| at + CERTIFICATE_LIFE * 21), ..renewal };
        assert!(record_of_return(&state, &next, issued_s + 40 * DAY_S).is_some(), "its next absence");
    }
}
