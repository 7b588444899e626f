//! Finds the GGUF file and the Modelfile's lines of a model in Ollama's store.

use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::plain_text::{self, UTF_8};
use pomona_store::Modelfile;
use serde_json::Value;

use super::{Located, no_model, refuse_absent_store};
use crate::pull::source::is_path;
use crate::pull::{PullError, io_error};

/// Ollama's two names for its own registry.
const REGISTRIES: [&str; 2] = ["ollama.com", "registry.ollama.ai"];

pub(super) fn locate(name: &str, stores: &[PathBuf]) -> Result<Located, PullError> {
    let (model, tag) = match name.rsplit_once(':') {
        Some((model, tag)) if !tag.contains('/') => (model, tag),
        _ => (name, "latest"),
    };
    let places = manifest_paths(model, tag);
    let found = stores.iter().find_map(|store| {
        let mut paths = places.iter().filter(|place| is_path(place)).map(|place| store.join(place));
        Some((store, paths.find(|path| path.is_file())?))
    });
    let Some((store, path)) = found else {
        for store in stores {
            refuse_absent_store(store)?;
        }
        let problem = "Ollama has no such model: `ollama list` shows what it has, OLLAMA_MODELS says where";
        return Err(no_model(Path::new(name), problem));
    };
    let manifests = variants(store, read(&path)?);
    let Some(manifest) = manifests.iter().find(|manifest| layer(manifest, "model").is_some()) else {
        let problem = if manifests.iter().any(|manifest| layer(manifest, "tensor").is_some()) {
            format!(
                "Ollama keeps it in its own MLX format, which Pomona does not read: `pomona model search {}` finds \
                 it on the hub",
                model.rsplit('/').next().unwrap_or(model)
            )
        } else {
            "its manifest lists no weights".to_owned()
        };
        return Err(no_model(Path::new(name), problem));
    };
    if layer(manifest, "adapter").is_some() {
        let problem =
            "it has a LoRA adapter, which is not applied: merge it into its base model, and pull the result";
        return Err(no_model(Path::new(name), problem));
    }
    let weights = layer(manifest, "model").and_then(|layer| blob(store, layer));
    let weights = weights.ok_or_else(|| no_model(&path, "its manifest lists no weights"))?;
    Ok(Located { path: weights, modelfile: Some(modelfile(name, store, manifest)?) })
}

fn modelfile(name: &str, store: &Path, manifest: &Value) -> Result<Modelfile, PullError> {
    let path = |kind: &str| layer(manifest, kind).and_then(|layer| blob(store, layer));
    let json = |kind: &str| path(kind).map_or(Ok(Value::Null), |path| read(&path));
    let text = |kind: &str| {
        let Some(path) = path(kind) else {
            return Ok::<_, PullError>(String::new());
        };
        let bytes = fs::read(&path).map_err(io_error(&path))?;
        let text = plain_text::decode(&bytes, UTF_8).map_err(|error| no_model(&path, error.to_string()))?;
        Ok(text.into_owned())
    };
    Modelfile::new(text("system")?, &text("template")?, &json("params")?, &json("messages")?).map_err(
        |problem| {
            no_model(
                Path::new(name),
                format!("{problem}: correct its Modelfile, run `ollama create`, and pull again"),
            )
        },
    )
}

/// The paths in a store at which Ollama looks, in its order. Version 0.40 brought `manifests-v2`.
fn manifest_paths(model: &str, tag: &str) -> Vec<String> {
    let (host, model) = match model.split_once('/') {
        None => (REGISTRIES[0], format!("library/{model}")),
        Some((host, rest)) if rest.contains('/') => (host, rest.to_owned()),
        Some(_) => (REGISTRIES[0], model.to_owned()),
    };
    let [host, older_host] = if REGISTRIES.contains(&host) { REGISTRIES } else { [host; 2] };
    vec![
        format!("manifests-v2/{}/{model}/{tag}", host.replace(':', "%3A")),
        format!("manifests/{older_host}/{model}/{tag}"),
        format!("manifests/{host}/{model}/{tag}"),
    ]
}

/// A tag may list a manifest for each runner, in place or as a blob. Only some of them are on this machine.
fn variants(store: &Path, manifest: Value) -> Vec<Value> {
    let Some(listed) = manifest["manifests"].as_array() else {
        return vec![manifest];
    };
    let resolved = listed.iter().filter_map(|child| {
        if child["layers"].is_array() { Some(child.clone()) } else { read(&blob(store, child)?).ok() }
    });
    let lacks_weights = |child: &Value| {
        let weights = layer(child, "model").and_then(|layer| blob(store, layer));
        weights.is_some_and(|path| !path.exists())
    };
    resolved.filter(|child| !lacks_weights(child)).collect()
}

fn read(manifest: &Path) -> Result<Value, PullError> {
    let bytes = fs::read(manifest).map_err(io_error(manifest))?;
    serde_json::from_slice(&bytes).map_err(|error| no_model(manifest, format!("not JSON: {error}")))
}

fn layer<'a>(manifest: &'a Value, kind: &str) -> Option<&'a Value> {
    let wanted = format!("application/vnd.ollama.image.{kind}");
    let mut layers = manifest["layers"].as_array()?.iter();
    layers.find(|layer| layer["mediaType"] == wanted.as_str())
}

fn blob(store: &Path, reference: &Value) -> Option<PathBuf> {
    let name = reference["digest"].as_str()?.replace(':', "-");
    is_path(&name).then(|| store.join("blobs").join(name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OLD: &str = "manifests/registry.ollama.ai/library";
    const NEW: &str = "manifests-v2/ollama.com/library";

    fn manifest(layers: &[(&str, &str)]) -> Value {
        let layers = layers.iter().map(|(kind, digest)| {
            json!({ "mediaType": format!("application/vnd.ollama.image.{kind}"), "digest": format!("sha256:{digest}") })
        });
        json!({ "layers": layers.collect::<Value>() })
    }

    fn list(digests: &[&str]) -> Value {
        let children = digests.iter().map(|digest| json!({ "digest": format!("sha256:{digest}") }));
        json!({ "manifests": children.collect::<Value>() })
    }

    #[test]
    fn both_layouts_give_the_gguf_file_or_the_cause() {
        let home = tempfile::tempdir().unwrap();
        let stores = [home.path().join("nowhere"), home.path().join("ollama")];
        let (gguf, mlx) = (manifest(&[("template", "aa"), ("model", "bb")]), manifest(&[("tensor", "cc")]));
        for (path, json) in [
            ("blobs/sha256-aa".to_owned(), json!("template")),
            ("blobs/sha256-bb".to_owned(), json!("weights")),
            ("blobs/sha256-gguf".to_owned(), gguf.clone()),
            ("blobs/sha256-mlx".to_owned(), mlx.clone()),
            ("blobs/sha256-unpulled".to_owned(), manifest(&[("model", "dd")])),
            (format!("{OLD}/m/old"), gguf.clone()),
            (format!("{OLD}/m/latest"), manifest(&[("model", "bb"), ("adapter", "cc")])),
            (format!("{OLD}/m/mlx"), mlx.clone()),
            (format!("{OLD}/m/cloud"), manifest(&[])),
            (format!("{OLD}/m/both"), manifest(&[("model", "outdated")])),
            (format!("{NEW}/m/both"), list(&["mlx", "absent", "gguf"])),
            (format!("{NEW}/m/inline"), json!({ "manifests": [mlx, gguf] })),
            (format!("{NEW}/m/mac"), list(&["absent", "unpulled", "mlx"])),
            ("manifests-v2/office.test%3A5000/team/m/latest".to_owned(), gguf),
        ] {
            let path = stores[1].join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, json.to_string()).unwrap();
        }
        for name in [
            "m:old",
            "m:both",
            "library/m:inline",
            "registry.ollama.ai/library/m:both",
            "office.test:5000/team/m",
        ] {
            assert_eq!(locate(name, &stores).unwrap().path, stores[1].join("blobs/sha256-bb"), "{name}");
        }
        for (name, words) in [
            ("m", "adapter"),
            ("m:mlx", "MLX format"),
            ("library/m:mac", "`pomona model search m`"),
            ("m:cloud", "no weights"),
            ("other", "no such model"),
            ("../../x:y", "no such model"),
        ] {
            let refusal = locate(name, &stores).unwrap_err().to_string();
            assert!(refusal.contains(words), "{name}: {refusal}");
        }
    }
}
