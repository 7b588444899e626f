//! References to blobs: immutable files that are named by their SHA-256.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// SHA-256 of a blob. Its text form, 64 lowercase hexadecimal digits, is safe as a file name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobDigest(pub [u8; 32]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected 64 lowercase hexadecimal digits")]
pub struct InvalidDigest;

impl fmt::Display for BlobDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::hex::encode(self.0))
    }
}

impl fmt::Debug for BlobDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlobDigest({self})")
    }
}

impl FromStr for BlobDigest {
    type Err = InvalidDigest;

    fn from_str(text: &str) -> Result<Self, InvalidDigest> {
        let bytes = data_encoding::HEXLOWER.decode(text.as_bytes()).or(Err(InvalidDigest))?;
        bytes.try_into().map(Self).or(Err(InvalidDigest))
    }
}

/// A process that stores a copy of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Holder {
    /// The coordinator with this number.
    Coordinator(u64),
    Node(NodeId),
}

/// Names no holders: the leader asks the machines, so that no record of them can be out of date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobRef {
    pub digest: BlobDigest,
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_digests_parse_only_from_their_own_text_form() {
        let digest = BlobDigest(std::array::from_fn(|index| index as u8 * 7));
        let text = digest.to_string();
        assert_eq!(text.parse(), Ok(digest));
        for bad in [&text[1..], &text.to_uppercase(), &"+f".repeat(32), &"ä".repeat(32)] {
            assert_eq!(bad.parse::<BlobDigest>(), Err(InvalidDigest), "{bad}");
        }
    }
}
