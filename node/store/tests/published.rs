//! Untidy layouts of published folders and GGUF files, all of which come into a store.

mod converted;
mod heads;

use std::fs;
use std::path::Path;

use pomona_store::import::import_gguf;
use pomona_store::{ModelFolder, normalize, preflight, sampling_defaults, text_bundle};
use pomona_text::{Conversation, Message, ModelText};
use serde_json::{Value, json};

const INDEX: &str = "model.safetensors.index.json";
const WIDTH: u64 = 32;
/// The vocabulary that the embedding covers, with GGUF's token types.
const TOKENS: [(&str, u32); 6] = [("<unk>", 2), ("<eos>", 3), ("<bos>", 3), ("▁", 1), ("a", 1), ("▁a", 1)];

fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny/q4");
    for name in ["config.json", "model.safetensors"] {
        fs::copy(tiny.join(name), folder.path().join(name)).unwrap();
    }
    for (name, content) in [("tokenizer.json", "{}")].iter().chain(files) {
        fs::write(folder.path().join(name), content).unwrap();
    }
    folder
}

fn template(folder: &Path) -> String {
    let config = ModelFolder::open(folder).unwrap().config;
    text_bundle(folder, &config).unwrap().chat_template
}

#[test]
fn a_stale_index_is_ignored_and_not_passed_on() {
    for (json, is_kept) in [
        (r#"{"weight_map":{"model.norm.weight":"model.safetensors"}}"#, true),
        (r#"{"weight_map":{"model.norm.weight":"model-00001-of-00002.safetensors"}}"#, false),
        (r#"{"weight_map":{"mtp.fc.weight":"mtp.safetensors"}}"#, false),
        (r#"{"weight_map":{"renamed":"model.safetensors"}}"#, false),
        (r#"{"weight_map":[]}"#, false),
        ("nonsense", false),
    ] {
        let folder = folder_with(&[(INDEX, json)]);
        assert!(ModelFolder::open(folder.path()).is_ok(), "{json}");
        normalize(folder.path()).unwrap();
        assert_eq!(folder.path().join(INDEX).exists(), is_kept, "{json}");
    }
}

#[test]
fn sidecar_supplies_a_missing_template() {
    let sidecar = ("chat_template.json", r#"{"chat_template":"side"}"#);
    let named = r#"{"chat_template":[{"name":"rag","template":"x"},{"name":"default","template":"named"}]}"#;
    let own = ("tokenizer_config.json", r#"{"chat_template":"own"}"#);
    for (files, stored, pulled) in [
        (vec![sidecar], "", "side"),
        (vec![sidecar, ("chat_template.jinja", "")], "", "side"),
        (vec![("chat_template.json", "{"), ("processor_config.json", named)], "", "named"),
        (vec![sidecar, own], "own", "own"),
        (vec![("generation_config.json", "{")], "", ""),
    ] {
        let folder = folder_with(&files);
        assert_eq!(template(folder.path()), stored, "a stored model keeps its digest");
        normalize(folder.path()).unwrap();
        assert_eq!(template(folder.path()), pulled);
    }
}

#[test]
fn unknown_family_is_reported_before_field_errors() {
    let refused = preflight::of_config(br#"{"model_type":"qwen4_exp"}"#);
    assert!(refused.is_err_and(|why| why.contains("`qwen4_exp` is not supported")));
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat()
}

/// GGUF's type code and bytes of a value.
fn encoded(value: &Value) -> (u32, Vec<u8>) {
    match value {
        Value::String(string) => (8, text(string)),
        Value::Array(items) => {
            let mut bytes = encoded(&items[0]).0.to_le_bytes().to_vec();
            bytes.extend((items.len() as u64).to_le_bytes());
            bytes.extend(items.iter().flat_map(|item| encoded(item).1));
            (9, bytes)
        }
        number => (6, (number.as_f64().unwrap() as f32).to_le_bytes().to_vec()),
    }
}

/// A file with an embedding alone, `keys` of its architecture, and `surplus` tokens without a row.
fn gguf(architecture: &str, keys: &[(&str, f64)], surplus: &[(&str, u32)]) -> Vec<u8> {
    let (texts, types): (Vec<&str>, Vec<u32>) = TOKENS.iter().chain(surplus).copied().unzip();
    let mut meta = json!({
        "general.architecture": architecture, "general.sampling.top_k": 64, "general.sampling.top_p": 0.95,
        "tokenizer.ggml.model": "llama", "tokenizer.ggml.tokens": texts, "tokenizer.ggml.token_type": types,
        "tokenizer.ggml.scores": (0..texts.len()).map(|id| -(id as f64)).collect::<Vec<_>>(),
        "tokenizer.ggml.eos_token_id": 1, "tokenizer.ggml.bos_token_id": 2,
    });
    let usual = [
        ("block_count", 1.0),
        ("context_length", 4096.0),
        ("embedding_length", WIDTH as f64),
        ("feed_forward_length", WIDTH as f64),
        ("attention.head_count", 1.0),
        ("attention.layer_norm_rms_epsilon", 1e-6),
    ];
    for (key, value) in usual.iter().chain(keys) {
        meta[format!("{architecture}.{key}")] = json!(value);
    }
    let meta = meta.as_object().unwrap();
    let mut file = b"GGUF\x03\0\0\0".to_vec();
    file.extend([1, meta.len() as u64].map(u64::to_le_bytes).concat());
    for (key, value) in meta {
        let (code, bytes) = encoded(value);
        file.extend([text(key), code.to_le_bytes().to_vec(), bytes].concat());
    }
    file.extend(text("token_embd.weight"));
    file.extend(2_u32.to_le_bytes());
    file.extend([WIDTH, TOKENS.len() as u64].map(u64::to_le_bytes).concat());
    // Type F32, at offset 0.
    file.extend([0; 12]);
    file.resize(file.len().next_multiple_of(32) + 4 * WIDTH as usize * TOKENS.len(), 0);
    file
}

fn imported(file: &[u8]) -> Result<tempfile::TempDir, String> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("x.gguf");
    fs::write(&path, file).unwrap();
    import_gguf(&path, folder.path()).map_err(|error| error.to_string())?;
    ModelFolder::open(folder.path()).unwrap().vet().unwrap();
    Ok(folder)
}

#[test]
fn disabled_feature_does_not_reject_a_gguf_file() {
    let experts = [("expert_count", 4.0), ("expert_used_count", 2.0), ("expert_feed_forward_length", 32.0)];
    for key in ["expert_shared_feed_forward_length", "expert_shared_count", "nextn_predict_layers"] {
        let with = |value: f64| imported(&gguf("qwen3moe", &[&experts[..], &[(key, value)]].concat(), &[]));
        with(0.0).unwrap();
        assert!(with(2.0).is_err_and(|why| why.contains(key)), "{key}");
    }
}

#[test]
fn ollamas_gemma_3_loses_its_image_token_and_gets_a_template() {
    assert!(imported(&gguf("gemma3", &[], &[("aa", 1)])).is_err_and(|why| why.contains("7 tokens")));
    let folder = imported(&gguf("gemma3", &[], &[("<image_soft_token>", 4)])).unwrap();
    let config = ModelFolder::open(folder.path()).unwrap().config;
    let bundle = text_bundle(folder.path(), &config).unwrap();
    assert!(!String::from_utf8_lossy(&bundle.tokenizer_json).contains("image_soft_token"));
    let turns = [("system", "S"), ("user", "A"), ("assistant", "B"), ("user", "C")];
    let messages = turns.map(|(role, content)| Message::new(role, content));
    let conversation = Conversation {
        messages: &messages,
        tools: &[],
        callable: None,
        required: None,
        variables: &serde_json::Map::new(),
        grammar: None,
    };
    assert_eq!(
        ModelText::new(bundle).unwrap().render_chat(&conversation).unwrap().text,
        "<bos><start_of_turn>user\nS\n\nA<end_of_turn>\n<start_of_turn>model\nB<end_of_turn>\n\
         <start_of_turn>user\nC<end_of_turn>\n<start_of_turn>model\n"
    );
    let defaults = sampling_defaults(folder.path()).unwrap();
    assert_eq!(json!(defaults), json!({ "top_k": 64.0, "top_p": 0.95 }));
}

#[test]
fn an_import_without_sampling_values_gets_its_familys_and_keeps_its_digests() {
    let folder = imported(&gguf("qwen3", &[], &[])).unwrap();
    let digests = || {
        let model = ModelFolder::open(folder.path()).unwrap();
        model.record("model".parse().unwrap(), 0, &mut |_, _| {}).unwrap().digests
    };
    let top_k = || sampling_defaults(folder.path()).unwrap().get("top_k");
    let before = digests();
    assert_eq!(top_k(), Some(64.0));
    fs::write(folder.path().join("generation_config.json"), r#"{"eos_token_id":[1]}"#).unwrap();
    assert_eq!(top_k(), Some(20.0));
    assert_eq!(digests(), before);
}

#[test]
fn gguf_header_gives_size_or_rejection() {
    let weights = 4 * WIDTH * TOKENS.len() as u64;
    let judged = |file: &[u8], short_by: u64| {
        let bytes = file.len() as u64;
        preflight::of_gguf_head(&file[..(bytes - short_by) as usize], bytes)
    };
    let file = gguf("llama", &[], &[]);
    let found = judged(&file, weights).unwrap().unwrap();
    assert_eq!((found.stored_bytes, found.kv_bytes_per_token), (Some(weights), 4 * WIDTH));
    assert_eq!(judged(&file, weights + 64), Ok(None));
    assert!(preflight::of_gguf_head(&file[..100], 100).is_err());
    assert!(judged(&gguf("mamba", &[], &[]), weights).is_err_and(|why| why.contains("`mamba`")));
}
