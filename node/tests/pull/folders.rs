//! Repositories and folders with more than one set of weights.

use super::*;

const INDEX: &str = "model.safetensors.index.json";

/// The same tensors with another last number.
fn other_weights() -> Vec<u8> {
    let mut weights = files().remove(WEIGHTS).unwrap();
    *weights.last_mut().unwrap() ^= 1;
    weights
}

pub(crate) fn write_folder(files: &Files) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, bytes) in files.iter().filter(|(name, _)| !name.contains('/')) {
        fs::write(folder.path().join(name), bytes).unwrap();
    }
    folder
}

#[test]
fn a_link_into_a_folder_pulls_that_model_under_its_own_name() {
    let wanted = Site::new(files()).pull("").unwrap();
    let mut repository = files_with(WEIGHTS, other_weights());
    repository.insert(TEMPLATE.to_owned(), b"of the top".to_vec());
    repository.extend(files().into_iter().map(|(name, bytes)| (format!("8-bit/{name}"), bytes)));
    for link in ["tree/main/8-bit", "blob/main/8-bit/config.json"] {
        let site = Site::new(repository.clone());
        let source =
            HubSource::parse(&format!("{}/{MODEL}/{link}", site.hub.endpoint), &site.hub.endpoint).unwrap();
        let (snapshot, name) = (site.client.snapshot(&source).unwrap(), source.default_name().unwrap());
        let pulled = site.puller().pull(&snapshot, &name, &mut |_| {}).unwrap();
        assert_eq!(pulled.digests, wanted.digests, "{link}");
        assert_eq!(pulled.name.as_str(), "mlx-community/tiny-8-bit");
    }
}

#[test]
fn only_the_indexed_shards_and_additions_are_taken() {
    let shards = ["model-00001-of-00001.safetensors", "model-extra.safetensors"];
    let mut clean = files();
    let weights = clean.remove(WEIGHTS).unwrap();
    let index = json!({ "weight_map": { "model.norm.weight": shards[0] } });
    clean.extend([
        (shards[0].to_owned(), weights),
        (shards[1].to_owned(), weights::shard(SPARE_TENSOR)),
        (INDEX.to_owned(), index.to_string().into()),
    ]);
    let mut site = Site::new(clean.clone());
    let wanted = site.pull("").unwrap();
    assert!(shards.iter().all(|shard| site.file(shard).exists()));

    let leftovers = [WEIGHTS, "model.fp16.safetensors", "model-00001-of-00002.safetensors"];
    let mut untidy = clean;
    untidy.extend(leftovers.map(|name| (name.to_owned(), other_weights())));
    untidy.insert("model-00002-of-00002.safetensors".to_owned(), weights::shard("lm_head.weight"));
    let folder = write_folder(&untidy);
    let mut site = Site::new(untidy);
    assert_eq!(site.pull("").unwrap().digests, wanted.digests);
    assert!(leftovers.iter().all(|name| !site.received.contains_key(*name)));
    let name = MODEL.parse().unwrap();
    let bytes = site.client.preview(&name).unwrap().bytes;
    assert!(bytes < Some(2 * weights::LARGE_BYTES as u64), "{bytes:?}");
    let copied = site.puller().import(&name, folder.path(), &mut |_| {});
    assert_eq!(copied.unwrap().digests, wanted.digests);
}
