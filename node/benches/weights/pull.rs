//! The pull of a folder of 1 GiB, against the least that puts it on the disk and hashes it.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use pomona_common::{ModelName, durable};
use pomona_node::pull::Puller;
use pomona_node::store::write_record;
use serde_json::{Map, Value, json};

/// Sixteen square matrices of 32-bit floats make 1 GiB.
const WIDTH: u64 = 4096;
const LAYERS: usize = 2;

/// Seconds of the pulls, and of the copies that alternate with them.
pub(crate) fn rounds(count: usize) -> (Vec<f64>, Vec<f64>) {
    // The system's temporary folder may be in memory, where a sync costs nothing.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (source, models) = (folder.path().join("source"), folder.path().join("models"));
    write_model(&source).unwrap();
    let name: ModelName = "m".parse().unwrap();
    let timed = |work: &dyn Fn()| {
        fs::create_dir(&models).unwrap();
        let began = Instant::now();
        work();
        let seconds = began.elapsed().as_secs_f64();
        fs::remove_dir_all(&models).unwrap();
        durable::sync(folder.path()).unwrap();
        seconds
    };
    let pull = || {
        let puller = Puller { models: models.clone(), ..Puller::default() };
        puller.import(&name, &source, &mut |_| {}).unwrap();
    };
    let copy = || {
        let (script, place) = (r#"cp -R "$0" "$1" && sync "$1"/*"#, models.join("m"));
        let copied = Command::new("sh").args(["-c", script]).args([&source, &place]).status();
        assert!(copied.unwrap().success());
        write_record(&place, name.clone(), &mut |_| {}).unwrap();
    };
    (0..count).map(|_| (timed(&pull), timed(&copy))).unzip()
}

fn write_model(folder: &Path) -> io::Result<()> {
    let config = json!({
        "model_type": "llama", "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": LAYERS,
        "num_attention_heads": 32, "vocab_size": WIDTH, "rms_norm_eps": 1e-5, "max_position_embeddings": 2048,
        "tie_word_embeddings": false,
    });
    let tokenizer =
        r#"{"version":"1.0","added_tokens":[],"model":{"type":"BPE","vocab":{"a":0},"merges":[]}}"#;
    fs::create_dir(folder)?;
    fs::write(folder.join("config.json"), config.to_string())?;
    fs::write(folder.join("tokenizer.json"), tokenizer)?;

    let (mut header, mut bytes) = (Map::new(), 0);
    for (name, shape) in tensors() {
        let end = bytes + 4 * shape.iter().product::<u64>();
        let entry = json!({ "dtype": "F32", "shape": shape, "data_offsets": [bytes, end] });
        header.insert(format!("{name}.weight"), entry);
        bytes = end;
    }
    let header = Value::Object(header).to_string();
    let mut weights = File::create(folder.join("model.safetensors"))?;
    weights.write_all(&(header.len() as u64).to_le_bytes())?;
    weights.write_all(header.as_bytes())?;
    io::copy(&mut io::repeat(60).take(bytes), &mut weights)?;
    durable::sync_tree(folder)
}

fn tensors() -> Vec<(String, Vec<u64>)> {
    let mut matrices = vec!["model.embed_tokens".to_owned(), "lm_head".to_owned()];
    let mut norms = vec!["model.norm".to_owned()];
    for layer in (0..LAYERS).map(|layer| format!("model.layers.{layer}")) {
        matrices.extend(["q", "k", "v", "o"].map(|part| format!("{layer}.self_attn.{part}_proj")));
        matrices.extend(["gate", "up", "down"].map(|part| format!("{layer}.mlp.{part}_proj")));
        norms.extend(["input", "post_attention"].map(|part| format!("{layer}.{part}_layernorm")));
    }
    let matrices = matrices.into_iter().map(|name| (name, vec![WIDTH, WIDTH]));
    matrices.chain(norms.into_iter().map(|name| (name, vec![WIDTH]))).collect()
}
