//! The factors of a LoRA adapter.

use pomona_store::adapter::{self, FACTOR_ENDS};

use super::{LoadError, Source, check_shape};
use crate::blocks::low_rank::LowRank;

impl Source {
    pub(super) fn adapter(&mut self, path: &str, out: u32, input: u32) -> Result<Option<LowRank>, LoadError> {
        let names = FACTOR_ENDS.map(|end| format!("{path}{end}"));
        let Some(rank) = self.tensors.get(&names[0]).and_then(|a| a.shape().last().copied()) else {
            return Ok(None);
        };
        let mut factor = |name: &str, shape: [i32; 2]| -> Result<_, LoadError> {
            let factor = self.take(name)?;
            check_shape(name, factor.shape(), &shape)?;
            Ok(self.backend.widen(&factor.as_dtype(self.backend.dtype)?)?.t().contiguous()?)
        };
        Ok(Some(LowRank {
            a: factor(&names[0], [input as i32, rank])?,
            b: factor(&names[1], [rank, out as i32])?,
        }))
    }

    /// A factor that no layer has taken would make the model another one than was trained.
    pub(super) fn check_adapter_is_applied(&self) -> Result<(), LoadError> {
        match self.tensors.keys().filter(|name| adapter::is_factor(name)).min() {
            Some(name) => Err(LoadError::Unapplied(name.clone())),
            None => Ok(()),
        }
    }
}
