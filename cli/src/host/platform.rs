//! The platforms that Pomona has packages for.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Platform {
    Mac,
    LinuxX86,
    LinuxArm,
}

impl Platform {
    pub(crate) const ALL: [Self; 3] = [Self::Mac, Self::LinuxX86, Self::LinuxArm];

    pub(crate) fn own() -> Self {
        if pomona_common::platform::is_macos() {
            Self::Mac
        } else if cfg!(target_arch = "aarch64") {
            Self::LinuxArm
        } else {
            Self::LinuxX86
        }
    }

    /// The name that `cargo xtask dist` and `install.sh` use.
    pub(crate) fn archive(self) -> &'static str {
        match self {
            Self::Mac => "pomona-macos-aarch64.tar.gz",
            Self::LinuxX86 => "pomona-linux-x86_64.tar.gz",
            Self::LinuxArm => "pomona-linux-aarch64.tar.gz",
        }
    }

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Mac => "macOS on Apple silicon",
            Self::LinuxX86 => "Linux on x86-64",
            Self::LinuxArm => "Linux on Arm",
        }
    }
}
