//! MLX on this machine: the device, the rules of its back end, its memory and clock, and the operations and kernels
//! that mlx-rs lacks.

pub mod backend;
pub(crate) mod compiled;
pub mod device;
pub mod emulation;
pub(crate) mod kernel;
pub(crate) mod memory;
#[cfg(test)]
mod metal_rules;
pub(crate) mod ops;
pub(crate) mod row_error;
pub(crate) mod running_sum;
pub(crate) mod timeline;
