//! The staged tree for package managers.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context;

use super::VERSION;
use crate::commands::{output, run, write_if_changed};

const SUMMARY: &str = "Turns a team's Macs into one inference service";

/// Moves the tree to `/usr` of a Debian package in `out`, and returns that file's name.
pub(super) fn deb(tree: &Path, staging: &Path, out: &Path) -> anyhow::Result<String> {
    let architecture = output("dpkg", Command::new("dpkg").arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let glibc = output("getconf", Command::new("getconf").arg("GNU_LIBC_VERSION"))?;
    let glibc = glibc.split_whitespace().last().context("no version of glibc")?;
    let control = format!(
        "Package: pomona
Version: {VERSION}
Architecture: {architecture}
Maintainer: The Pomona project
Section: science
Priority: optional
Depends: libc6 (>= {glibc}), libstdc++6 (>= 12), libgcc-s1
Description: {SUMMARY}
 Coordinator, node and MLX engine behind one endpoint for OpenAI's and
 Anthropic's clients.
"
    );
    write_if_changed(&staging.join("DEBIAN/control"), &control)?;
    fs::rename(tree.join("share/zsh/site-functions"), tree.join("share/zsh/vendor-completions"))?;
    fs::rename(tree, staging.join("usr"))?;
    run("chmod", Command::new("chmod").arg("755").arg(staging).arg(staging.join("DEBIAN")))?;
    let name = format!("pomona_{VERSION}_{architecture}.deb");
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]);
    output("dpkg-deb", dpkg.arg(staging).arg(out.join(&name)))?;
    Ok(name)
}

/// A Homebrew formula for the archive at `url`. It picks the build of MLX as `install.sh` does.
pub(super) fn formula(url: &str, sha256: &str) -> String {
    // Only the address of a release names the project's page.
    let repository = url.split_once("/releases/download/");
    let homepage = repository.map_or_default(|(page, _)| format!("\n  homepage \"{page}\""));
    format!(
        r##"class Pomona < Formula
  desc "{SUMMARY}"{homepage}
  url "{url}"
  version "{VERSION}"
  sha256 "{sha256}"
  license any_of: ["MIT", "Apache-2.0"]

  depends_on arch: :arm64
  depends_on macos: :sonoma

  # Homebrew would otherwise rewrite the install names of MLX's libraries, and replace their signatures.
  preserve_rpath

  def install
    cd "libexec/pomona" do
      minimum = ->(build) {{ Version.new(build.delete_prefix("mlx-")) }}
      builds = Dir["mlx-*"]
      best = builds.select {{ |build| minimum[build] <= Version.new(MacOS.full_version.to_s) }}.max_by(&minimum)
      rm "mlx"
      ln_s best, "mlx"
      rm_r builds - [best]
    end
    bash_completion.install "share/bash-completion/completions/pomona"
    prefix.install "bin", "libexec", "share"
  end

  def caveats
    <<~EOS
      Restart Pomona after `brew upgrade`, which deletes the folder from which a running node starts its engine.
      For a service:
        sudo launchctl kickstart -k system/dev.pomona.node
      On a coordinator's machine, do the same for dev.pomona.coordinator.
    EOS
  end

  test do
    assert_match version.to_s, shell_output("#{{bin}}/pomona --version")
    assert_match "mlx_version", shell_output("#{{libexec}}/pomona/pomona-engine info")
  end
end
"##
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_formulas_homepage_is_the_repository_of_its_release() {
        let released = formula("https://example.com/team/pomona/releases/download/v1/pomona.tar.gz", "0");
        assert!(released.contains("\n  homepage \"https://example.com/team/pomona\"\n  url "), "{released}");
        assert!(!formula("file:///dist/pomona.tar.gz", "0").contains("homepage"));
    }
}
