//! The Cargo configuration that takes the place of mlx-sys's build script.

use std::path::PathBuf;

use serde_json::json;

use super::platform::MIN_MACOS;

pub(crate) const MAC_TARGET: &str = "aarch64-apple-darwin";
const HEADING: &str = "# Made by `cargo xtask`.\n";
const MAC_LIBRARIES: [&str; 3] = ["static:-bundle=mlxc", "dylib=mlx", "dylib=c++"];
const LINUX_LIBRARIES: [&str; 5] = [
    "static:-bundle,+whole-archive=mlxshim",
    "static:-bundle=mlxc",
    "dylib=openblas",
    "dylib=mlx",
    "dylib=stdc++",
];

pub(crate) struct Link {
    /// The folders of the libraries to link.
    pub(crate) search: Vec<PathBuf>,
    /// The folder of `bindings.rs`, unless the machine's own configuration names it.
    pub(crate) bindings: Option<PathBuf>,
    /// Reaches the engine's build script as `DEP_MLX_LIB_DIR`.
    pub(crate) run_path: PathBuf,
}

impl Link {
    /// JSON's strings and arrays are valid TOML.
    fn table(&self, target: &str, libraries: &[&str]) -> String {
        let search = self.search.iter().map(|folder| format!("native={}", folder.display()));
        format!(
            "[target.{target}.mlx]\nrustc-link-search = {}\nrustc-link-lib = {}\nlib_dir = {}\n{}",
            json!(search.collect::<Vec<_>>()),
            json!(libraries),
            json!(self.run_path.to_string_lossy()),
            self.bindings_line(),
        )
    }

    fn bindings_line(&self) -> String {
        let line =
            |folder: &PathBuf| format!("rustc-env = {{ OUT_DIR = {} }}\n", json!(folder.to_string_lossy()));
        self.bindings.as_ref().map_or_default(line)
    }
}

/// For builds of this machine; on Linux also for type checks of macOS, as the bindings are the same.
pub(super) fn native(os: &str, arch: &str, link: &Link) -> String {
    if os == "macos" {
        let table = link.table(MAC_TARGET, &MAC_LIBRARIES);
        return format!(
            "{HEADING}{table}\n[env]\nMACOSX_DEPLOYMENT_TARGET = {{ value = \"{MIN_MACOS}\", force = true }}\n"
        );
    }
    let table = link.table(&format!("{arch}-unknown-linux-gnu"), &LINUX_LIBRARIES);
    format!("{HEADING}{table}\n[target.{MAC_TARGET}.mlx]\n{}", link.bindings_line())
}

/// What a cross build for macOS adds to the configuration of Linux.
pub(crate) fn cross(link: &Link) -> String {
    let table = link.table(MAC_TARGET, &MAC_LIBRARIES);
    format!("{HEADING}[target.{MAC_TARGET}]\nlinker = \"rust-lld\"\n\n{table}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_links_the_prebuilt_library_from_any_folder_for_the_oldest_macos() {
        let link = Link {
            search: vec![r#"/Users/a "b"\c"#.into()],
            bindings: Some("/bindings".into()),
            run_path: "/wheel".into(),
        };
        assert_eq!(
            native("macos", "aarch64", &link),
            r#"# Made by `cargo xtask`.
[target.aarch64-apple-darwin.mlx]
rustc-link-search = ["native=/Users/a \"b\"\\c"]
rustc-link-lib = ["static:-bundle=mlxc","dylib=mlx","dylib=c++"]
lib_dir = "/wheel"
rustc-env = { OUT_DIR = "/bindings" }

[env]
MACOSX_DEPLOYMENT_TARGET = { value = "14.0", force = true }
"#
        );
    }
}
