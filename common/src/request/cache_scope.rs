//! The requests that may share a cache: those of one API key, or those without a key from one machine.

use crate::id::NodeId;
use crate::policy::callers::CallerId;

/// A scope is derived where a cache is. Requests carry only the salt, in which 0 means that they have no key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheScope {
    /// See [`KeyId::cache_salt`](crate::KeyId::cache_salt).
    pub salt: u64,
    /// Stands for the client's machine; 0 with a key, and for clients on no node's machine.
    pub machine: u64,
}

impl CacheScope {
    pub fn of(caller: CallerId) -> Self {
        match caller {
            CallerId::Key(salt) => Self { salt, machine: 0 },
            CallerId::Keyless(origin) => Self { salt: 0, machine: origin.map_or(0, NodeId::cache_salt) },
        }
    }

    /// Both parts as one number, for hashes and permits.
    pub fn number(self) -> u64 {
        self.salt ^ self.machine
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_scope_on_all_machines_and_each_keyless_machine_has_its_own() {
        let scope =
            |salt, node: Option<u128>| CacheScope::of(CallerId::new(salt, node.map(NodeId::from_bits)));

        assert_eq!(scope(7, Some(1)), scope(7, Some(2)));
        let apart = [scope(7, None), scope(0, Some(7)), scope(0, Some(2)), scope(0, Some(0)), scope(0, None)];
        assert_eq!(std::collections::BTreeSet::from(apart).len(), apart.len());
    }
}
