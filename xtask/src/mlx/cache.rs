//! Generated files in folders that are named by a hash of their inputs: Cargo does not notice a rebuilt archive under
//! the same path.

use std::fs;
use std::path::{Path, PathBuf};

use crate::commands::sha256;

/// Returns the folder `parent/name/HASH`, which `make` fills unless it did so for the same inputs before.
pub(super) fn cached(
    parent: &Path,
    name: &str,
    inputs: &[&str],
    make: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<PathBuf> {
    let folder = parent.join(name).join(&sha256(inputs.join("\0").as_bytes())[..12]);
    if !folder.join("done").exists() {
        println!("preparing MLX, once: {name}");
        let _ = fs::remove_dir_all(parent.join(name));
        fs::create_dir_all(&folder)?;
        make(&folder)?;
        fs::write(folder.join("done"), "")?;
    }
    Ok(folder)
}

/// C source without block comments and empty lines, so that an edit of a comment rebuilds nothing.
pub(super) fn code_of(source: &str) -> String {
    let mut parts = source.split("/*");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| part.split_once("*/").map_or(part, |(_, code)| code));
    let code: String = [first].into_iter().chain(rest).collect();
    let lines = code.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn cache_rebuilds_only_on_changed_inputs_or_failure() {
        let parent = tempfile::tempdir().unwrap();
        let get = |input, works: bool| {
            cached(parent.path(), "part", &[input], |_| if works { Ok(()) } else { bail!("interrupted") })
        };
        assert!(get("a", false).is_err());
        assert!(get("a", false).is_err(), "a half-made folder was taken");
        let first = get("a", true).unwrap();
        assert_eq!(get("a", false).unwrap(), first);
        assert_ne!(get("b", true).unwrap(), first);
        assert!(!first.exists());
    }

    #[test]
    fn comments_do_not_affect_the_cache_key() {
        let code = code_of("int a;\nint b;\n");
        assert_eq!(code_of("/* Two\n   lines. */\nint a; /* why */\n\nint b;"), code);
        assert_ne!(code_of("int a; /* why */ int c;\nint b;\n"), code);
    }
}
