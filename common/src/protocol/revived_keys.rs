//! What a node knows of withdrawals that a restored state may lack.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{KeyId, ModelName};
use crate::policy::key::KeyHash;

/// Never rename a field: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RevivedKeys {
    /// The node has seen these leave the list.
    pub revoked: BTreeSet<KeyId>,
    /// The node's list from before the restore lacked these, which may also be newer than that list.
    pub unlisted: BTreeMap<KeyId, FormerList>,
    /// The node knows that a rotation has replaced the secret that these have now.
    pub rotated: BTreeMap<KeyId, ReplacedSecret>,
    /// Keys that had another secret in an earlier epoch.
    pub other_secrets: BTreeMap<KeyId, OtherSecret>,
    /// Keys that are not private, and were at a position in an earlier epoch.
    pub private_keys: BTreeMap<KeyId, u64>,
    /// The latest position at which each model was private, unless the node has seen an operator end that.
    pub private_models: BTreeMap<ModelName, u64>,
}

/// A node's last list of keys in an earlier epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerList {
    pub position: u64,
    /// In seconds since 1970; `None` for a list that 0.10.0 has saved.
    pub received_s: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedSecret {
    pub secret: KeyHash,
}

/// A change of a secret across a restore, which is no withdrawal if the backup is the newer side.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSecret {
    /// The position at which the node knew the other secret.
    pub position: u64,
    /// The epoch in which the node has found the present secret. A later one may have yet another.
    pub epoch: u64,
}

impl RevivedKeys {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
