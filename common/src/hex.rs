//! Hexadecimal encoding of digests and keys.

use data_encoding::HEXLOWER_PERMISSIVE;

/// Encodes each byte as two lowercase digits.
pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes.as_ref())
}

/// The inverse of [`encode`], for digits of either case.
pub fn decode(digits: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()
}
