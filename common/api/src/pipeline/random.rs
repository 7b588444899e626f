//! Randomness for ids and seeds.

/// 128 random bits; all zero only if the system has no randomness at all.
pub(crate) fn random() -> u128 {
    let mut bytes = [0; 16];
    let _ = getrandom::fill(&mut bytes);
    u128::from_le_bytes(bytes)
}

/// A seed for a request without one. Its 48 bits survive JavaScript's numbers and a spreadsheet's 15 digits.
pub(crate) fn random_seed() -> u64 {
    random() as u64 >> 16
}
