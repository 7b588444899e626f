//! Randomness from the operating system.

use crate::error::CoordinatorError;

pub(crate) fn random() -> Result<u128, CoordinatorError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| CoordinatorError::Random(error.to_string()))?;
    Ok(u128::from_le_bytes(bytes))
}
