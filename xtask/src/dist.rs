//! `cargo xtask dist`: what people install. Every package has the same tree, which fits under any prefix:
//! `libexec/pomona` with the programs and their libraries, a link in `bin`, and `share`.

mod libraries;
mod notices;
mod packages;

use std::env::consts::{ARCH, OS};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::commands::{exists, output, run, sha256, write_if_changed};
use crate::{mlx, up};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/pomona"),
    ("zsh", "share/zsh/site-functions/_pomona"),
    ("fish", "share/fish/vendor_completions.d/pomona.fish"),
];

pub(crate) fn dist(url: Option<&str>) -> anyhow::Result<()> {
    // It becomes part of a shell script and of Ruby.
    let is_plain = |url: &str| {
        url.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b":/._-~%+@".contains(&byte))
    };
    ensure!(
        url.is_none_or(is_plain),
        "--url takes a plain address of a folder, without a query"
    );
    libraries::ensure_tools()?;
    mlx::ensure()?;
    pack(
        &up::build()?,
        &crate::target().join("dist"),
        url.map(|url| url.trim_end_matches('/')),
    )
}

/// Replaces the folder `out` by one with the packages of these programs.
pub(crate) fn pack(programs: &Path, out: &Path, url: Option<&str>) -> anyhow::Result<()> {
    let _ = fs::remove_dir_all(out);
    let staging = out.join("staging");
    let tree = staging.join("pomona");
    stage(programs, &tree)?;

    let name = format!("pomona-{OS}-{ARCH}.tar.gz");
    let mut tar = Command::new("tar");
    tar.env("COPYFILE_DISABLE", "1").arg("-czf").arg(out.join(&name));
    run("tar", tar.arg("-C").arg(&staging).arg("pomona"))?;
    let sum = write_checksum(out, &name)?;

    let published = format!("\nfrom='{}'\n", url.unwrap_or_default());
    fs::write(
        out.join("install.sh"),
        include_str!("../../install.sh").replace("\nfrom=''\n", &published),
    )?;
    if cfg!(target_os = "macos") {
        let url = url.map_or_else(|| format!("file://{}", out.display()), str::to_owned);
        fs::write(
            out.join("pomona.rb"),
            packages::formula(&format!("{url}/{name}"), &sum),
        )?;
    } else if exists("dpkg-deb") {
        write_checksum(out, &packages::deb(&tree, &staging, out)?)?;
    }
    Ok(fs::remove_dir_all(staging)?)
}

fn stage(programs: &Path, tree: &Path) -> anyhow::Result<()> {
    let [bin, libexec, man, doc] =
        ["bin", "libexec/pomona", "share/man/man1", "share/doc/pomona"].map(|part| tree.join(part));
    for folder in [&bin, &libexec, &man, &doc] {
        fs::create_dir_all(folder)?;
    }
    for program in ["pomona", "pomona-engine"] {
        run(
            "strip",
            Command::new("strip")
                .arg("-o")
                .arg(libexec.join(program))
                .arg(programs.join(program)),
        )?;
    }
    std::os::unix::fs::symlink("../libexec/pomona/pomona", bin.join("pomona"))?;
    let bundled = libraries::bundle(&libexec)?;

    let pomona = || Command::new(bin.join("pomona"));
    run("manual pages", pomona().arg("man-pages").arg(man))?;
    for (shell, path) in COMPLETIONS {
        write_if_changed(
            &tree.join(path),
            &output("completions", pomona().args(["completions", shell]))?,
        )?;
    }
    let mut documents = Command::new("cp");
    documents.current_dir(crate::root());
    documents.args(["-R", "README.md", "LICENSE-APACHE", "LICENSE-MIT", "docs"]);
    run("cp", documents.arg(&doc))?;
    notices::write(&doc, &libexec, &bundled)?;
    // Packages must not depend on the builder's umask.
    run(
        "chmod",
        Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(tree),
    )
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
