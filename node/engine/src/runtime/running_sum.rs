//! Cumulative sums that stay within their array on a GPU.
//!
//! MLX 0.32.2 sized the grid of a scan by dividing the shape by the scanned block, axis by axis
//! (`get_2d_grid_dims_common`). Unless the scanned axis is the last one of a dense array, a factor can be left over. Metal
//! and CUDA then launch too many threadgroups, which write past the end: into weights, with Qwen3.5-27B's 48 heads.
//! 0.32.5 has mended that, but its exclusive sums of strided arrays are wrong on Metal and CUDA (mlx#4966), so the guard stays.

use mlx_rs::Array;
use mlx_rs::error::Exception;

/// The numbers that a sum covers, seen from its own place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Terms {
    UpToOwn,
    Earlier,
    Later,
}

#[expect(clippy::disallowed_methods, reason = "the input has the one layout that is safe")]
pub(crate) fn running_sum(x: &Array, axis: i32, terms: Terms) -> Result<Array, Exception> {
    dense_along(x, axis)?.cumsum(-1, terms == Terms::Later, terms == Terms::UpToOwn)?.swap_axes(axis, -1)
}

/// The array with `axis` as its last one, in the order of its memory.
fn dense_along(x: &Array, axis: i32) -> Result<Array, Exception> {
    let swapped = x.swap_axes(axis, -1)?;
    // `contiguous` would keep any stride of an axis of length 1.
    swapped.reshape(&[-1])?.reshape(swapped.shape())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers that a GPU writes in a scan of this axis, by the rule of MLX 0.32.2.
    fn written_by_gpu(x: &Array, axis: usize) -> usize {
        x.eval().unwrap();
        let block = x.shape()[axis] as usize * x.strides()[axis];
        let (mut blocks, mut divisor) = (1_usize, block);
        for len in x.shape().iter().map(|len| *len as usize) {
            if divisor.is_multiple_of(len) {
                divisor /= len;
                continue;
            }
            blocks *= len;
            if blocks.is_multiple_of(divisor) {
                (blocks, divisor) = (blocks / divisor, 1);
            }
        }
        blocks.next_multiple_of(divisor) * block
    }

    /// Decays as the delta rule cuts them: a view `[chunks, 1, heads, tokens, 1]` of an array that is ordered by token.
    fn decays(chunks: i32, heads: i32, tokens: i32) -> Array {
        let by_token = Array::from_iter(0..chunks * tokens * heads, &[1, chunks, tokens, heads, 1]);
        by_token.transpose_axes(&[1, 0, 3, 2, 4]).unwrap()
    }

    #[test]
    fn a_gpu_writes_exactly_the_numbers_of_the_array() {
        crate::runtime::device::select_for_test();
        let of_27b = decays(6, 48, 16);
        assert_eq!(written_by_gpu(&of_27b, 3), 8 * of_27b.size(), "MLX's own scan");
        for chunks in 1..=12 {
            for heads in [1, 6, 24, 32, 48, 64] {
                for tokens in [1, 6, 10, 16, 64] {
                    let scanned = dense_along(&decays(chunks, heads, tokens), -2).unwrap();
                    assert_eq!(written_by_gpu(&scanned, 4), scanned.size(), "{:?}", scanned.shape());
                }
            }
        }
    }

    #[test]
    fn sums_cover_their_terms_along_any_axis() {
        crate::runtime::device::select_for_test();
        let x = Array::from_slice(&[1, 10, 2, 20, 3, 30], &[3, 2]);
        for (terms, expected) in [
            (Terms::UpToOwn, [1, 10, 3, 30, 6, 60]),
            (Terms::Earlier, [0, 0, 1, 10, 3, 30]),
            (Terms::Later, [5, 50, 3, 30, 0, 0]),
        ] {
            let sums = running_sum(&x, 0, terms).unwrap().reshape(&[-1]).unwrap();
            assert_eq!(sums.as_slice::<i32>(), expected, "{terms:?}");
        }
    }
}
