//! Operator grants, and the caller's own identity.

use pomona_admin::operators::{GRANT, Identity, LIST, OperatorList, REVOKE, REVOKE_ON_NODE, WHOAMI};
use pomona_admin::{AdminError, Changed, unknown_name};
use pomona_clocks::wall_s;
use pomona_decide::Command;

use super::membership::find;
use super::{AdminCaller, Routes, current, not_found, write};

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&LIST, list)
        .add(&GRANT, grant)
        .add(&REVOKE, |caller, [name], ()| revoke(caller, name, None))
        .add(&REVOKE_ON_NODE, |caller, [name, node], ()| revoke(caller, name, Some(node)))
        .add(&WHOAMI, whoami)
}

async fn list(caller: AdminCaller, []: [String; 0], (): ()) -> Result<OperatorList, AdminError> {
    let state = current(&caller).await?;
    Ok(OperatorList::of(&state, wall_s()))
}

async fn grant(caller: AdminCaller, [name, node]: [String; 2], (): ()) -> Result<Changed, AdminError> {
    let node = find(&caller, &node).await?;
    let now_s = wall_s();
    let state = current(&caller).await?;
    let is_keyless = state.nodes.get(&node).is_some_and(|record| record.key.is_none());
    let command = if is_keyless && state.coordinator_beside(node).is_none() {
        Command::GrantFormerCoordinator { node, name, now_s }
    } else {
        Command::GrantOperator { node, name, now_s }
    };
    write(&caller, command).await
}

async fn revoke(caller: AdminCaller, name: String, node: Option<String>) -> Result<Changed, AdminError> {
    let state = current(&caller).await?;
    let operators = &state.operators;
    let granted = operators.of_nodes.values().map(|grant| &grant.name);
    let names: Vec<&String> = granted.chain(operators.of_tokens.values()).collect();
    if !names.contains(&&name) {
        return Err(not_found(unknown_name("operator", &name, names)));
    }
    let Some(typed) = node else {
        return write(&caller, Command::RevokeOperator { name, node: None }).await;
    };
    let node = find(&caller, &typed).await?;
    if operators.of_nodes.get(&node).is_none_or(|grant| grant.name != name) {
        return Err(not_found(format!("{name} has no grant on {typed}: see `pomona operator list`")));
    }
    write(&caller, Command::RevokeOperator { name, node: Some(node) }).await
}

async fn whoami(caller: AdminCaller, []: [String; 0], (): ()) -> Result<Identity, AdminError> {
    let state = caller.backend.replica.known();
    Ok(Identity::of(&state, caller.origin, caller.by))
}
