//! Repeats the revocations and rotations of API keys that a restore has lost, and that a member remembers.

use pomona_clocks::wall_s;
use pomona_decide::{AuditRecord, Audited, Command, LostWithdrawal};
use pomona_keys::KeySecret;
use pomona_raft::{RaftError, Replica};

use crate::nodes::sessions::Sessions;
use crate::random;

pub(super) async fn withdraw(replica: &Replica, sessions: &Sessions) -> Result<(), RaftError> {
    for (node, connected) in sessions.all() {
        let (state, facts) = (replica.known(), connected.snapshot().facts.clone());
        for (id, lost) in state.lost_withdrawals(node, &facts.revived_keys) {
            let now_s = wall_s();
            let (action, detail, command) = match lost {
                LostWithdrawal::Revocation => {
                    ("key.revoke", "revoked before the restore", Command::RevokeKey(id))
                }
                LostWithdrawal::Rotation { grace_until_s } => {
                    // No member may choose a key's secret, so the lost one is replaced by one that is never shown.
                    let Ok(secret) = random().map(|bits| KeySecret::new(id, bits).hash()) else { continue };
                    let command = Command::RotateKey { id, secret, grace_until_s, now_s };
                    ("key.rotate", "rotated before the restore: rotate it again for a new secret", command)
                }
            };
            let (member, name) = (state.node_name(node), &state.keys.keys[&id].name);
            tracing::warn!(key = name, member, "an API key was {detail}");
            let record = AuditRecord {
                by: format!("node:{member}"),
                action: action.to_owned(),
                subject: format!("{name} {id}"),
                detail: detail.to_owned(),
                at_s: now_s,
            };
            replica.write(Command::Audited(Box::new(Audited { record, command }))).await?;
        }
    }
    Ok(())
}
