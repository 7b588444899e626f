//! A model keeps its vision tower, wherever that is published.

use pomona_store::{names, vision_spec};
use serde_json::{Map, Value};

use super::*;

const SIDECARS: [&str; 2] = ["optiq/optiq_vision.safetensors", "optiq_vision.safetensors"];
const STORED_TOWER: &str = "model-tower.safetensors";

fn fixture(name: &str) -> Files {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/vision").join(name);
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let named = |path: PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        (name, fs::read(path).unwrap())
    };
    paths.map(named).collect()
}

/// A safetensors file with some tensors of another.
fn subset(file: &[u8], keeps: impl Fn(&str) -> bool) -> Vec<u8> {
    let (length, rest) = file.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut tensors: Map<String, Value> = serde_json::from_slice(header).unwrap();
    tensors.retain(|name, _| name != "__metadata__" && keeps(name));
    let mut kept: Vec<u8> = Vec::new();
    for tensor in tensors.values_mut() {
        let [start, end] = [0, 1].map(|i| tensor["data_offsets"][i].as_u64().unwrap() as usize);
        tensor["data_offsets"] = json!([kept.len(), kept.len() + end - start]);
        kept.extend(&data[start..end]);
    }
    let header = Value::Object(tensors).to_string().into_bytes();
    [(header.len() as u64).to_le_bytes().to_vec(), header, kept].concat()
}

/// A model without its tower, and that tower.
fn split() -> (Files, Vec<u8>) {
    let mut files = fixture("qwen3_5_mlx");
    let whole = files.remove(WEIGHTS).unwrap();
    let is_text = |name: &str| names::of_text(name).is_some();
    files.insert(WEIGHTS.to_owned(), subset(&whole, is_text));
    (files, subset(&whole, |name| !is_text(name)))
}

fn sees(site: &Site) -> bool {
    vision_spec(&site.file("")).unwrap().is_some()
}

#[test]
fn a_tower_in_a_sidecar_is_stored_from_the_hub_and_from_a_folder() {
    for sidecar in SIDECARS {
        let (mut files, tower) = split();
        files.insert(sidecar.to_owned(), tower);
        let mut site = Site::new(files.clone());
        let pulled = site.pull("").unwrap();
        assert!(sees(&site) && site.file(STORED_TOWER).exists(), "{sidecar}");

        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("optiq")).unwrap();
        for (name, bytes) in &files {
            fs::write(folder.path().join(name), bytes).unwrap();
        }
        let site = Site::new(Files::new());
        let imported = site.puller().import(&pulled.name, folder.path(), &mut |_| {});
        assert_eq!(imported.unwrap().digests, pulled.digests, "{sidecar}");
        assert!(sees(&site), "{sidecar}");
    }
}

#[test]
fn a_later_pull_downloads_only_the_tower_and_makes_a_new_version() {
    let (mut files, tower) = split();
    let mut site = Site::new(files.clone());
    let blind = site.pull("").unwrap();
    assert!(!sees(&site));
    files.insert(SIDECARS[0].to_owned(), tower);
    site.hub.state().commits.push(files);
    site.hub.take_downloads();
    for expected in [1, 0] {
        let seeing = site.pull("").unwrap();
        assert_ne!(seeing.digests.weights, blind.digests.weights);
        assert_eq!(seeing.weight_bytes, blind.weight_bytes);
        let downloads = site.hub.take_downloads();
        assert_eq!(downloads.into_iter().filter(is_for_weights).count(), expected);
        assert!(sees(&site));
    }
}

#[test]
fn an_unusable_sidecar_is_left_out_and_changes_no_digest() {
    let (blind, tower) = split();
    for (case, mut files, sidecar) in [
        ("damaged", blind.clone(), b"damaged".to_vec()),
        ("no tower", blind, weights::shard(SPARE_TENSOR)),
        ("repeated", fixture("qwen3_5_mlx"), tower.clone()),
        ("a model for text", files(), tower),
    ] {
        let plain = Site::new(files.clone()).pull("").unwrap();
        files.insert(SIDECARS[0].to_owned(), sidecar);
        let mut site = Site::new(files);
        assert_eq!(site.pull("").unwrap().digests, plain.digests, "{case}");
        assert!(!site.file(STORED_TOWER).exists(), "{case}");
    }
}

#[test]
fn smolvlm_is_pulled_without_its_onnx_folder() {
    let mut files = fixture("smolvlm");
    for name in ["vision_encoder.onnx", "config.json", WEIGHTS] {
        files.insert(format!("onnx/{name}"), b"unused".to_vec());
    }
    let mut site = Site::new(files);
    site.pull("").unwrap();
    assert!(sees(&site));
    let downloads = site.hub.take_downloads();
    assert!(downloads.iter().all(|request| !request.path.contains("onnx")));
}
