//! Has a rented node delete the models that became private after it got them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::store::{StoreReply, StoreRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Audience, ModelName, ModelRecord, NodeId};
use pomona_decide::ClusterState;
use pomona_raft::Replica;

use crate::nodes::connected::Connected;
use crate::nodes::sessions::Sessions;
use pomona_decide::is_of_team;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed deletion.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const MAX_REPLY_BYTES: usize = 16 << 10;

/// Runs for as long as the session of a rented node.
pub(crate) async fn delete(replica: Replica, sessions: Arc<Sessions>, node: Arc<Connected>) {
    // Partial copies are not reported, so each model is deleted once even if it is not stored.
    let mut cleared: BTreeSet<ModelName> = BTreeSet::new();
    loop {
        let due = deletable(&replica.known(), |holder, record| {
            sessions.get(holder).filter(|session| session.is_alive()).is_some_and(|session| {
                let reported = session.snapshot();
                reported.keeps(record)
                    && !reported.has_failed(&record.name)
                    && reported.audience == Audience::Team
            })
        });
        cleared.retain(|model| due.contains(model));
        let mut pause = POLL_INTERVAL;
        for model in due {
            let is_stored = stores_files(&node, &model);
            if cleared.contains(&model) && !is_stored {
                continue;
            }
            match remove(&node, &model).await {
                Ok(()) => {
                    cleared.insert(model);
                }
                Err(error) => {
                    if is_stored {
                        tracing::warn!(node = node.name, %model, error, lasting = true, "a rented node keeps a private model");
                    }
                    pause = RETRY_INTERVAL;
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// The private models that one of the team's machines stores. Deleting another one would lose it.
pub(super) fn deletable(
    state: &ClusterState,
    stores: impl Fn(NodeId, &ModelRecord) -> bool,
) -> Vec<ModelName> {
    let is_with_team = |record: &ModelRecord| {
        let mut team = state.nodes.keys().filter(|id| is_of_team(state, **id));
        team.any(|id| stores(*id, record))
    };
    let mut models = Vec::new();
    for record in state.catalogue.values() {
        // An adopted server's model is no copy of any files.
        if state.clouds.is_private(&record.name) && !record.digests.is_adopted() && is_with_team(record) {
            models.push(record.name.clone());
        }
    }
    models
}

fn stores_files(node: &Connected, model: &ModelName) -> bool {
    node.snapshot().stored.iter().any(|own| own.name == *model && !own.digests.is_adopted())
}

async fn remove(node: &Connected, model: &ModelName) -> Result<(), String> {
    let request = StreamRequest::Store(Box::new(StoreRequest::Remove(model.clone())));
    let reply = node.call(&request, MAX_REPLY_BYTES).await.map_err(|problem| format!("it {problem}"))?;
    let reply: StoreReply = serde_json::from_slice(&reply).map_err(|error| error.to_string())?;
    if reply == StoreReply::Done {
        tracing::info!(node = node.name, %model, "deleted a private model on a rented node");
    }
    if let StoreReply::Failed(why) = reply {
        return Err(why);
    }
    Ok(())
}
