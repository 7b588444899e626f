//! The programs that the machines of `tests/journeys`, the tests of `node add` and the stand-ins for a Mac run.

use std::path::Path;
use std::process::Command;

use crate::apt;
use crate::commands::{exists, is_root};

/// Debian's packages, each with a file of it. The machines' `PATH` has only the system's folders.
const TOOLS: [(&str, &str); 3] =
    [("curl", "/usr/bin/curl"), ("nftables", "/usr/sbin/nft"), ("procps", "/usr/bin/pkill")];
const SSH: [(&str, &str); 2] = [("openssh-client", "/usr/bin/ssh"), ("openssh-server", "/usr/sbin/sshd")];
/// The stand-in for launchctl needs Python, and the disk that ignores letter case FUSE.
const MAC: [(&str, &str); 3] = [
    ("zsh", "/usr/bin/zsh"),
    ("python3", "/usr/bin/python3"),
    ("libfuse3-dev", "/usr/include/fuse3/fuse_lowlevel.h"),
];

pub(super) fn install_tools() -> anyhow::Result<()> {
    install(&[TOOLS.as_slice(), &SSH].concat())
}

/// A real Mac has a disk that ignores letter case, and the rest.
pub(super) fn install_mac_tools() -> anyhow::Result<()> {
    if cfg!(target_os = "macos") { Ok(()) } else { install(&MAC) }
}

/// Without `ip` not even root can make a network. Other users could not use it.
pub(super) fn install_iproute2_as_root() -> anyhow::Result<()> {
    // `exists` would ask for `--version`, which `ip` refuses.
    let is_missing =
        cfg!(target_os = "linux") && is_root()? && Command::new("ip").arg("-V").output().is_err();
    if is_missing { apt::install(&["iproute2"]) } else { Ok(()) }
}

pub(super) fn install_zsh() -> anyhow::Result<()> {
    if exists("zsh") { Ok(()) } else { apt::install(&["zsh"]) }
}

pub(super) fn install_sshd() -> anyhow::Result<()> {
    install(&SSH)
}

fn install(tools: &[(&str, &str)]) -> anyhow::Result<()> {
    let missing = tools.iter().filter(|(_, file)| !Path::new(file).exists());
    let packages: Vec<_> = missing.map(|(package, _)| *package).collect();
    if packages.is_empty() { Ok(()) } else { apt::install(&packages) }
}
