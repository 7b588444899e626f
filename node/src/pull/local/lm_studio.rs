//! Finds a model in LM Studio's folder, which its settings may move to another disk.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{no_model, refuse_absent_store};
use crate::pull::PullError;
use crate::pull::source::is_path;

/// `usual` is the default folder of models, beside the settings. Models from before a move stay there.
pub(super) fn locate(name: &str, usual: &Path) -> Result<PathBuf, PullError> {
    let chosen = chosen_folder(usual).filter(|folder| folder != usual);
    let folders: Vec<&Path> = chosen.as_deref().into_iter().chain([usual]).collect();
    let mut paths = folders.iter().map(|folder| folder.join(name));
    if let Some(path) = paths.find(|path| is_path(name) && path.exists()) {
        return Ok(path);
    }
    for folder in folders {
        refuse_absent_store(&folder.join(name))?;
    }
    match chosen {
        Some(folder) if !folder.exists() => Err(no_model(
            &folder,
            "LM Studio keeps its models there, and the folder is missing: connect its disk",
        )),
        chosen => {
            Err(no_model(&chosen.as_deref().unwrap_or(usual).join(name), "LM Studio has no such model"))
        }
    }
}

fn chosen_folder(usual: &Path) -> Option<PathBuf> {
    let settings = fs::read(usual.with_file_name("settings.json")).ok()?;
    let settings: Value = serde_json::from_slice(&settings).ok()?;
    let folder = PathBuf::from(settings["downloadsFolder"].as_str()?);
    folder.is_absolute().then_some(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_are_found_on_another_disk_and_its_absence_is_named() {
        let home = tempfile::tempdir().unwrap();
        let (usual, disk) = (home.path().join("models"), home.path().join("SSD"));
        let refusal = |name: &str| locate(name, &usual).unwrap_err().to_string();
        std::os::unix::fs::symlink(&disk, &usual).unwrap();
        assert!(refusal("team/new").contains("SSD, which is not there"));
        fs::remove_file(&usual).unwrap();

        fs::create_dir_all(usual.join("team/old")).unwrap();
        let settings = serde_json::json!({ "downloadsFolder": disk });
        fs::write(home.path().join("settings.json"), settings.to_string()).unwrap();
        assert!(refusal("team/new").contains("connect its disk"));

        fs::create_dir_all(disk.join("team/new")).unwrap();
        assert_eq!(locate("team/new", &usual).unwrap(), disk.join("team/new"));
        assert_eq!(locate("team/old", &usual).unwrap(), usual.join("team/old"));
        for name in ["team/other", "../SSD"] {
            assert!(refusal(name).contains("no such model"), "{name}");
        }
    }
}
