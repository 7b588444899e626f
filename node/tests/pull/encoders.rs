//! Embedding models and rerankers, in the layout of sentence-transformers and after conversion.

use std::fs;
use std::path::Path;

use pomona_common::{EncoderSpec, ModelRecord, ModelTask};
use pomona_node::pull::{HubSource, Puller};
use pomona_node::store::write_record;
use pomona_store::{ENCODER_SUBFILES, ModelFolder};
use serde_json::{Value, json};

use super::mock::{Files, response};
use super::{MODEL, Site, WEIGHTS, files, weights};

fn add(files: &mut Files, name: &str, content: &Value) {
    files.insert(name.to_owned(), content.to_string().into_bytes());
}

fn add_modules(files: &mut Files, last: &str, pooling: &str) {
    let modules = ["Transformer", "Pooling", last].map(|name| json!({ "type": format!("models.{name}") }));
    add(files, "modules.json", &json!(modules));
    add(files, "1_Pooling/config.json", &json!({ "pooling_mode": pooling }));
}

fn bert(last_module: &str, pooling: &str) -> Files {
    let mut files = files();
    let config = json!({
        "model_type": "bert", "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1,
        "num_attention_heads": 2, "vocab_size": 8,
    });
    add(&mut files, "config.json", &config);
    add(&mut files, "sentence_bert_config.json", &json!({ "max_seq_length": 256 }));
    add_modules(&mut files, last_module, pooling);
    let shard = weights::shard("bert.embeddings.word_embeddings.weight");
    files.insert(WEIGHTS.to_owned(), shard);
    files
}

fn folder_of(files: &Files) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for module in ["1_Pooling", "2_Dense", "3_Dense"] {
        fs::create_dir(folder.path().join(module)).unwrap();
    }
    for (name, bytes) in files.iter().filter(|(name, _)| !name.starts_with('.')) {
        fs::write(folder.path().join(name), bytes).unwrap();
    }
    folder
}

fn imported(files: &Files) -> ModelRecord {
    let (source, models) = (folder_of(files), tempfile::tempdir().unwrap());
    let puller = Puller { models: models.path().to_owned(), ..Puller::default() };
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

fn embedding_gemma() -> Files {
    let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/embedders/embedding_gemma");
    let at_top =
        ["config.json", "config_sentence_transformers.json", "modules.json", "tokenizer.json", WEIGHTS];
    let names = at_top.into_iter().chain(ENCODER_SUBFILES.map(|(published, _)| published));
    names.filter_map(|name| Some((name.to_owned(), fs::read(tiny.join(name)).ok()?))).collect()
}

#[test]
fn dense_modules_and_prompts_are_stored_and_the_digest_covers_them() {
    let mut files = embedding_gemma();
    let mut site = Site::new(files.clone());
    let record = site.pull("").unwrap();
    assert_eq!(site.pull("").unwrap(), record);
    assert_eq!(imported(&files).digests, record.digests);
    let stored = ModelFolder::open(&site.file("")).unwrap();
    assert_eq!(stored.dtype("dense.1.weight"), Some("F32"));
    let text = pomona_text::ModelText::new(stored.text().unwrap()).unwrap();
    assert_eq!(text.prompts()["query"], "task: search result | query: ");

    let weights = files.get_mut("3_Dense/model.safetensors").unwrap();
    *weights.last_mut().unwrap() ^= 1;
    assert_ne!(imported(&files).digests.weights, record.digests.weights);
}

#[test]
fn unsupported_module_is_refused_before_the_weights_are_downloaded() {
    let mut site = Site::new(bert("LayerNorm", "mean"));
    let refusal = site.refusal("");
    assert!(refusal.contains("`LayerNorm`"), "{refusal}");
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

/// A Qwen3 whose files are those of a chat model, unless its tokenizer appends `<|endoftext|>`.
fn qwen3(appends_end: bool) -> Files {
    let mut files = files();
    let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/encoders/qwen3_reranker_q4");
    let read = |name: &str| serde_json::from_slice::<Value>(&fs::read(tiny.join(name)).unwrap()).unwrap();
    let mut config = read("config.json");
    config.as_object_mut().unwrap().remove("pomona_encoder");
    let mut tokenizer = read("tokenizer.json");
    if appends_end {
        let single = json!([{ "Sequence": { "id": "A" } }, { "SpecialToken": { "id": "<|endoftext|>" } }]);
        tokenizer["post_processor"] = json!({ "type": "TemplateProcessing", "single": single });
    }
    add(&mut files, "config.json", &config);
    add(&mut files, "tokenizer.json", &tokenizer);
    files.insert(WEIGHTS.to_owned(), fs::read(tiny.join(WEIGHTS)).unwrap());
    files
}

#[test]
fn converted_qwen3_gets_its_task_at_a_pull_and_keeps_it_once_stored() {
    let mut with_card = qwen3(false);
    let card = "---\nbase_model: Qwen/Qwen3-Reranker-0.6B\n---\n";
    with_card.insert("README.md".to_owned(), card.as_bytes().to_vec());
    for (files, task) in
        [(qwen3(false), ModelTask::Chat), (qwen3(true), ModelTask::Embedding), (with_card, ModelTask::Rerank)]
    {
        let record = imported(&files);
        assert!(record.is_plausible());
        assert_eq!(record.task(), task);
        assert_eq!(record.digests.is_yes_no(), task == ModelTask::Rerank);
        let stored_earlier = write_record(folder_of(&files).path(), MODEL.parse().unwrap(), &mut |_| {});
        assert_eq!(stored_earlier.unwrap().task(), ModelTask::Chat);
    }
}

#[test]
fn qwen3_of_the_hub_is_recognised_by_its_tokenizer_or_its_repository() {
    assert_eq!(Site::new(qwen3(true)).pull("").unwrap().task(), ModelTask::Embedding);
    let site = Site::new(qwen3(false));
    let repository = "mlx-community/Qwen3-Reranker-0.6B-4bit";
    let endpoint = site.hub.endpoint.clone();
    site.hub.intercept(move |request| {
        let location = format!("location: {endpoint}{}\r\n", request.path.replace(repository, MODEL));
        let is_renamed = request.path.contains(repository);
        is_renamed.then(|| response("307 Temporary Redirect", &location, b""))
    });
    let source = HubSource::parse(repository, &site.client.endpoint).unwrap();
    let pull = || {
        let snapshot = site.client.snapshot(&source).unwrap();
        site.puller().pull(&snapshot, &MODEL.parse().unwrap(), &mut |_| {}).unwrap()
    };
    let record = pull();
    assert_eq!(record.task(), ModelTask::Rerank);
    assert_eq!(pull().digests, record.digests);
}

#[test]
fn refusals_of_embedding_models_name_one_that_works() {
    let of_family = |model_type: &str, architecture: &str| {
        let mut files = files();
        add(&mut files, "config.json", &json!({ "model_type": model_type, "architectures": [architecture] }));
        files
    };
    let gguf = Files::from([("model.gguf".to_owned(), weights::gguf("jina-bert-v2", 128, 0))]);
    for (files, cause, is_encoder) in [
        (of_family("distilbert", "DistilBertForMaskedLM"), "`distilbert`", true),
        (of_family("t5", "T5EncoderModel"), "`t5`", true),
        (bert("LayerNorm", "mean"), "`LayerNorm`", true),
        (gguf, "`jina-bert-v2`", true),
        (of_family("gpt2", "GPT2LMHeadModel"), "`gpt2`", false),
    ] {
        let refusal = Site::new(files).refusal("");
        assert!(refusal.contains(cause), "{refusal}");
        assert_eq!(refusal.contains("all-MiniLM-L6-v2"), is_encoder, "{refusal}");
    }
}
