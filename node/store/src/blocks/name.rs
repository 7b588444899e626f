//! Names of blocks: a chain of HMAC-SHA-256, truncated to 128 bits.

use ring::{digest, hmac};

/// Identifies a block. The order of the fields keeps the children of a block together in a sorted map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId {
    pub(super) scope: u64,
    pub(super) parent: u128,
    kind: u8,
    tokens: u32,
    pub(super) name: u128,
    pub(super) weights: u64,
}

impl BlockId {
    pub fn kind(&self) -> u8 {
        self.kind
    }

    /// Number of tokens since the end of the parent.
    pub fn tokens(&self) -> u32 {
        self.tokens
    }

    /// Has all that the index needs, so that a start opens no block.
    pub fn file_name(&self) -> String {
        format!("{:016x}-{:032x}-{}-{}-{:032x}", self.weights, self.parent, self.kind, self.tokens, self.name)
    }

    /// Inverts [`file_name`](Self::file_name), and accepts no other spelling.
    pub fn parse(scope: u64, file_name: &str) -> Option<Self> {
        let mut parts = file_name.split('-');
        let id = Self {
            scope,
            weights: u64::from_str_radix(parts.next()?, 16).ok()?,
            parent: u128::from_str_radix(parts.next()?, 16).ok()?,
            kind: parts.next()?.parse().ok()?,
            tokens: parts.next()?.parse().ok()?,
            name: u128::from_str_radix(parts.next()?, 16).ok()?,
        };
        (id.file_name() == file_name).then_some(id)
    }

    /// A lower bound of the children of a block.
    pub(super) fn first_child(scope: u64, parent: u128) -> Self {
        Self { scope, parent, kind: 0, tokens: 0, name: 0, weights: 0 }
    }
}

/// A position in the tree of blocks: the root, or the end of a block.
#[derive(Debug, Clone)]
pub struct Chain {
    key: hmac::Key,
    weights: u64,
    pub(super) scope: u64,
    pub(super) end: u128,
}

impl Chain {
    pub fn new(secret: &[u8; 32], weights: &str, layout: &str, scope: u64) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, subkey(secret, b"kv names 1", scope).as_ref());
        let length = (weights.len() as u64).to_le_bytes();
        let end = name(&key, &[b"root", &length, weights.as_bytes(), layout.as_bytes()]);
        Self { key, weights: weights_tag(weights), scope, end }
    }

    /// Names the block with the tokens that follow the chain's end. The meaning of `kind` is the caller's.
    pub fn child(&self, kind: u8, tokens: &[u32]) -> BlockId {
        let bytes: Vec<u8> = tokens.iter().flat_map(|token| token.to_le_bytes()).collect();
        BlockId {
            scope: self.scope,
            weights: self.weights,
            parent: self.end,
            kind,
            tokens: tokens.len() as u32,
            name: name(&self.key, &[b"next", &self.end.to_le_bytes(), &[kind], &bytes]),
        }
    }

    /// Names a [child](Self::child), and moves the chain's end there.
    pub fn push(&mut self, kind: u8, tokens: &[u32]) -> BlockId {
        let id = self.child(kind, tokens);
        self.end = id.name;
        id
    }
}

/// Marks the files of a model. It is not keyed, so that they can be deleted without the secret.
pub(super) fn weights_tag(weights: &str) -> u64 {
    leading_bits(digest::digest(&digest::SHA256, weights.as_bytes()).as_ref()) as u64
}

/// Derives 32 secret bytes for one purpose and scope.
pub(super) fn subkey(secret: &[u8; 32], purpose: &[u8], scope: u64) -> hmac::Tag {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    sign(&key, &[purpose, &scope.to_le_bytes()])
}

fn sign(key: &hmac::Key, parts: &[&[u8]]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(key);
    for part in parts {
        context.update(part);
    }
    context.sign()
}

fn name(key: &hmac::Key, parts: &[&[u8]]) -> u128 {
    leading_bits(sign(key, parts).as_ref())
}

fn leading_bits(hash: &[u8]) -> u128 {
    hash.first_chunk::<16>().map_or(0, |bytes| u128::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_input_changes_the_name() {
        let chain = || Chain::new(&[1; 32], "ab", "c", 7);
        let mut longer = chain();
        longer.push(0, &[]);
        let ids = [
            chain().child(0, &[1, 2]),
            chain().child(1, &[1, 2]),
            chain().child(0, &[2, 1]),
            longer.child(0, &[1, 2]),
            Chain::new(&[2; 32], "ab", "c", 7).child(0, &[1, 2]),
            Chain::new(&[1; 32], "ax", "c", 7).child(0, &[1, 2]),
            Chain::new(&[1; 32], "ab", "x", 7).child(0, &[1, 2]),
            Chain::new(&[1; 32], "a", "bc", 7).child(0, &[1, 2]),
            Chain::new(&[1; 32], "ab", "c", 8).child(0, &[1, 2]),
        ];
        assert_eq!(BTreeSet::from(ids.map(|id| id.name)).len(), ids.len());
        assert_eq!(chain().push(0, &[1, 2]), ids[0]);
    }

    #[test]
    fn only_exact_file_names_parse() {
        let id = Chain::new(&[1; 32], "w", "l", 7).child(1, &[1, 2, 3]);
        let name = id.file_name();
        assert_eq!(BlockId::parse(7, &name), Some(id));
        for other in [format!("{name}.tmp"), format!("{name}-1"), format!("0{name}"), String::new()] {
            assert_eq!(BlockId::parse(7, &other), None, "{other}");
        }
    }
}
