//! API keys. In paths, `{key}` is a name or an id.

use std::collections::BTreeMap;

use pomona_common::policy::key::KeyTerms;
use pomona_common::policy::spending::Amount;
use pomona_common::{Class, KeyId, MachineRole, ModelName};
use serde::{Deserialize, Serialize};

use crate::batches::Removal;
use crate::withdrawal::Withdrawal;
use crate::{Access, Endpoint, Route};

/// The keys with their terms and use, without secrets.
pub const LIST: Endpoint<(), Vec<Key>> = Endpoint::get("/admin/v1/keys", Access::Operator);
/// Creates a key, and returns its secret once.
pub const CREATE: Endpoint<NewKey, CreatedKey> = Endpoint::post("/admin/v1/keys", Access::Operator);
/// Changes a key's scope, limits and end.
pub const CHANGE: Endpoint<TermsChange, Withdrawal<ChangedKey>, 1> =
    Endpoint::patch("/admin/v1/keys/{key}", Access::Operator);
/// Revokes a key.
pub const REVOKE: Endpoint<(), Withdrawal<Removal>, 1> =
    Endpoint::delete("/admin/v1/keys/{key}", Access::Operator);
/// Gives a key a new secret, and returns it once.
pub const ROTATE: Endpoint<Rotation, Withdrawal<RotatedKey>, 1> =
    Endpoint::post("/admin/v1/keys/{key}/rotation", Access::Operator);
/// The names of revoked keys, which usage records still mention.
pub const FORMER: Endpoint<(), BTreeMap<KeyId, String>> =
    Endpoint::get("/admin/v1/former-keys", Access::Operator);

pub(crate) const ROUTES: &[Route] =
    &[LIST.route, FORMER.route, CREATE.route, CHANGE.route, REVOKE.route, ROTATE.route];

/// A key without its secret. Times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub id: KeyId,
    pub name: String,
    pub made_s: u64,
    pub expires_s: Option<u64>,
    /// When the secret before the last rotation expires.
    pub grace_until_s: Option<u64>,
    pub terms: KeyTerms,
    pub spent: KeyUse,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUse {
    pub minute: Amount,
    pub day: Amount,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewKey {
    pub name: String,
    /// Seconds until the key expires.
    pub ends_in_s: Option<u64>,
    #[serde(default)]
    pub terms: TermsChange,
}

/// Changes of a key's terms. Absent fields stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TermsChange {
    /// `any` lets each request choose.
    pub class: Option<String>,
    /// An empty list means all, in the next two fields too.
    pub classes: Option<Vec<Class>>,
    pub models: Option<Vec<ModelName>>,
    pub pools: Option<Vec<MachineRole>>,
    pub private: Option<bool>,
    /// By `NAME`, or `MODEL:NAME`; null removes a limit.
    pub limits: BTreeMap<String, Option<u64>>,
    /// Accepts a missing model whose name is close to an existing one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_missing_models: bool,
    /// Seconds from now until the key expires, also if it has expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends_in_s: Option<u64>,
}

/// It has no `Debug`, which keeps the secret out of logs.
#[derive(Serialize, Deserialize)]
pub struct CreatedKey {
    #[serde(flatten)]
    pub record: Key,
    #[serde(rename = "key")]
    pub secret: String,
    /// Models that the key names and the cluster does not have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_models: Vec<ModelName>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKey {
    pub changed: bool,
    /// The key's end, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_s: Option<u64>,
    /// Models that the change names and the cluster does not have.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_models: Vec<ModelName>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// Seconds for which the previous secret stays valid.
    pub grace_s: u64,
}

#[derive(Serialize, Deserialize)]
pub struct RotatedKey {
    pub id: KeyId,
    pub name: String,
    #[serde(rename = "key")]
    pub secret: String,
    /// The key's end, which a rotation keeps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_s: Option<u64>,
}
