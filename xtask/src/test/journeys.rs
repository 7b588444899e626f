//! The programs that the machines of `tests/journeys` and of the tests of `node add` run.

use std::path::Path;

use crate::commands::apt_install;

/// Debian's packages, each with a file of it. The machines' `PATH` has only the system's folders.
const TOOLS: [(&str, &str); 3] =
    [("curl", "/usr/bin/curl"), ("nftables", "/usr/sbin/nft"), ("procps", "/usr/bin/pkill")];
const SSH: [(&str, &str); 2] = [("openssh-client", "/usr/bin/ssh"), ("openssh-server", "/usr/sbin/sshd")];

pub(super) fn install_tools() -> anyhow::Result<()> {
    install(&[TOOLS.as_slice(), &SSH].concat())
}

pub(super) fn install_sshd() -> anyhow::Result<()> {
    install(&SSH)
}

fn install(tools: &[(&str, &str)]) -> anyhow::Result<()> {
    let missing = tools.iter().filter(|(_, file)| !Path::new(file).exists());
    let packages = Vec::from_iter(missing.map(|(package, _)| *package));
    match packages.is_empty() {
        true => Ok(()),
        false => apt_install(&packages),
    }
}
