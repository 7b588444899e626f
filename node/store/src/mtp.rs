//! A head for multi-token prediction (MTP) in a file of its own, since MLX's conversions drop it from the model.
//!
//! The file is no part of a model's digests. It changes no answer, so copies with and without it are the same model.

use std::path::Path;

use crate::config::DecoderConfig;
use crate::{StoreError, header, names};

pub const FILE: &str = "mtp.safetensors";
/// Paths at which publishers put a head beside its model. The last three are Rapid-MLX's, mlx-serve's and OptiQ's.
pub const PUBLISHED_FILES: [&str; 4] =
    [FILE, "mtp/model.safetensors", "mtp/weights.safetensors", "optiq/mtp.safetensors"];
/// The tensor by which a head is recognised. It has the model's width.
pub(crate) const HIDDEN_NORM: &str = "mtp.pre_fc_norm_hidden.weight";

/// The name of one of the file's tensors within the model. mlx-vlm writes them without `mtp.`.
pub fn tensor_name(name: &str) -> String {
    names::of_mtp_head(name).unwrap_or_else(|| format!("mtp.{name}"))
}

/// Returns the bytes of a head's tensors.
///
/// # Errors
/// The file is damaged, or has no head of this model's width.
pub fn check(file: &Path, model: &DecoderConfig) -> Result<u64, StoreError> {
    let tensors = header::read(file)?;
    let fits = tensors.iter().any(|(name, tensor)| {
        tensor_name(name) == HIDDEN_NORM && tensor.shape == [u64::from(model.hidden_size)]
    });
    if fits {
        Ok(tensors.values().map(|tensor| tensor.bytes).sum())
    } else {
        Err(StoreError::invalid(file, "it is not an MTP head for this model"))
    }
}
