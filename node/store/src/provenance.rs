//! The names of a model that is being pulled, for models whose files do not show their task.

use std::fs;
use std::path::Path;

use crate::limited::read_limited;

const MODEL_CARD_BYTES: u64 = 1 << 20;

/// Where a model comes from, and the name that it gets.
#[derive(Debug, Clone, Default)]
pub struct Provenance {
    /// Names of its repository, folder or file, and those in its model card.
    pub(crate) sources: Vec<String>,
    pub(crate) name: String,
}

impl Provenance {
    pub fn of_repository(repository: &str, name: &str) -> Self {
        Self { sources: vec![repository.to_owned()], name: name.to_owned() }
    }

    /// Reads the provenance of a folder or a GGUF file on this machine.
    pub fn of_path(path: &Path, name: &str) -> Self {
        let mut sources = Vec::from_iter(last_name(path));
        if let Ok(resolved) = fs::canonicalize(path) {
            sources.extend(last_name(&resolved));
        }
        if let Ok(card) = read_limited(&path.join("README.md"), MODEL_CARD_BYTES) {
            sources.extend(names_in_card(&String::from_utf8_lossy(&card)));
        }
        Self { sources, name: name.to_owned() }
    }
}

/// The hub's cache keeps a model in `models--OWNER--MODEL/snapshots/COMMIT`.
fn last_name(path: &Path) -> Option<String> {
    let named = match path.parent() {
        Some(parent) if parent.ends_with("snapshots") => parent.parent()?,
        _ => path,
    };
    Some(named.file_name()?.to_string_lossy().into_owned())
}

/// The title, and the `base_model` that `mlx_lm convert` writes. The rest of a card also names other models.
fn names_in_card(card: &str) -> Vec<String> {
    let first = |start: &&str| Some(card.lines().find_map(|line| line.strip_prefix(*start))?.to_owned());
    ["base_model:", "# "].iter().filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_is_known_by_its_repository_and_its_card_but_not_by_its_parents() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("rerankers/models--o--m/snapshots/0a1b");
        fs::create_dir_all(&folder).unwrap();
        let card = "---\nbase_model: o/base\n---\n# Title\nSee Qwen3-Reranker.\n# Usage\n";
        fs::write(folder.join("README.md"), card).unwrap();
        let sources = Provenance::of_path(&folder, "m").sources;
        assert_eq!(sources, ["models--o--m", "models--o--m", " o/base", "Title"]);
    }
}
