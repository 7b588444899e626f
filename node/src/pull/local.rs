//! Models that are on this machine already, by what is in their files and not by their endings: Ollama's have none.

mod lm_studio;
mod ollama;

use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::{ModelName, ModelRecord};
use pomona_store::gguf::Gguf;
use pomona_store::links::DanglingLink;
use pomona_store::{Modelfile, git_lfs};

use super::gguf_choice::part;
use super::{Progress, PullError, Puller, io_error, is_safetensors, stray_adapter};

/// Files of one folder that are looked at.
const MAX_FILES: usize = 4096;
/// What a wheel begins with, as every zip archive.
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";

impl Puller {
    /// As [`Puller::import`], with the defaults of an Ollama model.
    ///
    /// # Errors
    /// As there.
    pub fn import_located(
        &self,
        name: &ModelName,
        model: &Located,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<ModelRecord, PullError> {
        match &model.modelfile {
            Some(modelfile) => self.import_gguf_with(name, &model.path, modelfile, progress),
            None => self.import(name, &model.path, progress),
        }
    }

    /// Imports whatever model a path holds: an MLX folder, a GGUF file or a folder with one, a wheel.
    ///
    /// # Errors
    /// There is none, or several, or it cannot be used.
    pub fn import(
        &self,
        name: &ModelName,
        path: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<ModelRecord, PullError> {
        if path.is_dir() {
            self.import_folder(name, path, progress)
        } else if Gguf::is_at(path) {
            self.import_gguf(name, path, progress)
        } else if begins_with(path, ZIP_MAGIC)? {
            self.import_wheel(name, path, progress)
        } else {
            git_lfs::refuse_pointer(path)?;
            match path.file_name().and_then(|name| name.to_str()) {
                Some(name) if stray_adapter::is_adapter_file(name) => {
                    Err(no_model(path, stray_adapter::REFUSAL))
                }
                _ => Err(no_model(path, "neither GGUF nor a wheel")),
            }
        }
    }

    fn import_folder(
        &self,
        name: &ModelName,
        folder: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<ModelRecord, PullError> {
        let has_adapter = has_file(folder, stray_adapter::is_adapter_file);
        let has_safetensors = has_file(folder, is_safetensors);
        let imported = match only_gguf(folder) {
            // Some repositories of GGUF files have the original's config.json.
            Ok(gguf) if !has_safetensors => self.import_gguf(name, &gguf, progress),
            Err(_) if has_adapter && !has_safetensors => Err(no_model(folder, stray_adapter::REFUSAL)),
            Err(error) if !folder.join("config.json").exists() => Err(error),
            _ => self.copy_folder(name, folder, progress),
        }?;
        if has_adapter && self.adapter.is_none() {
            stray_adapter::warn_left_out();
        }
        Ok(imported)
    }
}

fn no_model(path: &Path, problem: impl Into<String>) -> PullError {
    PullError::Damaged { file: path.display().to_string(), problem: problem.into() }
}

fn begins_with(path: &Path, magic: &[u8]) -> Result<bool, PullError> {
    use std::io::Read;
    let file = fs::File::open(path).map_err(io_error(path))?;
    let mut first = Vec::new();
    file.take(magic.len() as u64).read_to_end(&mut first).map_err(io_error(path))?;
    Ok(first == magic)
}

fn has_file(folder: &Path, is_named: fn(&str) -> bool) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().filter_map(Result::ok);
    let mut names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.any(|name| is_named(&name))
}

/// The one model of a folder as LM Studio keeps them: of a split one the first part, and without projectors
/// and MTP heads.
fn only_gguf(folder: &Path) -> Result<PathBuf, PullError> {
    let entries = fs::read_dir(folder).map_err(io_error(folder))?;
    let mut models: Vec<PathBuf> = entries
        .take(MAX_FILES)
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            let is_sidecar = name.starts_with("mmproj") || name.starts_with("mtp-");
            let is_pointer = name.ends_with(".gguf") && git_lfs::is_pointer(path);
            !is_sidecar && part(&name).is_none_or(|part| part == 1) && (Gguf::is_at(path) || is_pointer)
        })
        .collect();
    models.sort();
    // A clone may have fetched only one of its files. Without any, opening the first pointer says so.
    if models.iter().any(|path| Gguf::is_at(path)) {
        models.retain(|path| Gguf::is_at(path))
    } else {
        models.truncate(1)
    }
    match models.as_slice() {
        [one] => Ok(one.clone()),
        [] => Err(no_model(folder, "it has neither config.json nor a GGUF file")),
        several => {
            let names = several.iter().take(5).filter_map(|path| path.file_name()?.to_str());
            let names = names.collect::<Vec<_>>().join(", ");
            Err(no_model(folder, format!("it has {} models: pull one of {names}", several.len())))
        }
    }
}

/// Where other programs keep their models.
#[derive(Debug, Clone, Default)]
pub struct Homes {
    /// `OLLAMA_MODELS`, `~/.ollama/models`, or where its service on Linux has them.
    pub ollama: Vec<PathBuf>,
    /// LM Studio's default model folder, `~/.lmstudio/models`. The settings beside it may name another.
    pub lm_studio: PathBuf,
}

/// A model on this machine.
#[derive(Debug, Clone, PartialEq)]
pub struct Located {
    pub path: PathBuf,
    /// Set for Ollama's models, whose path is a GGUF file.
    pub modelfile: Option<Modelfile>,
}

impl From<PathBuf> for Located {
    fn from(path: PathBuf) -> Self {
        Self { path, modelfile: None }
    }
}

/// The model behind `ollama:NAME` or `lmstudio:PUBLISHER/MODEL`; `None` for everything else.
///
/// # Errors
/// The program has no such model, or one that is more than a file; or the source lies behind a dangling link.
pub fn locate(source: &str, homes: &Homes) -> Result<Option<Located>, PullError> {
    let found = match source.split_once(':') {
        Some(("ollama", name)) => ollama::locate(name, &homes.ollama),
        Some(("lmstudio", name)) => lm_studio::locate(name, &homes.lm_studio).map(Located::from),
        _ => return refuse_absent_store(Path::new(source)).map(|()| None),
    };
    found.map(Some)
}

/// Refuses a path that lies behind a link to a disk that is not mounted.
fn refuse_absent_store(path: &Path) -> Result<(), PullError> {
    match DanglingLink::on_path(path) {
        Some(DanglingLink { link, target }) => {
            let problem =
                format!("it links to {}, which is not there: {}", target.display(), DanglingLink::REMEDY);
            Err(no_model(&link, problem))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test")]
mod tests {
    use super::*;

    #[test]
    fn only_prefixes_and_dangling_links_are_located() {
        let home = tempfile::tempdir().unwrap();
        let (link, disk) = (home.path().join("models"), home.path().join("Backpack"));
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let homes = Homes { ollama: vec![link.clone()], lm_studio: link.clone() };
        let path = link.join("team/model");
        for source in ["ollama:smollm2", "lmstudio:team/model", path.to_str().unwrap()] {
            let cause = locate(source, &homes).unwrap_err().to_string();
            assert!(cause.contains("Backpack, which is not there"), "{source}: {cause}");
        }
        fs::create_dir_all(disk.join("team/model")).unwrap();
        assert_eq!(locate("lmstudio:team/model", &homes).unwrap(), Some(path.into()));
        assert_eq!(locate("mlx-community/model", &homes).unwrap(), None);
    }

    #[test]
    fn single_model_folder_resolves_to_that_model() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes).unwrap();
        write("README.md", b"# a model");
        assert!(only_gguf(folder.path()).unwrap_err().to_string().contains("neither"));
        write("mmproj-x.gguf", b"GGUF");
        write("mtp-x.gguf", b"GGUF");
        write("Mixture-of-Agents.txt", b"text");
        write("x-00002-of-00002.GGUF", b"GGUF");
        write("x-00001-of-00002.GGUF", b"GGUF");
        let found = only_gguf(folder.path()).unwrap();
        assert!(found.ends_with("x-00001-of-00002.GGUF"), "{}", found.display());
        write("Mixture-of-y.gguf", b"GGUF");
        assert!(only_gguf(folder.path()).unwrap_err().to_string().contains("y.gguf"));
    }
}
