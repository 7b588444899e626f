//! macOS's Local Network privacy for single processes, by a preloaded library. Linux only.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

pub struct Denial(tempfile::TempDir);

impl Denial {
    /// Compiles the library.
    pub fn build() -> Self {
        let denial = Self(tempfile::tempdir().unwrap());
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(denial.library());
        compiler.arg(crate::root().join("tests/src/lan/denial.c")).arg("-ldl");
        assert!(compiler.status().unwrap().success());
        denial
    }

    pub fn library(&self) -> PathBuf {
        self.0.path().join("denial.so")
    }

    fn exemptions(&self) -> PathBuf {
        self.0.path().join("exemptions")
    }

    /// The variables that make a process a denied one on a Mac.
    pub fn variables(&self) -> [(&'static str, String); 3] {
        [
            ("LD_PRELOAD", self.library().display().to_string()),
            ("LAN_EXEMPTIONS", self.exemptions().display().to_string()),
            ("POMONA_TEST_PLATFORM", "macos".to_owned()),
        ]
    }

    /// Applies Apple's two commands in a text to processes that start from now on. Each must stand in backticks or on
    /// a line of its own.
    pub fn follow(&self, text: &str) {
        let [wired, wireless] = ["Ethernet", "WiFi"].map(|kind| {
            let start = format!(
                "sudo defaults write com.apple.network.local-network Allowed{kind}LocalNetworkAddresses -array-add "
            );
            let subnets = text.split(['`', '\n']).find_map(|part| part.trim().strip_prefix(&start));
            subnets.unwrap_or_else(|| panic!("no command for {kind} in: {text}"))
        });
        assert_eq!(wired, wireless);
        fs::write(self.exemptions(), wired.replace(' ', "\n")).unwrap();
    }
}
