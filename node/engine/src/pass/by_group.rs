//! Splits the tokens of a pass into its groups, for layers with a state, and joins their outputs.

use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;

use super::{Group, Pass};
use crate::runtime::ops;

/// Joins the outputs `[rows, len, …]` of all groups to `[N, width]`.
pub(crate) fn by_group(
    pass: &Pass,
    mut output_of: impl FnMut(&Group) -> Result<Array, Exception>,
) -> Result<Array, Exception> {
    let mut outputs = Vec::with_capacity(pass.groups.len());
    for group in &pass.groups {
        outputs.push(output_of(group)?.reshape(&[group.rows * group.len, -1])?);
    }
    ops::joined(&outputs, 0)
}

/// Some columns of a group's tokens in `[N, width]`, as `[rows, len, columns]`.
pub(crate) fn columns_of(all: &Array, group: &Group, columns: Range<i32>) -> Result<Array, Exception> {
    let end = group.first + group.rows * group.len;
    ops::slice(all, &[group.first, columns.start], &[end, columns.end])?.reshape(&[group.rows, group.len, -1])
}
