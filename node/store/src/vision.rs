//! The vision tower of a model folder. A model sees only if all of its tower's tensors are there, since conversions for
//! text often keep `vision_config`.

mod fields;
mod gemma4;
mod pixtral;
mod qwen;
mod siglip;
mod tensors;
#[cfg(test)]
mod tests;
mod tower;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pomona_common::vision::VisionSpec;
use serde_json::Value;

use crate::StoreError;
use crate::config::DecoderConfig;
use crate::folder::{architecture_config, tensor_files};
use fields::Config;
pub use tensors::{Inventory, tensor_name};
pub use tower::{
    Activation, Attention, LayerConfig, Matrix, Patching, Positions, Rotary, RotaryKind, Step, Storage,
    TowerConfig, Vector,
};

/// A tower whose tensors are all there, in the shapes that its configuration gives.
#[derive(Debug, Clone)]
pub struct VisionFolder {
    pub spec: VisionSpec,
    pub tower: TowerConfig,
    pub inventory: Inventory,
    /// The files with its tensors.
    pub files: Vec<PathBuf>,
}

impl VisionFolder {
    /// Reads `config.json` and the headers of the weights; `None` if the model does not see.
    ///
    /// # Errors
    /// A file cannot be read, or the tower is not supported or contradicts its configuration.
    pub fn open(folder: &Path) -> Result<Option<Self>, StoreError> {
        let path = folder.join("config.json");
        let Some(parsed) = parse(&architecture_config(folder)?).transpose() else {
            return Ok(None);
        };
        let (mut files, mut stored) = (Vec::new(), BTreeMap::new());
        for file in tensor_files(folder)? {
            let tensors = file.tensors.into_iter();
            let own: Vec<_> =
                tensors.filter_map(|(name, tensor)| Some((tensor_name(&name)?, tensor))).collect();
            if !own.is_empty() {
                files.push(file.path);
                stored.extend(own);
            }
        }
        if stored.is_empty() {
            return Ok(None);
        }
        let (spec, tower) = parsed.map_err(|problem| StoreError::invalid(&path, problem))?;
        let inventory = Inventory::take(&tower, &stored);
        let inventory = inventory.map_err(|problem| StoreError::invalid(folder, problem))?;
        Ok(inventory.map(|inventory| Self { spec, tower, inventory, files }))
    }
}

/// How a folder's model takes images; `None` if it does not see.
///
/// # Errors
/// As [`VisionFolder::open`].
pub fn vision_spec(folder: &Path) -> Result<Option<VisionSpec>, StoreError> {
    Ok(VisionFolder::open(folder)?.map(|vision| vision.spec))
}

/// The tower that a `config.json` describes; `None` if it has none of a known family.
///
/// # Errors
/// A field is out of its range or not supported.
pub fn parse(json: &[u8]) -> Result<Option<(VisionSpec, TowerConfig)>, String> {
    let value: Value = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let Some(describe) = family(&value) else {
        return Ok(None);
    };
    let decoder = DecoderConfig::parse(json)?;
    let (spec, tower) = describe(&Config::new(&value, &decoder))?;
    if spec.is_valid() {
        Ok(Some((spec, tower)))
    } else {
        Err(format!("images of {:?} are not supported", spec.family))
    }
}

type Describe = fn(&Config<'_>) -> Result<(VisionSpec, TowerConfig), String>;

fn family(config: &Value) -> Option<Describe> {
    config["vision_config"].as_object()?;
    let describe: Describe = match config["model_type"].as_str()? {
        "qwen3_5" | "qwen3_5_moe" | "prism_hadamard_qwen35" => qwen::qwen3_5,
        "qwen3_vl" | "qwen3_vl_moe" => qwen::qwen3_vl,
        "gemma4" => gemma4::with_layers,
        "gemma4_unified" => gemma4::unified,
        "gemma3" => siglip::gemma3,
        "idefics3" | "smolvlm" => siglip::smolvlm,
        "mistral3" => pixtral::mistral3,
        _ => return None,
    };
    Some(describe)
}
