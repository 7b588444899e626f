//! Finds a model's MTP head, in a folder or at the hub. mlx-community publishes it in a repository of its own.

use std::path::{Path, PathBuf};

use pomona_common::ModelName;
use pomona_store::{ModelFolder, mtp};

use super::hub::{Hub, HubFile, JSON, Listing};
use super::{PullError, json};

const HEAD_MODEL_TYPE: &str = "qwen3_5_mtp";
/// Parts of names that describe a conversion, beside `4bit` and its like. Any other marks a fine-tuned model.
const CONVERSIONS: [&str; 7] = ["mlx", "bf16", "mxfp4", "mxfp8", "nvfp4", "dwq", "optiq"];

/// The first file in a published folder that is a head for its model.
pub(super) fn in_folder(folder: &Path, model: &ModelFolder) -> Option<PathBuf> {
    let mut files = mtp::PUBLISHED_FILES.iter().map(|path| folder.join(path));
    files.find(|file| model.takes_mtp_file() && mtp::check(file, &model.config).is_ok())
}

impl Hub {
    /// The head in the model's repository, or in its owner's repository for heads. A model runs without one, so a
    /// failure is only logged.
    pub(super) fn mtp_head(&self, model: &Listing) -> Option<HubFile> {
        let own = mtp::PUBLISHED_FILES.iter().find_map(|path| model.entry(path));
        let found = match own {
            Some(entry) => self.file(model, entry).map(Some),
            None => self.separate_head(head_repository(&model.repository)?),
        };
        let mut file = found.unwrap_or_else(|error| {
            tracing::warn!(%error, "the model's MTP head could not be looked up: pull again to add it");
            None
        })?;
        mtp::FILE.clone_into(&mut file.remote.name);
        Some(file)
    }

    fn separate_head(&self, repository: ModelName) -> Result<Option<HubFile>, PullError> {
        let listing = match self.listing(&repository.into()) {
            Err(PullError::NoSuchModel(_) | PullError::Forbidden { .. }) => return Ok(None),
            listing => listing?,
        };
        let [Some(config), Some(weights)] =
            ["config.json", "model.safetensors"].map(|name| listing.entry(name))
        else {
            return Ok(None);
        };
        // Others give such a name to a whole model with its head.
        let config = listing.downloads.listing(&self.file(&listing, config)?.remote.url, JSON)?;
        let config = json::fields(config.body(), &["model_type"]).unwrap_or_default();
        (config["model_type"] == HEAD_MODEL_TYPE).then(|| self.file(&listing, weights)).transpose()
    }
}

/// `OWNER/Qwen3.6-27B-MTP-4bit` for `OWNER/Qwen3.6-27B-8bit`. A head in 4 bits suits every conversion, and is fastest.
fn head_repository(model: &ModelName) -> Option<ModelName> {
    let (owner, name) = model.as_str().split_once('/')?;
    let is_conversion = |part: &str| {
        let part = part.to_ascii_lowercase();
        CONVERSIONS.contains(&part.as_str()) || part.strip_suffix("bit").is_some_and(is_number)
    };
    let mut base = name;
    while let Some((rest, _)) = base.rsplit_once('-').filter(|(_, last)| is_conversion(last)) {
        base = rest;
    }
    // As in 0.8B and A3B.
    let is_size = |part: &str| part.trim_start_matches('A').strip_suffix('B').is_some_and(is_number);
    // The hub takes names in any case.
    let upper_case = base.to_ascii_uppercase();
    let (version, sizes) = upper_case.strip_prefix("QWEN3.")?.split_once('-')?;
    let has_head = base != name && is_number(version) && sizes.split('-').all(is_size);
    has_head.then(|| format!("{owner}/Qwen3.{version}-{sizes}-MTP-4bit").parse().ok())?
}

fn is_number(text: &str) -> bool {
    text.parse::<f32>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_conversions_of_qwens_own_models_name_a_head() {
        for (model, head) in [
            ("Qwen3.5-4B-MLX-4bit", Some("Qwen3.5-4B-MTP-4bit")),
            ("Qwen3.5-0.8B-bf16", Some("Qwen3.5-0.8B-MTP-4bit")),
            ("Qwen3.8-27B-4bit", Some("Qwen3.8-27B-MTP-4bit")),
            ("Qwen3.6-35B-A3B-4bit-DWQ", Some("Qwen3.6-35B-A3B-MTP-4bit")),
            ("qwen3.6-35b-a3b-4bit", Some("Qwen3.6-35B-A3B-MTP-4bit")),
            ("QWEN3.5-4B-MLX-4BIT", Some("Qwen3.5-4B-MTP-4bit")),
            ("qwen3.6-27b-mtp-4bit", None),
            ("Qwen3.6-27B", None),
            ("Qwen3.6-27B-MTP-4bit", None),
            ("Qwen3.5-27B-Distilled-4bit", None),
            ("Qwen3-8B-4bit", None),
        ] {
            let found = head_repository(&format!("o/{model}").parse().unwrap());
            assert_eq!(found.map(|name| name.to_string()), head.map(|head| format!("o/{head}")));
        }
    }
}
