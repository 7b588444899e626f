//! Wheels that serve as archives of MLX, pinned by hash. None of their Python code runs.

use std::fs;
use std::path::PathBuf;

use crate::python;

/// mlx-sys is written for 0.32.2; `xtask/mlx/compat.h` adapts its calls.
pub(crate) const MLX_VERSION: &str = "0.32.5";

/// The folders of an MLX wheel.
pub(crate) const LIBRARIES: &str = "mlx/lib";
pub(crate) const HEADERS: &str = "mlx/include";

/// A requirements file of `xtask/mlx`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wheels {
    name: &'static str,
    /// The platform tag, unless pip is to choose this machine's.
    platform: Option<&'static str>,
}

impl Wheels {
    pub(crate) const fn native(name: &'static str) -> Self {
        Self { name, platform: None }
    }

    pub(crate) const fn for_platform(name: &'static str, platform: &'static str) -> Self {
        Self { name, platform: Some(platform) }
    }

    pub(crate) fn folder(self) -> PathBuf {
        crate::target().join("py").join(self.name)
    }

    /// The requirements without their comments.
    pub(crate) fn pins(self) -> anyhow::Result<String> {
        let text = fs::read_to_string(crate::root().join(format!("xtask/mlx/{}.txt", self.name)))?;
        let lines = text.split_inclusive('\n');
        Ok(lines.filter(|line| !line.starts_with('#')).collect())
    }

    pub(crate) fn install(self) -> anyhow::Result<PathBuf> {
        match self.platform {
            Some(platform) => python::install_for_platform(self.name, platform),
            None => python::install(self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mlx::platform::{LINUX_WHEELS, METAL_BUILDS};

    #[test]
    fn every_platform_pins_the_same_version_of_mlx_by_hash() {
        let all = METAL_BUILDS.map(|build| build.wheels);
        for wheels in all.into_iter().chain([LINUX_WHEELS]) {
            let pins = wheels.pins().unwrap();
            let pin = pins.lines().find(|line| line.starts_with("mlx-")).unwrap();
            assert!(pin.contains(&format!("=={MLX_VERSION} --hash=sha256:")), "{pin}");
        }
    }
}
