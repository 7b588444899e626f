//! Repeats the withdrawals that a restore has lost, and that a member remembers.

use pomona_clocks::wall_s;
use pomona_common::policy::key::KeyTerms;
use pomona_decide::{AuditRecord, Audited, ClusterState, Command, LostWithdrawal};
use pomona_keys::KeySecret;
use pomona_raft::{RaftError, Replica};

use crate::admin::audit::record_of;
use crate::nodes::sessions::Sessions;
use crate::random;

pub(super) async fn withdraw(replica: &Replica, sessions: &Sessions) -> Result<(), RaftError> {
    for (node, connected) in sessions.all() {
        let (state, facts) = (replica.known(), connected.snapshot().facts.clone());
        for lost in state.lost_withdrawals(node, &facts.revived_keys) {
            let Some((command, detail)) = repetition(&state, lost) else { continue };
            let member = state.node_name(node);
            let record = record_of(&state, &command, &format!("node:{member}"));
            tracing::warn!(subject = record.subject, member, "a key or model was {detail}");
            let record = AuditRecord { detail: detail.to_owned(), ..record };
            replica.write(Command::Audited(Box::new(Audited { record, command }))).await?;
        }
    }
    Ok(())
}

/// The command, and its reason for the audit log.
fn repetition(state: &ClusterState, lost: LostWithdrawal) -> Option<(Command, &'static str)> {
    const PRIVATE: &str = "private before the restore";

    Some(match lost {
        LostWithdrawal::Revocation(id) => (Command::RevokeKey(id), "revoked before the restore"),
        LostWithdrawal::Rotation(id) => {
            // No member may choose a key's secret, so the lost one is replaced by one that is never shown.
            let secret = KeySecret::new(id, random().ok()?).hash();
            // The grace ends now, and not in 1970, since its end tells this secret from the backup's.
            let now_s = wall_s().max(state.epoch);
            let command = Command::RotateKey { id, secret, grace_until_s: now_s, now_s };
            (command, "rotated before the restore: rotate it again for a new secret")
        }
        LostWithdrawal::PrivateKey(id) => {
            let terms = KeyTerms { private: true, ..state.keys.keys.get(&id)?.terms.clone() };
            (Command::ChangeKey { id, terms: Box::new(terms) }, PRIVATE)
        }
        LostWithdrawal::PrivateModel(model) => (Command::SetPrivate { model, private: true }, PRIVATE),
    })
}
