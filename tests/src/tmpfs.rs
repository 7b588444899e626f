//! File systems in memory that a test may fill. They need root on Linux.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{SOON, eventually};

/// Room for what is written while a file system shrinks.
const SPARE_BYTES: u64 = 1 << 20;

/// A file system in memory, gone with the test.
pub struct Mounted(PathBuf);

impl Mounted {
    pub fn at(folder: &Path, bytes: u64) -> Self {
        std::fs::create_dir_all(folder).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(folder)
            .status();
        assert!(mounted.expect("mount").success(), "a tmpfs needs root");
        Self(folder.to_owned())
    }

    /// Takes all free space, and returns the file that has it.
    pub fn fill(&self) -> PathBuf {
        let filler = self.0.join("filler");
        let filled = Command::new("dd")
            .args(["if=/dev/zero", "bs=4096"])
            .arg(format!("of={}", filler.display()))
            .output();
        assert!(!filled.unwrap().status.success(), "the disk is full");
        filler
    }

    /// Makes it little larger than its contents, so that filling it takes no memory.
    pub fn shrink(&self) {
        eventually("the file system shrinks", SOON, || {
            let df = Command::new("df").args(["-B1", "--output=used"]).arg(&self.0).output();
            let printed = String::from_utf8(df.expect("df").stdout).unwrap();
            let used: u64 = printed.split_whitespace().last().unwrap().parse().unwrap();
            self.resize(used + SPARE_BYTES)
        });
    }

    /// Returns false if its contents are larger.
    pub fn resize(&self, bytes: u64) -> bool {
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("remount,size={bytes}")]).arg(&self.0);
        mount.status().expect("mount").success()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
