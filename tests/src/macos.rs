//! A Mac, as far as its programs tell: the stand-ins of `tests/macos` in a root folder, with the facts that they report.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Machine;

const FACTS: &str = "Library/StandIns";
/// A new mini without `logins`. A laptop also has `battery`, in percent.
const DEFAULTS: [(&str, &str); 5] = [
    ("version", "15.5"),
    ("local_host_name", "mac"),
    ("supply", "AC Power"),
    ("sleep", "1"),
    ("interface", "Ethernet"),
];

/// What the assertions of `caffeinate` make of a Mac that gets no input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wakefulness {
    Sleeps,
    /// It runs without its graphics, also with a closed lid.
    DarkWake,
    /// Closing its lid sends it to sleep.
    AwakeWhileOpen,
    /// With a closed lid it goes on in dark wake.
    Awake,
}

/// The files of a Mac below a folder that stands for `/`.
pub struct Files(PathBuf);

impl Files {
    pub fn install(root: &Path) -> Self {
        for folder in ["usr/bin", "usr/sbin", "run", "Library/LaunchDaemons", FACTS] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        for folder in ["bin", "sbin"] {
            let scripts = fs::read_dir(crate::root().join("tests/macos").join(folder)).unwrap();
            // By another process: a file that is open here would be busy for programs that start meanwhile.
            let mut install = Command::new("install");
            install.args(["-m", "755"]).args(scripts.map(|script| script.unwrap().path()));
            assert!(install.arg(root.join("usr").join(folder)).status().unwrap().success());
        }
        let files = Self(root.to_owned());
        DEFAULTS.iter().for_each(|(fact, value)| files.set(fact, value));
        files
    }

    pub fn set(&self, fact: &str, value: &str) {
        // In one step: a stand-in may read it at any time.
        let draft = self.0.join(FACTS).join("draft");
        fs::write(&draft, format!("{value}\n")).unwrap();
        fs::rename(&draft, draft.with_file_name(fact)).unwrap();
    }

    /// From macOS 15 on, daemons get this library, and with it only the networks that were exempt at the last boot.
    pub fn deny_lan(&self, library: &Path) {
        fs::copy(library, self.0.join(FACTS).join("denial.so")).unwrap();
    }
}

/// A Mac without namespaces. Its daemons end with the value.
pub struct Mac {
    files: Files,
    root: tempfile::TempDir,
}

impl Mac {
    #[expect(clippy::new_without_default, reason = "it writes files")]
    pub fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        // The stand-ins compare their own paths, and a Mac's temporary folder lies behind a link.
        Self { files: Files::install(&root.path().canonicalize().unwrap()), root }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().canonicalize().unwrap().join(name)
    }

    pub fn set(&self, fact: &str, value: &str) {
        self.files.set(fact, value);
    }

    /// The environment that makes Pomona take this Mac for its own.
    pub fn variables(&self) -> [(&'static str, String); 3] {
        let (root, path) = (self.files.0.display(), std::env::var("PATH").unwrap());
        [
            ("PATH", format!("{root}/usr/bin:{root}/usr/sbin:{path}")),
            (pomona_common::platform::VARIABLE, "macos".to_owned()),
            ("POMONA_TEST_ROOT", root.to_string()),
        ]
    }

    pub fn attach(&self, machine: &mut Machine) {
        for (name, value) in self.variables() {
            machine.set(name, value);
        }
    }

    /// Runs a line in a shell: whether it succeeded, and its output with its errors.
    pub fn run(&self, line: &str) -> (bool, String) {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).envs(self.variables()).env_remove("SUDO_USER");
        let (has_succeeded, output, errors) = crate::run_to_end(shell);
        (has_succeeded, output + &errors)
    }

    pub fn wakefulness(&self) -> Wakefulness {
        let (_, assertions) = self.run("pmset -g assertions");
        let holds = |kind: &str| assertions.contains(&format!("(caffeinate): {kind} "));
        match (holds("PreventUserIdleSystemSleep"), holds("PreventSystemSleep")) {
            (false, false) => Wakefulness::Sleeps,
            (false, true) => Wakefulness::DarkWake,
            (true, false) => Wakefulness::AwakeWhileOpen,
            (true, true) => Wakefulness::Awake,
        }
    }

    pub fn break_tool(&self, name: &str) {
        let tool = self.tool(name);
        fs::remove_file(&tool).unwrap();
        std::os::unix::fs::symlink("/usr/bin/false", tool).unwrap();
    }

    /// On a real Mac, the system's program is found instead.
    pub fn remove_tool(&self, name: &str) {
        fs::remove_file(self.tool(name)).unwrap();
    }

    /// Stops its daemons, and starts those that have a file. Other processes go on.
    pub fn restart(&self) {
        for verb in ["halt", "boot"] {
            let (has_succeeded, printed) = self.launchd(verb);
            assert!(has_succeeded, "{printed}");
        }
    }

    /// By its path, so that a test without the stand-in never reaches a real launchctl.
    fn launchd(&self, verb: &str) -> (bool, String) {
        self.run(&format!("SUDO_USER=test '{}' {verb}", self.path("usr/bin/launchctl").display()))
    }

    fn tool(&self, name: &str) -> PathBuf {
        let paths = ["usr/bin", "usr/sbin"].map(|folder| self.path(folder).join(name));
        paths.into_iter().find(|path| path.exists()).expect("a stand-in")
    }
}

impl Drop for Mac {
    fn drop(&mut self) {
        self.launchd("halt");
    }
}
