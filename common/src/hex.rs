//! Hexadecimal encoding of digests and keys.

/// Encodes each byte as two lowercase digits.
pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The inverse of [`encode`].
pub fn decode(digits: &str) -> Option<Vec<u8>> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    (0..digits.len()).step_by(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn digits_are_lowercase_and_zero_padded() {
        assert_eq!(super::encode([0x00, 0x0a, 0xf0, 0xff]), "000af0ff");
    }
}
