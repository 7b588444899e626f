//! The Gumbel noise of `draw.rs` as operations of MLX.

use mlx_rs::error::Exception;
use mlx_rs::ops::{broadcast_to, minimum};
use mlx_rs::{Array, Dtype};

use super::draw::{GAMMA, MIX_ROUNDS, MIX_SHIFT};
use crate::runtime::backend::Backend;
use crate::runtime::compiled::CompiledGraph;
use crate::runtime::ops;

thread_local! {
    static GUMBEL: CompiledGraph<8> = CompiledGraph::new(graph);
}

/// The noise `[rows, tokens]` for one key of each row. `tokens` has a row for each key, or one for all.
pub(super) fn gumbel(keys: &[u64], tokens: &Array, backend: &Backend) -> Result<Array, Exception> {
    let rows = keys.len() as i32;
    let keys = Array::from_iter(keys.iter().map(|key| key.wrapping_add(GAMMA)), &[rows, 1]);
    let tokens = broadcast_to(tokens, &[rows, tokens.dim(-1)])?;

    // MLX would write constants into the kernel's source: floats with seven digits, and these integers without a suffix.
    let [gamma, first, second, ones] = [GAMMA, MIX_ROUNDS[0].1, MIX_ROUNDS[1].1, u64::MAX].map(scalar);
    let [unit, below_one] = [0.5f32.powi(64), 1.0 - f32::EPSILON].map(Array::from_f32);

    let inputs = [&keys, &tokens, &gamma, &first, &second, &ones, &unit, &below_one];
    GUMBEL.with(|gumbel| gumbel.apply(inputs, backend))
}

fn graph(
    [keys, tokens, gamma, first, second, ones, unit, below_one]: [&Array; 8],
) -> Result<Array, Exception> {
    let fold =
        |bits: &Array, shift: u32| ops::bitwise_xor(bits, &ops::right_shift(bits, &scalar(shift.into()))?);
    let mut bits = tokens.as_dtype(Dtype::Uint64)?.multiply(gamma)?.add(keys)?;
    for ((shift, _), factor) in MIX_ROUNDS.into_iter().zip([first, second]) {
        bits = fold(&bits, shift)?.multiply(factor)?;
    }

    // The uniform number's distance from 1, which f32 resolves where the noise is large.
    let inverted = ops::bitwise_xor(&fold(&bits, MIX_SHIFT)?, ones)?;
    let rest = minimum(inverted.as_dtype(Dtype::Float32)?.multiply(unit)?, below_one)?;
    rest.negative()?.log1p()?.negative()?.log()?.negative()
}

fn scalar(number: u64) -> Array {
    Array::from_slice(&[number], &[])
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::selftest::FastPath;

    use super::*;
    use crate::sampler::draw::noise_key;

    /// On a Mac, compiled and plain operations take different logarithms: scalar and vector ones on the CPU, fast and
    /// precise ones on the GPU (mlx#4461). A wrong constant gives an unrelated uniform number.
    const TOLERANCE: f64 = 1e-5;

    /// The uniform number behind a noise. The noise itself magnifies a logarithm's error near 1 without bound.
    fn uniform(noise: f32) -> f64 {
        assert!(noise.is_finite(), "{noise}");
        (-(-f64::from(noise)).exp()).exp()
    }

    #[test]
    fn compiled_noise_matches_the_plain_operations() {
        crate::runtime::device::select_for_test();
        let compiling = Backend::metal();
        let plain = compiling.clone().without([FastPath::CompiledActivations]);

        // The graph is traced with the first shape.
        for (rows, tokens) in [(1, 20), (3, 20), (2, 50_000), (1, 1)] {
            let keys: Vec<_> = (0..rows).map(|position| noise_key(7, position)).collect();
            let tokens = Array::from_iter((0..tokens as u32).map(|nth| 5 * nth), &[tokens]);
            let [got, want] = [&compiling, &plain].map(|backend| gumbel(&keys, &tokens, backend).unwrap());

            assert_eq!(got.shape(), want.shape());
            for (got, want) in got.as_slice::<f32>().iter().zip(want.as_slice::<f32>()) {
                assert!(
                    (uniform(*got) - uniform(*want)).abs() <= TOLERANCE,
                    "{got}, not {want}, in {rows} rows"
                );
            }
        }
    }
}
