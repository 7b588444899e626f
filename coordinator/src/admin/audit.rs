//! The audit log of operators' changes, and the names of their actions.

use std::fmt::Display;

use pomona_admin::AdminError;
use pomona_admin::audit::{CHANGES, SPILLS};
use pomona_admin::batches::JobProgress;
use pomona_clocks::wall_s;
use pomona_common::{KeyId, NodeId, TokenId, Versioned};
use pomona_decide::{
    AuditEntry, AuditRecord, Audited, Availability, BatchCommand, ClusterState, Command, DialTarget, Reply,
    TokenRecord,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{AdminCaller, Routes, current, unavailable};
use crate::activity::audit::Chain;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&CHANGES, |caller, [], ()| entries(caller.audit.clone(), caller))
        .add(&SPILLS, |caller, [], ()| entries(caller.spills.clone(), caller))
}

async fn entries(chain: Chain, caller: AdminCaller) -> Result<Vec<AuditEntry>, AdminError> {
    current(&caller).await?;
    let replica = caller.backend.replica.clone();
    let read = tokio::task::spawn_blocking(move || chain.entries(&replica));
    read.await.map_err(unavailable)
}

/// Audits an action that changes no replicated state. It only logs a failure, because `listen` must also work without a
/// majority.
pub(super) async fn record_action(caller: &AdminCaller, action: &str, subject: String, detail: String) {
    let record =
        AuditRecord { by: caller.by.clone(), action: action.to_owned(), subject, detail, at_s: wall_s() };
    let audited = Command::Audited(Box::new(Audited { record: record.clone(), command: Command::NoOp }));
    let outcome = caller.backend.replica.write(audited).await;
    if !matches!(outcome, Ok(Reply::Done)) {
        tracing::warn!(?record, ?outcome, "an action is missing from the audit log");
    }
}

/// Audit record of a command, with the names that nodes and keys had before it.
pub(crate) fn record_of(state: &ClusterState, command: &Command, by: &str) -> AuditRecord {
    let (action, subject, detail) = describe(state, command);
    AuditRecord { by: by.to_owned(), action: action.to_owned(), subject, detail, at_s: wall_s() }
}

/// The action, subject and detail of an audit record.
type Description = (&'static str, String, String);

#[rustfmt::skip] // A lookup table: rustfmt would give each field of a pattern its own line.
fn describe(state: &ClusterState, command: &Command) -> Description {
    use Command::*;
    let none = String::new;
    let node = |id: &NodeId| labelled(state.nodes.get(id).map(|record| record.name.as_str()), id);
    let key = |id: &KeyId| labelled(state.keys.keys.get(id).map(|record| record.name.as_str()), id);
    match command {
        OpenToken { id, token, lease, .. } => describe_token(id, token, json!({ "lease": lease })),
        OpenMultiUseToken { id, token, uses, lease, .. } => {
            describe_token(id, token, json!({ "lease": lease, "uses": uses }))
        }
        SetDial { target: DialTarget::Token(id), address } => ("token.dial", id.to_string(), text(address)),
        SetDial { target: DialTarget::Node(id), address } => ("node.dial", node(id), text(address)),
        RevokeToken(id) => ("token.revoke", id.to_string(), none()),
        ApproveNode(id) => ("node.approve", node(id), none()),
        RevokeNode { node: id, .. } => ("node.revoke", node(id), none()),
        RenameNode { node: id, name } => ("node.rename", node(id), text(name)),
        SetRole { node: id, role } => ("node.role", node(id), role.to_string()),
        SetAvailability { node: id, availability } => ("node.availability", node(id), text(availability)),
        SetLease { node: id, lease, .. } => ("node.lease", node(id), text(lease)),
        Evict { node: id, .. } => ("node.evict", node(id), none()),
        SetComfort { node: id, comfort } => ("node.comfort", node(id), text(comfort)),
        Batch(command) => describe_batch(state, command),
        RemoveCoordinator(number) | RetireCoordinator { number, .. } => ("coordinator.remove", number.to_string(), none()),
        RemoveModel(name) | RetireModel(name) => ("model.remove", name.to_string(), none()),
        SetPolicy { model, policy } => ("model.place", model.to_string(), text(policy)),
        StopModel { model, node: id, .. } => ("model.stop", model.to_string(), id.as_ref().map_or_else(none, node)),
        ResumeModel { model, .. } => ("model.resume", model.to_string(), none()),
        SetKnobs(made) => ("knobs.set", version(&made.set), text(made)),
        SetFallbacks(made) => ("fallback.set", version(&made.set), text(made)),
        SetSlos(made) => ("slo.set", version(&made.set), text(made)),
        SetAliases(made) => ("model.alias", version(&made.set), text(made)),
        SetSampling(made) => ("model.sampling", version(&made.set), text(made)),
        SetTruncation(made) => ("model.truncate", version(&made.set), text(made)),
        CloseTicket(number) => ("ticket.close", number.to_string(), none()),
        ForgiveKills { node: id, model } => ("kills.forgive", node(id), model.to_string()),
        MakeKey { id, record } => {
            let detail = json!({ "terms": record.terms, "expires_s": record.expires_s });
            ("key.create", format!("{} {id}", record.name), text(&detail))
        }
        RotateKey { id, grace_until_s, .. } => {
            ("key.rotate", key(id), text(&json!({ "grace_until_s": grace_until_s })))
        }
        ChangeKey { id, terms } => ("key.change", key(id), text(terms)),
        ProlongKey { id, terms, expires_s } => {
            ("key.change", key(id), text(&json!({ "expires_s": expires_s, "terms": terms })))
        }
        RevokeKey(id) => ("key.revoke", key(id), none()),
        ApproveCloud { cloud, approval } => ("cloud.approve", cloud.to_string(), text(approval)),
        RevokeCloud(cloud) => ("cloud.revoke", cloud.to_string(), none()),
        AddModel(record) => ("model.add", record.name.to_string(), "takes a private model's name".to_owned()),
        SetPrivate { model, private } => ("model.private", model.to_string(), text(private)),
        SetBudget { key: id, monthly } => ("key.budget", key(id), text(monthly)),
        GrantOperator { node: id, name, .. } | GrantFormerCoordinator { node: id, name, .. } => ("operator.add", name.clone(), node(id)),
        RevokeOperator { name, node: id } => ("operator.revoke", name.clone(), id.as_ref().map_or_else(none, node)),
        OpenOperatorToken { id, token, operator, .. } => describe_token(id, token, json!({ "operator": operator })),
        SetOwnDrain { node: id, until_s } => ("node.availability", node(id), own_drain(*until_s)),
        // Operators do not send these.
        Found(_) | AdmitNode { .. } | MakeToken { .. } | ConsumeToken { .. } | UpdateModel(_) | SetPlan(_)
        | RecordKills { .. } | AnnounceCoordinator { .. } | Replan { .. } | UseModels { .. }
        | EndLease { .. } | DoubtNode(_) | TrustNode(_) | Shed { .. } | Unload { .. } | PassGate(_)
        | CountKills { .. } | ChargeKeys { .. } | ReserveSpill(_) | SettleSpill { .. }
        | NoOp | GiveBatchesToCoordinator(_) | BeginEpoch { .. } | ReadmitNode { .. }
        | SkipCoordinatorNumbers { .. } | CapUses { .. } | MarkUnpublished(_) | Audited(_) => ("other", none(), none()),
    }
}

fn describe_batch(state: &ClusterState, command: &BatchCommand) -> Description {
    if let BatchCommand::Cancel { job: id, .. } = command
        && let Some(job) = state.batches.jobs.get(id)
    {
        let listed = pomona_admin::batches::listed(state, *id, job, JobProgress::default());
        let detail = json!({ "owner": listed.owner, "has_key": listed.has_key });
        return ("batch.cancel", listed.id, text(&detail));
    }
    ("other", String::new(), String::new())
}

/// Leaves out the token's verifier. The fields of `more` are added to the detail.
fn describe_token(id: &TokenId, token: &TokenRecord, more: Value) -> Description {
    let mut detail = json!({
        "admits": token.admits.to_string(), "name": token.name, "expires_s": token.expires_s,
    });
    if let (Some(detail), Value::Object(more)) = (detail.as_object_mut(), more) {
        detail.extend(more);
    }
    ("token.create", id.to_string(), text(&detail))
}

fn own_drain(until_s: Option<u64>) -> String {
    text(&until_s.map_or(Availability::Open, |until_s| Availability::Draining { until_s }))
}

fn labelled(name: Option<&str>, id: &impl Display) -> String {
    format!("{} {id}", name.unwrap_or("?"))
}

fn version(set: &impl Versioned) -> String {
    format!("version {}", set.version())
}

/// A value as JSON, without its empty fields.
fn text(value: &impl Serialize) -> String {
    let value = serde_json::to_value(value).unwrap_or_default();
    without_empty_fields(value).map_or_else(String::new, |value| value.to_string())
}

fn without_empty_fields(value: Value) -> Option<Value> {
    let kept = match value {
        Value::Object(fields) => {
            let fields = fields.into_iter();
            let filled = fields.filter_map(|(name, value)| Some((name, without_empty_fields(value)?)));
            Value::Object(filled.collect())
        }
        other => other,
    };
    let is_blank = match &kept {
        Value::Null => true,
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    };
    (!is_blank).then_some(kept)
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::{KeyHash, KeyRecord};

    use super::*;

    #[test]
    fn an_audit_record_names_its_subject_and_holds_no_secret() {
        let id = KeyId::from_bits(7);
        let record = KeyRecord::new("ci", KeyHash([0xab; 32]), 5);
        let make = Command::MakeKey { id, record: Box::new(record.clone()) };
        let mut state = ClusterState::default();
        let made = record_of(&state, &make, "ann");
        assert_eq!((made.by.as_str(), made.action.as_str()), ("ann", "key.create"));
        assert!(made.subject.starts_with("ci ") && !made.detail.contains("171"), "{made:?}");
        state.keys.keys.insert(id, record);
        let rotate = Command::RotateKey { id, secret: KeyHash([0xab; 32]), grace_until_s: 9, now_s: 5 };
        let prolong = Command::ProlongKey { id, terms: Box::default(), expires_s: 9 };
        for command in [rotate, prolong, Command::RevokeKey(id)] {
            let record = record_of(&state, &command, "ann");
            assert!(record.subject.starts_with("ci ") && !record.detail.contains("171"), "{record:?}");
        }
    }
}
