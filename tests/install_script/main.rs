//! `install.sh` on stand-ins of Macs, with archives whose programs are scripts.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use pomona_tests::file_server::serve;
use pomona_tests::{free_port, root};

const ARCHIVE: &str = "pomona-macos-aarch64.tar.gz";
const BOTH_LIBRARIES: &[&str] = &["14.0", "26.2"];

/// macOS's tools, as far as they are known to answer. Any other call fails.
const TOOLS: [(&str, &str); 4] = [
    (
        "uname",
        r#"[ "$*" = -sm ] || exit 64
if [ "$CHIP" = apple ]; then echo Darwin arm64; else echo Darwin x86_64; fi"#,
    ),
    (
        "sw_vers",
        r#"[ "$*" = -productVersion ] || exit 64
if [ "$SYSTEM_VERSION_COMPAT" = 1 ]; then echo 10.16; else echo "$MACOS"; fi"#,
    ),
    (
        "sysctl",
        r#"[ "$*" = '-n hw.optional.arm64' ] || exit 64
[ "$CHIP" != intel ] || { echo "sysctl: unknown oid '$2'" >&2; exit 1; }
echo 1"#,
    ),
    (
        "xattr",
        r#"[ $# = 3 ] || exit 64
[ -e "$3" ] || { echo "xattr: No such file: $3" >&2; exit 1; }
[ -e "$3.$2" ] || { echo "xattr: $3: No such xattr: $2" >&2; exit 1; }
case "$1" in -p) cat "$3.$2" ;; -d) rm "$3.$2" ;; *) exit 64 ;; esac"#,
    ),
];

fn write_script(path: &Path, body: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, format!("#!/bin/sh\n{body}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

struct Mac {
    home: tempfile::TempDir,
    /// `apple`, `intel`, or `rosetta` for an Intel shell on Apple silicon.
    chip: &'static str,
    macos: &'static str,
}

impl Mac {
    fn new(macos: &'static str) -> Self {
        let home = tempfile::Builder::new().prefix("a home ").tempdir().unwrap();
        for (name, body) in TOOLS {
            write_script(&home.path().join("tools").join(name), body);
        }
        Self { home, chip: "apple", macos }
    }

    /// A Mac that has version 1, and the packages of version 2 in `v2`.
    fn before_update() -> Self {
        let mac = Self::new("15.7.1");
        mac.pack("v1", BOTH_LIBRARIES, "true");
        mac.pack("v2", BOTH_LIBRARIES, "true");
        mac.assert_installs("v1");
        mac
    }

    fn path(&self, path: &str) -> PathBuf {
        self.home.path().join(path)
    }

    fn shell(&self, arguments: &[&str]) -> Output {
        let path = std::env::var("PATH").unwrap();
        Command::new("sh")
            .args(arguments)
            .current_dir(self.home.path())
            .env("HOME", self.home.path())
            .env("PATH", format!("{}:{path}", self.path("tools").display()))
            .envs([("CHIP", self.chip), ("MACOS", self.macos)])
            .envs([("SYSTEM_VERSION_COMPAT", "1"), ("no_proxy", "127.0.0.1")])
            .output()
            .unwrap()
    }

    /// Writes packages into the folder `version`. Each library holds the macOS version that it needs.
    fn pack(&self, version: &str, libraries: &[&str], engine: &str) {
        let tree = self.path(version).join("pomona");
        let programs = tree.join("libexec/pomona");
        write_script(&programs.join("pomona"), &format!("echo pomona {version}"));
        write_script(&programs.join("pomona-engine"), engine);
        for minimum in libraries {
            let folder = programs.join(format!("mlx-{minimum}"));
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("libmlx.dylib"), minimum).unwrap();
        }
        if let Some(oldest) = libraries.first() {
            symlink(format!("mlx-{oldest}"), programs.join("mlx")).unwrap();
        }
        for folder in ["bin", "share"] {
            fs::create_dir(tree.join(folder)).unwrap();
        }
        symlink("../libexec/pomona/pomona", tree.join("bin/pomona")).unwrap();
        // The file server only cuts long answers.
        fs::copy(root().join("LICENSE-APACHE"), tree.join("share/LICENSE")).unwrap();
        let sum = format!("{{ sha256sum {ARCHIVE} || shasum -a 256 {ARCHIVE}; }} >{ARCHIVE}.sha256");
        let packed = self.shell(&["-c", &format!("cd {version} && tar -czf {ARCHIVE} pomona && {sum}")]);
        assert!(packed.status.success(), "{packed:?}");
    }

    fn install(&self, from: &str) -> Output {
        self.shell(&[root().join("install.sh").to_str().unwrap(), "--from", from])
    }

    fn assert_installs(&self, version: &str) {
        let output = self.install(version);
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        let printed = self.shell(&["-c", ".local/bin/pomona"]).stdout;
        assert_eq!(String::from_utf8(printed).unwrap(), format!("pomona {version}\n"));
    }

    /// Returns the one line of the error, after checking that no installed file changed.
    fn refusal(&self, from: &str) -> String {
        let before = contents(&self.path(".local"));
        let output = self.install(from);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
        assert_eq!(contents(&self.path(".local")), before);
        error
    }
}

/// Everything below a folder, by relative path. Folders have no text.
fn contents(folder: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            let below = contents(&entry.path()).into_iter();
            found.extend(below.map(|(path, text)| (name.join(path), text)));
            found.insert(name, String::new());
        } else {
            found.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
    found
}

#[test]
fn each_macos_gets_the_newest_mlx_that_it_can_load() {
    let mut mac = Mac::new("14.0");
    mac.pack("v1", BOTH_LIBRARIES, r#"test -f "${0%/*}/mlx/libmlx.dylib""#);
    for (macos, expected) in [
        ("14.0", "14.0"),
        ("26.2", "26.2"),
        ("15.7.1", "14.0"),
        ("26.10", "26.2"),
        ("26.0.2", "14.0"),
        ("27.0", "26.2"),
        ("26.1", "14.0"),
    ] {
        mac.macos = macos;
        mac.assert_installs("v1");
        let listed = mac.shell(&["-c", "cd .local/libexec/pomona && ls -d mlx-* && cat mlx/libmlx.dylib"]);
        let listed = String::from_utf8(listed.stdout).unwrap();
        assert_eq!(listed, format!("mlx-{expected}\n{expected}"), "{macos}");
    }
}

#[test]
fn a_released_archive_without_libraries_is_installed() {
    let mac = Mac::new("15.0");
    mac.pack("v1", &[], "true");
    mac.assert_installs("v1");
}

#[test]
fn unsupported_macs_get_a_remedy() {
    let mut mac = Mac::before_update();
    for (chip, macos, advice) in [
        ("intel", "15.7.1", "install Pomona on one with Apple silicon"),
        ("rosetta", "15.7.1", "'arch -arm64 sh'"),
        ("apple", "13.7.8", "this is 13.7.8; run Software Update"),
    ] {
        (mac.chip, mac.macos) = (chip, macos);
        let error = mac.refusal("v2");
        assert!(error.contains(advice), "{error}");
    }
}

#[test]
fn archives_that_cannot_run_here_are_refused() {
    let mac = Mac::before_update();
    mac.pack("newer", &["26.2"], "true");
    assert!(mac.refusal("newer").contains("needs macOS 26.2"));
    mac.pack("broken", BOTH_LIBRARIES, "echo no Metal device >&2; exit 1");
    let error = mac.refusal("broken");
    assert!(error.contains("(no Metal device)"), "{error}");
}

#[test]
fn suggested_quarantine_command_unblocks_install() {
    let mac = Mac::before_update();
    let attribute = mac.path(&format!("v2/{ARCHIVE}.com.apple.quarantine"));
    fs::write(attribute, "0083;00000000;Safari;").unwrap();
    let error = mac.refusal("v2");
    let (_, command) = error.rsplit_once(": ").unwrap();
    assert!(command.starts_with("xattr -d"), "{error}");
    assert!(mac.shell(&["-c", command]).status.success());
    mac.assert_installs("v2");
}

#[test]
fn failed_downloads_leave_the_installation_intact() {
    let mac = Mac::before_update();
    let url = serve(&mac.path("v2"));
    for (from, advice) in [
        (format!("{url}/cut"), "broke off, so run this again"),
        (format!("{url}/elsewhere"), "check the address"),
        (format!("http://127.0.0.1:{}", free_port()), "check the network"),
        ("elsewhere".to_owned(), "give --from the folder"),
    ] {
        let error = mac.refusal(&from);
        assert!(error.contains(advice), "{error}");
    }
    let archive = mac.path("v2").join(ARCHIVE);
    fs::write(&archive, &fs::read(&archive).unwrap()[..500]).unwrap();
    assert!(mac.refusal(&url).contains("get both files again"));
}
