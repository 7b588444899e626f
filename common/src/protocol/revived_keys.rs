//! API keys of a restored state that a node knows to be out of date.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::KeyId;
use crate::policy::key::KeyHash;

/// Never rename a field: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RevivedKeys {
    /// The node has seen these leave the list.
    pub revoked: BTreeSet<KeyId>,
    /// The node's list from before the restore lacked these, which may also be newer than that list.
    pub unlisted: BTreeMap<KeyId, FormerList>,
    /// The node has seen a rotation replace the secret that these have now.
    pub rotated: BTreeMap<KeyId, ReplacedSecret>,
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
    /// In seconds since 1970.
    pub grace_until_s: u64,
}

impl RevivedKeys {
    pub fn is_empty(&self) -> bool {
        self.revoked.is_empty() && self.unlisted.is_empty() && self.rotated.is_empty()
    }
}
