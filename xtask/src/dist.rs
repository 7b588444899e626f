//! `cargo xtask dist`: what people install. Every package has the same tree, which fits under any prefix:
//! `libexec/pomona` with the programs and their libraries, a link in `bin`, and `share`.

mod checks;
mod layout;
mod linux;
mod mac;
mod macho;
mod notices;
mod packages;

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use clap::ValueEnum;

use crate::commands::{cargo, exists, output, run, sha256, write_if_changed};
use crate::{darwin, mlx, up};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PROGRAMS: [&str; 2] = ["pomona", "pomona-engine"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/pomona"),
    ("zsh", "share/zsh/site-functions/_pomona"),
    ("fish", "share/fish/vendor_completions.d/pomona.fish"),
];

/// A platform whose packages other machines can make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Target {
    /// Macs with Apple silicon.
    #[value(name = "aarch64-apple-darwin")]
    Mac,
}

/// Programs to pack, by the way in which they were built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Build {
    Linux,
    Mac,
    MacOnLinux,
}

impl Build {
    const NATIVE: Self = if cfg!(target_os = "macos") { Self::Mac } else { Self::Linux };

    fn is_for_mac(self) -> bool {
        self != Self::Linux
    }
}

pub(crate) fn dist(target: Option<Target>, url: Option<&str>) -> anyhow::Result<()> {
    // It becomes part of a shell script and of Ruby.
    let is_plain =
        |url: &str| url.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":/._-~%+@".contains(&byte));
    ensure!(url.is_none_or(is_plain), "--url takes a plain address of a folder, without a query");
    let (out, url) = (crate::target().join("dist"), url.map(|url| url.trim_end_matches('/')));
    if target.is_none() || Build::NATIVE.is_for_mac() {
        mlx::ensure_for_packages()?;
        return pack(&up::build_release()?, &out, url);
    }
    darwin::ensure_target()?;
    mlx::ensure()?;
    let programs = darwin::cross_build(layout::RUN_PATH)?;
    pack_build(Build::MacOnLinux, &programs, &out, url)
}

/// Replaces the folder `out` by one with the packages of these programs of this machine.
pub(crate) fn pack(programs: &Path, out: &Path, url: Option<&str>) -> anyhow::Result<()> {
    pack_build(Build::NATIVE, programs, out, url)
}

fn pack_build(build: Build, programs: &Path, out: &Path, url: Option<&str>) -> anyhow::Result<()> {
    let _ = fs::remove_dir_all(out);
    let staging = out.join("staging");
    let tree = staging.join("pomona");
    stage(build, programs, &tree)?;

    let name = if build.is_for_mac() {
        "pomona-macos-aarch64.tar.gz".to_owned()
    } else {
        format!("pomona-linux-{ARCH}.tar.gz")
    };
    let mut tar = Command::new("tar");
    tar.env("COPYFILE_DISABLE", "1").arg("-czf").arg(out.join(&name));
    run("tar", tar.arg("-C").arg(&staging).arg("pomona"))?;
    let sum = write_checksum(out, &name)?;

    let published = format!("\nfrom='{}'\n", url.unwrap_or_default());
    fs::write(out.join("install.sh"), include_str!("../../install.sh").replace("\nfrom=''\n", &published))?;
    if build.is_for_mac() {
        let url = url.map_or_else(|| format!("file://{}", out.display()), str::to_owned);
        fs::write(out.join("pomona.rb"), packages::formula(&format!("{url}/{name}"), &sum))?;
    } else if exists("dpkg-deb") {
        write_checksum(out, &packages::deb(&tree, &staging, out)?)?;
    }
    Ok(fs::remove_dir_all(staging)?)
}

fn stage(build: Build, programs: &Path, tree: &Path) -> anyhow::Result<()> {
    let [bin, libexec, man, doc] =
        ["bin", "libexec/pomona", "share/man/man1", "share/doc/pomona"].map(|part| tree.join(part));
    for folder in [&bin, &libexec, &man, &doc] {
        fs::create_dir_all(folder)?;
    }
    std::os::unix::fs::symlink("../libexec/pomona/pomona", bin.join("pomona"))?;
    let bundled = match build {
        Build::Linux => linux::bundle(programs, &libexec)?,
        Build::Mac | Build::MacOnLinux => mac::bundle(build, programs, &libexec)?,
    };

    let runnable = match build {
        Build::Linux | Build::Mac => bin.join("pomona"),
        Build::MacOnLinux => build_for_manual()?,
    };
    let pomona = || Command::new(&runnable);
    run("manual pages", pomona().arg("man-pages").arg(man))?;
    for (shell, path) in COMPLETIONS {
        write_if_changed(&tree.join(path), &output("completions", pomona().args(["completions", shell]))?)?;
    }
    let mut documents = Command::new("cp");
    documents.current_dir(crate::root());
    documents.args(["-R", "README.md", "LICENSE-APACHE", "LICENSE-MIT", "docs"]);
    // The manual links to these.
    documents.args(["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]);
    run("cp", documents.arg(&doc))?;
    notices::write(build, &doc, &libexec, &bundled)?;
    // Packages must not depend on the builder's umask.
    run("chmod", Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(tree))
}

/// An unoptimised `pomona` for this machine. Its commands are the same on every platform.
fn build_for_manual() -> anyhow::Result<PathBuf> {
    println!("building pomona for this machine, to write manual pages and completions");
    run("build", cargo().args(["build", "--locked", "-p", "pomona"]))?;
    Ok(crate::target().join("debug/pomona"))
}

/// Writes `NAME.sha256` as `sha256sum` does, and returns the sum.
fn write_checksum(folder: &Path, name: &str) -> anyhow::Result<String> {
    let path = folder.join(name);
    let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let sum = sha256(&bytes);
    fs::write(path.with_added_extension("sha256"), format!("{sum}  {name}\n"))?;
    println!("{}: {} MB", path.display(), bytes.len() / 1_000_000);
    Ok(sum)
}
