//! Packages, installed outside the checkout, up to a chat with the real model.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use pomona_cluster_config::STARTER_MODEL;
use pomona_tests::file_server::{Hub, serve};
use pomona_tests::{Machine, ModelWeights, SOON, eventually, get_from, programs, root};

/// The file of `cargo xtask dist` with this ending.
fn packed(ending: &str) -> PathBuf {
    let files = fs::read_dir(programs().join("dist")).expect("no packages: run `cargo xtask test slow`");
    let mut files = files.map(|file| file.unwrap().path());
    files.find(|file| file.to_str().unwrap().ends_with(ending)).unwrap()
}

/// Runs `install.sh` for the user of this home folder, and returns its output or its errors.
fn install(home: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut script = Command::new("sh");
    script.arg(root().join("install.sh")).args(["--prefix", ".local"]).args(arguments);
    let output = script
        .current_dir(home)
        // `--uninstall` clears the disk cache, which must not be the developer's.
        .env("POMONA_STATE", home.join(".pomona"))
        .env("POMONA_TEST_ROOT", home)
        .env("SHELL", "/bin/zsh")
        .env("no_proxy", "127.0.0.1")
        .output()
        .unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

/// Starts the installed program on a machine without any model.
fn first_start(prefix: &Path) -> Machine {
    let hub = Hub::with_weights(STARTER_MODEL, ModelWeights::Real);
    let mut machine = Machine::empty();
    machine.install(prefix.join("bin"));
    machine.set("HF_ENDPOINT", &hub.url);
    machine.set("POMONA_FIRST_MODEL", "");
    // Cargo points it into the build.
    machine.set("LD_LIBRARY_PATH", "");
    machine.start_up("mlx");
    assert_chats(&machine);
    assert!(machine.log().contains(&format!("downloading {STARTER_MODEL} (0.09 GiB)")));
    if cfg!(target_os = "linux") {
        let mapped = fs::read_to_string(format!("/proc/{}/maps", machine.engine_pid())).unwrap();
        assert!(mapped.contains("libmlx") && mapped.contains("libopenblas"));
        for line in mapped.lines() {
            let is_bundled = ["mlx", "blas", "lapack", "fortran"].iter().any(|name| line.contains(name));
            assert!(!is_bundled || line.contains(prefix.to_str().unwrap()), "{line}");
        }
    }
    machine
}

fn assert_chats(machine: &Machine) {
    eventually("it is ready", SOON, || get_from(machine.coordinator, "/v1/ready").0 == 200);
    let (_, answer, errors) =
        machine.pomona(&["chat", "--temperature=0", "--max-tokens=10", "What is the capital of France?"]);
    assert!(answer.contains("Paris"), "{answer}{errors}");
}

/// `--help` names the installed manual, and its links resolve there.
fn assert_manual_is_whole(prefix: &Path) {
    let documents = prefix.join("share/doc/pomona").canonicalize().unwrap();
    let help = Command::new(prefix.join("bin/pomona")).arg("--help").output().unwrap();
    let help = String::from_utf8_lossy(&help.stdout);
    let line = format!("Manual: {}", documents.join("docs/README.md").display());
    assert!(help.contains(&line), "{help}");
    let broken = pomona_tests::links::problems_of_manual(&documents);
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_archive_is_installed_updated_and_removed() {
    let home = tempfile::Builder::new().prefix("a home ").tempdir().unwrap();
    let (home, prefix) = (home.path(), home.path().join(".local"));
    let url = serve(&programs().join("dist"));
    let advice = install(home, &["--from", &url]).unwrap();
    assert!(advice.contains("pomona up"), "{advice}");
    let searched = advice.split_once("fpath=(\"").and_then(|(_, rest)| rest.split_once('"')).unwrap().0;
    assert!(searched.starts_with('/') && Path::new(searched).join("_pomona").is_file(), "{advice}");
    for (file, text) in [
        ("man/man1/pomona-model-pull.1", "GGUF"),
        ("zsh/site-functions/_pomona", "uncordon"),
        ("doc/pomona/sbom.cdx.json", "pkg:cargo/quinn@"),
        ("doc/pomona/THIRD-PARTY.txt", "Apple Inc"),
    ] {
        assert!(fs::read_to_string(prefix.join("share").join(file)).unwrap().contains(text), "{file}");
    }
    assert_manual_is_whole(&prefix);
    let mut machine = first_start(&prefix);

    let cut = install(home, &["--from", &format!("{url}/cut")]);
    assert!(cut.unwrap_err().contains("cannot get"));
    let copy = home.join(packed(".tar.gz").file_name().unwrap());
    fs::copy(packed(".tar.gz"), &copy).unwrap();
    fs::write(copy.with_added_extension("sha256"), "0".repeat(64)).unwrap();
    assert!(install(home, &["--from", "."]).unwrap_err().contains("checksum"));
    assert_eq!(fs::read_dir(prefix.join("libexec")).unwrap().count(), 1);

    assert!(install(home, &["--from", &url]).unwrap().contains("It replaces pomona"));
    assert_chats(&machine);
    machine.stop();
    let began = Instant::now();
    machine.start_up("mlx");
    assert_chats(&machine);
    println!("from the second start to an answer: {:.1?}", began.elapsed());
    assert_eq!(machine.log().matches("downloading").count(), 1);

    fs::write(prefix.join("bin/other"), "").unwrap();
    install(home, &["--uninstall"]).unwrap();
    let left = Command::new("find").args([".", "!", "-type", "d"]).current_dir(prefix).output();
    assert_eq!(String::from_utf8(left.unwrap().stdout).unwrap(), "./bin/other\n");
}

#[test]
#[cfg(any(target_os = "linux", clippy))]
fn the_debian_package_is_installed_into_an_empty_root() {
    let system = tempfile::tempdir().unwrap();
    fs::create_dir_all(system.path().join("var/lib/dpkg")).unwrap();
    let mut dpkg = Command::new("dpkg");
    // The empty root has no record of the C libraries.
    dpkg.args(["--force-depends,not-root,bad-path", "--log=/dev/null", "--root"]).arg(system.path());
    let output = dpkg.arg("--install").arg(packed(".deb")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    first_start(&system.path().join("usr"));
}

#[test]
#[ignore = "builds everything again: `cargo xtask test install`"]
fn programs_from_a_git_url_install_and_serve() {
    let prefix = pomona_tests::installed("POMONA_TEST_INSTALLED");
    first_start(&fs::canonicalize(prefix).unwrap());
}
