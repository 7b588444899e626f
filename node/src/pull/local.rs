//! Models that are on this machine already, by what is in their files and not by their endings: Ollama's have none.

use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::{ModelName, ModelRecord};
use pomona_store::gguf::Gguf;
use serde_json::Value;

use super::{Progress, PullError, Puller, io_error};

/// Files of one folder that are looked at.
const MAX_FILES: usize = 4096;
/// What a wheel begins with, as every zip archive.
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";

impl Puller {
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
            match only_gguf(path) {
                // Some repositories of GGUF files have the original's config.json.
                Ok(gguf) if !has_safetensors(path) => self.import_gguf(name, &gguf, progress),
                Err(error) if !path.join("config.json").exists() => Err(error),
                _ => self.copy_folder(name, path, progress),
            }
        } else if Gguf::is_at(path) {
            self.import_gguf(name, path, progress)
        } else if begins_with(path, ZIP_MAGIC)? {
            self.import_wheel(name, path, progress)
        } else {
            Err(no_model(path, "neither GGUF nor a wheel"))
        }
    }
}

fn no_model(path: &Path, problem: impl Into<String>) -> PullError {
    PullError::Damaged {
        file: path.display().to_string(),
        problem: problem.into(),
    }
}

fn begins_with(path: &Path, magic: &[u8]) -> Result<bool, PullError> {
    use std::io::Read;
    let file = fs::File::open(path).map_err(io_error(path))?;
    let mut first = Vec::new();
    file.take(magic.len() as u64)
        .read_to_end(&mut first)
        .map_err(io_error(path))?;
    Ok(first == magic)
}

fn has_safetensors(folder: &Path) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().filter_map(Result::ok);
    let mut names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.any(|name| name.ends_with(".safetensors"))
}

/// Which part of a split model a file is: `NAME-00002-of-00003.gguf`.
pub(super) fn part(name: &str) -> Option<u32> {
    let (before, after) = name.rsplit_once("-of-")?;
    let number = before.rsplit_once('-')?.1;
    let is_number = |text: &str| text.len() == 5 && text.bytes().all(|b| b.is_ascii_digit());
    (is_number(number) && is_number(after.split('.').next()?)).then(|| number.parse().ok())?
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
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .to_lowercase();
            let is_sidecar = name.starts_with("mmproj") || name.starts_with("mtp-");
            !is_sidecar && part(&name).is_none_or(|part| part == 1) && Gguf::is_at(path)
        })
        .collect();
    models.sort();
    match models.as_slice() {
        [one] => Ok(one.clone()),
        [] => Err(no_model(folder, "it has neither config.json nor a GGUF file")),
        several => {
            let names = several
                .iter()
                .take(5)
                .filter_map(|path| path.file_name()?.to_str());
            let names = names.collect::<Vec<_>>().join(", ");
            Err(no_model(
                folder,
                format!("it has {} models: pull one of {names}", several.len()),
            ))
        }
    }
}

/// Where other programs keep their models.
#[derive(Debug, Clone, Default)]
pub struct Homes {
    /// `OLLAMA_MODELS`, `~/.ollama/models`, or where its service on Linux has them.
    pub ollama: Vec<PathBuf>,
    /// LM Studio's model folder, `~/.lmstudio/models`.
    pub lm_studio: PathBuf,
}

/// The path behind `ollama:NAME` or `lmstudio:PUBLISHER/MODEL`; `None` for everything else.
///
/// # Errors
/// The program has no such model, or one that is more than a file.
pub fn locate(source: &str, homes: &Homes) -> Result<Option<PathBuf>, PullError> {
    if let Some(name) = source.strip_prefix("ollama:") {
        return of_ollama(name, &homes.ollama).map(Some);
    }
    let Some(name) = source.strip_prefix("lmstudio:") else {
        return Ok(None);
    };
    let path = homes.lm_studio.join(name);
    match is_inside(name) && path.exists() {
        true => Ok(Some(path)),
        false => Err(no_model(&path, "LM Studio has no such model")),
    }
}

fn is_inside(name: &str) -> bool {
    !name.split('/').any(|part| matches!(part, "" | "." | ".."))
}

/// The blob of a model, which its manifest names.
fn of_ollama(name: &str, homes: &[PathBuf]) -> Result<PathBuf, PullError> {
    let (model, tag) = name.rsplit_once(':').unwrap_or((name, "latest"));
    let place = match model.matches('/').count() {
        0 => format!("registry.ollama.ai/library/{model}/{tag}"),
        1 => format!("registry.ollama.ai/{model}/{tag}"),
        _ => format!("{model}/{tag}"),
    };
    let manifest = |models: &Path| models.join("manifests").join(&place);
    let found = homes
        .iter()
        .filter(|_| is_inside(&place))
        .find(|models| manifest(models).is_file());
    let models = found.ok_or_else(|| {
        let problem = "Ollama has no such model: `ollama list` shows what it has, OLLAMA_MODELS says where";
        no_model(Path::new(name), problem)
    })?;
    let manifest = manifest(models);
    let bytes = fs::read(&manifest).map_err(io_error(&manifest))?;
    let json: Value =
        serde_json::from_slice(&bytes).map_err(|error| no_model(&manifest, format!("not JSON: {error}")))?;
    let layers = json["layers"].as_array().map_or(&[][..], Vec::as_slice);
    let of_kind = |kind: &str| {
        let wanted = format!("application/vnd.ollama.image.{kind}");
        let mut layers = layers
            .iter()
            .filter(move |layer| layer["mediaType"] == wanted.as_str());
        layers.next().and_then(|layer| layer["digest"].as_str())
    };
    if of_kind("adapter").is_some() {
        return Err(no_model(&manifest, "it has an adapter, which is not supported"));
    }
    let digest = of_kind("model").ok_or_else(|| no_model(&manifest, "its manifest lists no weights"))?;
    let blob = digest.replace(':', "-");
    match is_inside(&blob) {
        true => Ok(models.join("blobs").join(blob)),
        false => Err(no_model(&manifest, "its manifest lists no weights")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test")]
mod tests {
    use super::*;

    #[test]
    fn models_of_other_programs_are_found_by_their_names() {
        let home = tempfile::tempdir().unwrap();
        let homes = Homes {
            ollama: vec![home.path().join("nowhere"), home.path().join("ollama")],
            lm_studio: home.path().join("lmstudio"),
        };
        let library = homes.ollama[1].join("manifests/registry.ollama.ai/library/smollm2");
        fs::create_dir_all(&library).unwrap();
        let layer = |kind: &str, digest: &str| {
            format!(r#"{{"mediaType":"application/vnd.ollama.image.{kind}","digest":"sha256:{digest}"}}"#)
        };
        let manifest = |layers: &[String]| format!(r#"{{"layers":[{}]}}"#, layers.join(","));
        fs::write(
            library.join("135m"),
            manifest(&[layer("template", "aa"), layer("model", "bb")]),
        )
        .unwrap();
        fs::write(
            library.join("latest"),
            manifest(&[layer("model", "bb"), layer("adapter", "cc")]),
        )
        .unwrap();
        fs::create_dir_all(homes.lm_studio.join("team/model")).unwrap();
        let find = |source: &str| locate(source, &homes);

        assert_eq!(
            find("ollama:smollm2:135m").unwrap(),
            Some(homes.ollama[1].join("blobs/sha256-bb"))
        );
        assert_eq!(
            find("lmstudio:team/model").unwrap(),
            Some(homes.lm_studio.join("team/model"))
        );
        assert_eq!(find("mlx-community/model").unwrap(), None);
        for (source, word) in [
            ("ollama:smollm2", "adapter"),
            ("ollama:other", "no such model"),
            ("ollama:../../x:y", "no such model"),
            ("lmstudio:../ollama", "no such model"),
        ] {
            assert!(find(source).unwrap_err().to_string().contains(word), "{source}");
        }
    }

    #[test]
    fn single_model_folder_resolves_to_that_model() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(folder.path().join(name), bytes).unwrap();
        write("README.md", b"# a model");
        assert!(
            only_gguf(folder.path())
                .unwrap_err()
                .to_string()
                .contains("neither")
        );
        write("mmproj-x.gguf", b"GGUF");
        write("mtp-x.gguf", b"GGUF");
        write("Mixture-of-Agents.txt", b"text");
        write("x-00002-of-00002.GGUF", b"GGUF");
        write("x-00001-of-00002.GGUF", b"GGUF");
        let found = only_gguf(folder.path()).unwrap();
        assert!(found.ends_with("x-00001-of-00002.GGUF"), "{}", found.display());
        write("Mixture-of-y.gguf", b"GGUF");
        assert!(
            only_gguf(folder.path())
                .unwrap_err()
                .to_string()
                .contains("y.gguf")
        );
    }
}
