//! A small package under the name of the Mac's. Each `node add` packs, copies and unpacks it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use pomona_tests::{programs, root};

const ARCHIVE: &str = "pomona-macos-aarch64.tar.gz";

/// Fills a folder as `cargo xtask dist` does. Packages of different revisions have different programs.
pub(crate) fn pack(folder: &Path, revision: u32) {
    let staging = tempfile::tempdir().unwrap();
    let tree = staging.path().join("pomona");
    for part in ["bin", "libexec/pomona", "share"] {
        fs::create_dir_all(tree.join(part)).unwrap();
    }
    let mut strip = Command::new("strip");
    strip.arg("-o").arg(tree.join("libexec/pomona/pomona")).arg(programs().join("pomona"));
    assert!(strip.status().expect("strip").success());
    // The Macs run the echo engine, which is part of `pomona`.
    let engine = tree.join("libexec/pomona/pomona-engine");
    fs::write(&engine, format!("#!/bin/sh\n# Revision {revision}\n")).unwrap();
    fs::set_permissions(engine, fs::Permissions::from_mode(0o755)).unwrap();
    std::os::unix::fs::symlink("../libexec/pomona/pomona", tree.join("bin/pomona")).unwrap();

    fs::create_dir_all(folder).unwrap();
    fs::copy(root().join("install.sh"), folder.join("install.sh")).unwrap();
    let script = "tar -C \"$1\" -cf - pomona | gzip -1 >\"$0\" && sha256sum \"$0\" >\"$0.sha256\"";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, ARCHIVE]).arg(staging.path()).current_dir(folder);
    assert!(shell.status().unwrap().success());
}
