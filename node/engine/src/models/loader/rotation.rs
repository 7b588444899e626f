//! Weights whose inputs get a Hadamard rotation.

#[cfg(test)]
mod tests;

use mlx_rs::Dtype;

use super::{LoadError, Source, check_shape};
use crate::blocks::hadamard::Hadamard;
use crate::blocks::linear::Weight;

impl Source {
    /// Gives a layer's weight the rotation that the configuration names for it.
    pub(super) fn rotated(&mut self, path: &str, weight: Weight) -> Result<Weight, LoadError> {
        match self.config.hadamard_blocks.get(path) {
            None | Some(0) => Ok(weight),
            Some(&block) => {
                let rotation = self.rotation(path, block, weight.shape().1 as u32)?;
                Ok(Weight::Rotated(Box::new(weight), rotation))
            }
        }
    }

    /// The embedding's matrix. A rotated one stays as its file has it on every back end: its rows are defined in f16.
    pub(super) fn table(&mut self, path: &str, rows: u32, width: u32) -> Result<Weight, LoadError> {
        let packing = self.config.quantization.as_ref().and_then(|all| all.of(path));
        let (Some(&block), Some(packing)) = (self.config.hadamard_blocks.get(path), packing) else {
            return self.weight(path, rows, width);
        };
        let packed = self.take(&format!("{path}.weight"))?;
        let weight = Weight::Quantized(self.quantized(path, packed, packing, rows, width)?);
        let rotation = match block {
            0 => Hadamard::new(1, vec![false; width as usize].into()),
            block => self.rotation(path, block, width)?,
        };
        Ok(Weight::Rotated(Box::new(weight), rotation))
    }

    /// Reads the signs even in a check without numbers: they are few, and wrong ones give fluent nonsense.
    fn rotation(&mut self, path: &str, block: u32, width: u32) -> Result<Hadamard, LoadError> {
        let name = format!("{path}.signs");
        let signs = self.take(&name)?;
        check_shape(&name, signs.shape(), &[width as i32])?;
        let signs = signs.as_dtype(Dtype::Float32)?;
        signs.eval()?;
        let signs = signs.as_slice::<f32>();
        let is_sign = |sign: &f32| sign.abs().to_bits() == 1.0_f32.to_bits();
        if !signs.iter().all(is_sign) {
            return Err(LoadError::Signs(name));
        }
        Ok(Hadamard::new(block, signs.iter().map(|sign| *sign < 0.0).collect()))
    }
}
