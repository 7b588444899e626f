//! What a pull says about a model that it stores all the same.

use std::path::Path;

use pomona_admin::shell_word;
use pomona_admin::status::STATUS;
use pomona_cluster_config::Config;
use pomona_common::{ModelName, ModelRecord};
use pomona_node::pull::{Located, PreviewConfig, Snapshot, template_warning};
use pomona_node::store::folder_of_name;
use pomona_store::{DecoderConfig, Modelfile};
use serde_json::Value;

use super::{STATUS_TIMEOUT, hub};
use crate::client::admin;
use crate::models::fit::Hardware;
use crate::models::fleet;
use crate::terminal::{format, tables};

/// Warns before a download that is too large to run here.
pub(super) fn of_download_size(config: &Config, name: &ModelName, snapshot: &Snapshot) {
    let Some(bytes) = snapshot.bytes().filter(|bytes| own_fit_warning(config, name, *bytes).is_some()) else {
        return;
    };

    // An n-gram table needs no memory, and only the configuration tells of it.
    let repository = snapshot.repository();
    let json = match hub().preview(repository).map(|preview| preview.config) {
        Ok(PreviewConfig::Json(json)) => json,
        _ => Vec::new(),
    };
    let table_bytes = DecoderConfig::parse(&json).map_or(0, |model| model.estimated_table_bytes());
    let Some(warning) = own_fit_warning(config, name, bytes.saturating_sub(table_bytes)) else {
        return;
    };

    tables::inform(&format!("{warning}; Ctrl-C stops the download."));
    if let Some(advice) = quantisation_advice(&json, repository.as_str(), name) {
        tables::inform(&advice);
    }
}

/// The same for a model that was copied from `source`.
pub(super) fn of_local_size(config: &Config, record: &ModelRecord, source: &Path) {
    let Some(warning) = own_fit_warning(config, &record.name, record.weight_bytes) else {
        return;
    };
    tables::inform(&format!("{warning}."));

    let json = std::fs::read(source.join("config.json")).unwrap_or_default();
    if let Some(advice) = quantisation_advice(&json, &source.to_string_lossy(), &record.name) {
        tables::inform(&advice);
    }
}

/// Says what a model with an n-gram table needs, and what it cannot do yet.
pub(super) fn of_table(record: &ModelRecord) {
    if let Some(bytes) = record.digests.table_bytes() {
        tables::inform(&format!(
            "{} reads its n-gram table of {} from the disk, which should be an SSD. It answers text only: Pomona does \
             not use its vision tower or MTP head, and ignores kv_bits.",
            record.name,
            format::gib(bytes as f64)
        ));
    }
}

pub(super) fn of_ignored_files(models: &Path, name: &ModelName) {
    for (file, fault) in pomona_store::ignored_files(&folder_of_name(models, &name.next_version())) {
        tables::inform(&format!(
            "warning: {file} of {name} is not JSON ({fault}), so its settings are ignored: correct it, and pull again"
        ));
    }
}

/// Names what an import leaves out of a Modelfile.
pub(super) fn of_modelfile(model: &Located) {
    for sentence in model.modelfile.iter().flat_map(Modelfile::left_out) {
        tables::inform(&format!("warning: {}", format::printable(sentence)));
    }

    let beside = if model.path.is_dir() {
        model.path.join("Modelfile")
    } else {
        model.path.with_file_name("Modelfile")
    };
    if beside.is_file() {
        tables::inform(&format!(
            "warning: {} is left out, with its TEMPLATE. To get its SYSTEM, MESSAGE and PARAMETER lines, run `ollama \
             create NAME` in that folder, and `pomona pull ollama:NAME`",
            beside.display()
        ));
    }
}

pub(super) fn of_template(models: &Path, name: &ModelName) {
    if let Some(warning) = template_warning(&folder_of_name(models, &name.next_version()), name) {
        tables::inform(&format!("warning: {warning}"));
    }
}

fn own_fit_warning(config: &Config, name: &ModelName, weights: u64) -> Option<String> {
    let status = admin::call_within(config, STATUS_TIMEOUT, &STATUS, []).unwrap_or_default();
    fit_warning(name, weights, fleet::own_hardware(config, &status)?)
}

/// Not a refusal: a small machine may store a model for larger ones.
fn fit_warning(name: &ModelName, weights: u64, hardware: Hardware) -> Option<String> {
    let memory = hardware.model_memory();
    let need = format::gib(memory.need(weights) as f64);
    let room = format::gib(memory.limit() as f64);
    (!memory.fits(weights)).then(|| {
        format!(
            "warning: {name} needs about {need} of memory, and this machine has {room} for models, so it is \
             unlikely to fit here. Larger nodes can copy it from this one"
        )
    })
}

/// `None` for a model that is quantised already, by its `config.json`.
fn quantisation_advice(config_json: &[u8], source: &str, name: &ModelName) -> Option<String> {
    let config: Value = serde_json::from_slice(config_json).ok()?;
    let is_quantised =
        |section: &Value| ["quantization", "quantization_config"].iter().any(|key| !section[key].is_null());
    if is_quantised(&config) || is_quantised(&config["text_config"]) {
        return None;
    }

    let short = name.as_str().rsplit('/').next().unwrap_or_default();
    let (source, smaller) = (shell_word(source), shell_word(&format!("{short}-4bit")));
    Some(format!(
        "Its weights are not quantised. In 4 bits they take under a third of that, and mlx-lm converts them:\n  \
         mlx_lm.convert --hf-path {source} --mlx-path {smaller} -q\n  pomona pull ./{smaller} --name {smaller}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::fit::cases::cases;
    use crate::models::fit::tests::mac;

    #[test]
    fn a_pull_warns_unless_the_model_fits() {
        for case in cases() {
            let warning = fit_warning(&case.record().name, case.weights, case.hardware());
            assert_eq!(warning.is_none(), case.fits, "{case:?}");
        }
    }

    #[test]
    fn oversized_model_warns_with_size_and_memory() {
        let name = "o/m".parse().unwrap();
        assert_eq!(fit_warning(&name, 6_000_000_000, mac("Apple M4", 16, 9)), None);
        let warning = fit_warning(&name, 16_100_000_000, mac("Apple M4", 16, 9)).unwrap();
        assert!(warning.contains("16.99 GiB") && warning.contains("12.00 GiB"), "{warning}");
    }

    #[test]
    fn only_weights_that_are_not_quantised_get_the_commands_that_quantise_them() {
        let advice = |config: &str| {
            quantisation_advice(config.as_bytes(), "/my models/pear", &"o/pear".parse().unwrap())
        };
        let commands = "mlx_lm.convert --hf-path '/my models/pear' --mlx-path pear-4bit -q\n  \
                        pomona pull ./pear-4bit --name pear-4bit";
        assert!(advice(r#"{"torch_dtype":"bfloat16"}"#).unwrap().ends_with(commands));

        for other in [r#"{"quantization":{"bits":8}}"#, r#"{"text_config":{"quantization_config":{}}}"#, ""] {
            assert_eq!(advice(other), None, "{other}");
        }
    }
}
