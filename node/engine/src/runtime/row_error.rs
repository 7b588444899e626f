//! The measure by which the checks at load compare a kernel with plain operations.

use std::fmt::Display;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};

/// Largest relative error of a row; infinite for NaN.
pub(crate) fn worst_row(got: &Array, expected: &Array) -> Result<f32, Exception> {
    let errors = squared_norms(&got.as_dtype(Dtype::Float32)?.subtract(expected)?)?;
    let norms = squared_norms(expected)?;
    // A row of almost nothing is measured against the others.
    let floor = 1e-6 * norms.iter().sum::<f32>() / norms.len() as f32 + f32::MIN_POSITIVE;
    let relative = errors
        .iter()
        .zip(&norms)
        .map(|(error, norm)| if error.is_nan() { f32::INFINITY } else { (error / (norm + floor)).sqrt() });
    Ok(relative.fold(0.0, f32::max))
}

/// Fails if the `error` of `what` exceeds the tolerance.
pub(crate) fn require_within(error: f32, tolerance: f32, what: impl Display) -> Result<(), Exception> {
    if error > tolerance {
        return Err(Exception::custom(if error.is_finite() {
            format!("{what} has a relative error of {error:.2}")
        } else {
            format!("{what} is not finite")
        }));
    }
    Ok(())
}

pub(crate) fn squared_norms(rows: &Array) -> Result<Vec<f32>, Exception> {
    let sums = rows.as_dtype(Dtype::Float32)?.square()?.sum_axis(1, false)?;
    sums.eval()?;
    let numbers = sums.to_vec_cast::<f32>();
    numbers.map_err(|error| Exception::custom(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_row_counts_and_a_tiny_one_is_measured_against_the_others() {
        let column = |rows: [f32; 3]| Array::from_slice(&rows, &[3, 1]);
        let error = |got: [f32; 3]| worst_row(&column(got), &column([100.0, 1.0, 0.0])).unwrap();
        assert!((error([100.0, 1.5, 0.0]) - 0.5).abs() < 0.01);
        assert!(error([100.0, 1.0, 1e-5]) < 0.001);
        assert!(error([100.0, f32::NAN, 0.0]).is_infinite());
    }
}
