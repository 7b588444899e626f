//! Changes of the catalogue that nodes cause. Decides which new models enter it, and changes versions when their
//! copies are ready.

use std::collections::BTreeSet;

use pomona_admin::access::Caller;
use pomona_common::{ModelRecord, NodeId};
use pomona_decide::updates::Updates;
use pomona_decide::{AuditRecord, Audited, ClusterState, Command, Inventory};

use crate::nodes::operators::is_operator;
use crate::nodes::private_names;

/// The name of the team that keeps a node's model out of the catalogue. Only operators change what such names mean,
/// and a private name also needs their agreement: a pull cannot ask while the cluster is stopped.
pub(crate) fn taken_name(state: &ClusterState, node: NodeId, record: &ModelRecord) -> Option<String> {
    if private_names::hidden_by(state, &record.name).is_some() {
        return Some(record.name.to_string());
    }
    if state.catalogue.contains_key(&record.name) || is_operator(state, node) {
        return None;
    }
    let models: Vec<_> = state.catalogue.values().cloned().collect();
    pomona_api::taken_name(record, &models, &state.aliases.in_force())
}

/// The command that adds a node's model to the catalogue. Taking an alias's name moves the team's traffic, so it is audited.
pub(crate) fn addition(state: &ClusterState, node: NodeId, model: &ModelRecord, now_s: u64) -> Command {
    let command = Command::AddModel(model.clone());
    let Some(hidden) =
        state.aliases.in_force().named(model.name.as_str()).filter(|to| **to != model.name).cloned()
    else {
        return command;
    };
    let record = AuditRecord {
        by: Caller::Node(node).audit_name(state).unwrap_or_default(),
        action: "model.add".to_owned(),
        subject: model.name.to_string(),
        detail: format!("hides the alias for {hidden}"),
        at_s: now_s,
    };
    Command::Audited(Box::new(Audited { record, command }))
}

/// Calls `read` with the updates that these nodes report.
pub(crate) fn with_updates<T>(
    state: &ClusterState,
    inventory: &Inventory,
    read: impl FnOnce(Updates<'_>) -> T,
) -> T {
    let nodes = inventory.keys().copied();
    let operators: BTreeSet<NodeId> = nodes.filter(|node| is_operator(state, *node)).collect();
    read(Updates { state, inventory, operators: &operators })
}

/// The changes of the catalogue that are ready, each with its audit record.
pub(crate) fn due(state: &ClusterState, inventory: &Inventory, now_s: u64) -> Vec<Command> {
    with_updates(state, inventory, |updates| {
        let proposals = state.catalogue.keys().filter_map(|model| updates.proposal(model));
        let mut commands = Vec::new();
        for proposal in proposals.filter(|proposal| updates.is_ready(proposal.version)) {
            let new = &proposal.version.record;
            let record = AuditRecord {
                by: Caller::Node(proposal.by).audit_name(state).unwrap_or_default(),
                action: "model.update".to_owned(),
                subject: new.name.to_string(),
                detail: format!("weights {}", new.digests.weights),
                at_s: now_s,
            };
            let command = Command::UpdateModel(Box::new(proposal.version.clone()));
            commands.push(Command::Audited(Box::new(Audited { record, command })));
        }
        commands
    })
}
