//! Ends the operators' grants of a backup that no running coordinator can correct. One of them may be of a laptop that was
//! lost since.

use std::collections::BTreeSet;

use pomona_admin::shell_word;
use pomona_decide::{AuditRecord, Audited, ClusterState, Command};

/// The commands that end all grants, and all tokens that would give one.
pub(crate) fn revocations(state: &ClusterState, by: &str, now_s: u64) -> Vec<Command> {
    let granted = state.operators.of_nodes.values().map(|grant| &grant.name);
    let names = BTreeSet::from_iter(granted.chain(state.operators.of_tokens.values()));
    let revocation = |name: &String| {
        let record = AuditRecord {
            by: by.to_owned(),
            action: "operator.revoke".to_owned(),
            subject: name.clone(),
            detail: "restored from a backup".to_owned(),
            at_s: now_s,
        };
        let command = Command::RevokeOperator { name: name.clone(), node: None };
        Command::Audited(Box::new(Audited { record, command }))
    };
    names.into_iter().map(revocation).collect()
}

/// The shell lines that give the grants back.
pub(crate) fn remedies(state: &ClusterState) -> Vec<String> {
    let grants = state.operators.of_nodes.iter();
    let line = |name: &str, node: &str| format!("pomona operator add {name} --node {}", shell_word(node));
    grants.map(|(node, grant)| line(&grant.name, &state.node_name(*node))).collect()
}
