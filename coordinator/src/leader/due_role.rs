//! A node beside a coordinator is admitted by one command, and made a rack machine by a second. A marker with its id
//! outlasts a crash between the two.

use std::fs;
use std::path::PathBuf;

use pomona_common::{MachineRole, NodeId, durable};
use pomona_decide::{Command, Reply};
use pomona_raft::{RaftError, Replica};

const MARKER: &str = "rack-role-due";

/// Commits the admission of a node, and then its role.
pub(super) async fn admit_as_rack(
    replica: &Replica,
    id: NodeId,
    admission: Command,
) -> Result<Reply, RaftError> {
    let was_due = due(replica) == Some(id);
    if let Err(error) = durable::write(&marker(replica), id.to_string()) {
        return Ok(Reply::Refused(format!("cannot write {}: {error}", marker(replica).display())));
    }
    let reply = replica.write(admission).await?;
    // A new leader may not have applied the node's record yet, and a stored role stays.
    if reply != Reply::Done && !was_due {
        clear(replica);
    }
    commit(replica).await?;
    Ok(reply)
}

/// Commits a role that is due, once its node is admitted.
pub(super) async fn commit(replica: &Replica) -> Result<(), RaftError> {
    let known = replica.known();
    let Some((&node, record)) = due(replica).and_then(|id| known.nodes.get_key_value(&id)) else {
        return Ok(());
    };
    // A node with a key has joined with a token, which names its role.
    if record.key.is_none() {
        let role = MachineRole::Rack;
        if let Reply::Refused(why) = replica.write(Command::SetRole { node, role }).await? {
            tracing::warn!(why, lasting = true, "command refused");
        }
    }
    clear(replica);
    Ok(())
}

fn due(replica: &Replica) -> Option<NodeId> {
    fs::read_to_string(marker(replica)).ok()?.parse().ok()
}

/// Synced, since a marker that came back would undo an operator's later choice.
fn clear(replica: &Replica) {
    if let Err(error) = fs::remove_file(marker(replica)).and_then(|()| durable::sync(replica.folder())) {
        tracing::warn!(%error, "cannot delete the marker of a node's role");
    }
}

fn marker(replica: &Replica) -> PathBuf {
    replica.folder().join(MARKER)
}
