//! Where a Mac package keeps MLX's libraries and kernels.

use crate::mlx::platform::MacOs;

pub(super) const RUN_PATH: &str = "@executable_path/mlx";

/// MLX loads it from the folder of its library.
pub(super) const KERNELS: &str = "mlx.metallib";

pub(super) fn library_folder(min_macos: MacOs) -> String {
    format!("mlx-{min_macos}")
}
