//! Embedding models in the layout of sentence-transformers.

use std::fs;

use pomona_common::{EncoderSpec, ModelRecord, ModelTask};
use pomona_node::pull::Puller;
use pomona_node::store::write_record;
use pomona_store::ModelFolder;
use serde_json::{Value, json};

use super::mock::Files;
use super::{MODEL, Site, WEIGHTS, files, weights};

fn add(files: &mut Files, name: &str, content: &Value) {
    files.insert(name.to_owned(), content.to_string().into_bytes());
}

fn add_modules(files: &mut Files, last: &str, pooling: &str) {
    let modules = ["Transformer", "Pooling", last].map(|name| json!({ "type": format!("models.{name}") }));
    add(files, "modules.json", &json!(modules));
    add(
        files,
        "1_Pooling/config.json",
        &json!({ "pooling_mode": pooling }),
    );
}

fn bert(last_module: &str, pooling: &str) -> Files {
    let mut files = files();
    let config = json!({
        "model_type": "bert", "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1,
        "num_attention_heads": 2, "vocab_size": 8,
    });
    add(&mut files, "config.json", &config);
    add(
        &mut files,
        "sentence_bert_config.json",
        &json!({ "max_seq_length": 256 }),
    );
    add_modules(&mut files, last_module, pooling);
    let shard = weights::shard("bert.embeddings.word_embeddings.weight");
    files.insert(WEIGHTS.to_owned(), shard);
    files
}

fn folder_of(files: &Files) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("1_Pooling")).unwrap();
    for (name, bytes) in files.iter().filter(|(name, _)| !name.starts_with('.')) {
        fs::write(folder.path().join(name), bytes).unwrap();
    }
    folder
}

fn imported(files: &Files) -> ModelRecord {
    let (source, models) = (folder_of(files), tempfile::tempdir().unwrap());
    let puller = Puller {
        models: models.path().to_owned(),
        engine: None,
        served: pomona_node::pull::Served::default(),
    };
    let record = puller.import(&MODEL.parse().unwrap(), source.path(), &mut |_| {});
    let config = fs::read(source.path().join("config.json")).unwrap();
    assert_eq!(config, files["config.json"], "the source is only read");
    record.unwrap()
}

#[test]
fn hub_and_folder_give_one_model_whose_digest_covers_its_pooling() {
    let mut site = Site::new(bert("Normalize", "mean"));
    let record = site.pull("").unwrap();
    assert!(record.is_plausible());
    assert_eq!(record.task(), ModelTask::Embedding);
    assert_eq!((record.context, record.kv_bytes_per_token), (256, 0));
    let text = ModelFolder::open(&site.file("")).unwrap().text().unwrap();
    let spec = EncoderSpec::of_template(&text.chat_template).unwrap();
    assert_eq!((spec.width, spec.is_normalized), (32, true));

    assert_eq!(site.pull("").unwrap(), record);
    assert_eq!(imported(&bert("Normalize", "mean")).digests, record.digests);
    assert_ne!(imported(&bert("Normalize", "cls")).digests, record.digests);
}

#[test]
fn unsupported_module_is_refused_before_the_weights_are_downloaded() {
    let mut site = Site::new(bert("Dense", "mean"));
    let refusal = site.refusal("");
    assert!(refusal.contains("`Dense`"), "{refusal}");
    assert!(site.received[WEIGHTS] < weights::LARGE_BYTES as u64);
}

#[test]
fn sidecars_do_not_change_a_model_that_is_stored_already() {
    let digests = |files: &Files| {
        let record = write_record(folder_of(files).path(), MODEL.parse().unwrap(), &mut |_| {});
        record.unwrap().digests
    };
    let mut with_sidecars = files();
    add_modules(&mut with_sidecars, "Normalize", "lasttoken");
    assert_eq!(digests(&with_sidecars), digests(&files()));
}
