//! Versions of a tiny Llama. Each character is a token, and the chat template adds one for each version.

use std::fs;
use std::path::Path;

use serde_json::{Map, Value, json};

pub const CONTEXT: usize = 8192;
const WIDTH: usize = 32;
/// The printable ASCII characters, and the end of an answer.
const VOCAB: usize = 96;
const END: &str = "</s>";

/// Every version has another template, and every second one other weights too.
pub fn write(folder: &Path, version: usize) {
    write_wide(folder, version, WIDTH);
}

/// The same with another hidden size. Its weights take about 28 bytes times the square of that.
pub fn write_wide(folder: &Path, version: usize, width: usize) {
    write_layers(folder, version, width, 1);
}

/// The same with several layers, for more weights than the widest layer has.
pub fn write_layers(folder: &Path, version: usize, width: usize, layers: usize) {
    let config = json!({
        "model_type": "llama", "hidden_size": width, "intermediate_size": width, "num_hidden_layers": layers,
        "num_attention_heads": 1, "head_dim": width, "vocab_size": VOCAB, "rms_norm_eps": 1e-5,
        "max_position_embeddings": CONTEXT, "tie_word_embeddings": false,
    });
    let template = "v".repeat(version) + "{% for m in messages %}{{ m.content }}{% endfor %}";
    fs::create_dir_all(folder).unwrap();
    for (name, content) in [
        ("config.json", config.to_string()),
        ("tokenizer.json", tokenizer().to_string()),
        ("tokenizer_config.json", json!({ "eos_token": END }).to_string()),
        ("chat_template.jinja", template),
    ] {
        fs::write(folder.join(name), content).unwrap();
    }
    fs::write(folder.join("model.safetensors"), weights(version, width, layers)).unwrap();
}

/// The character that a real engine's greedy answer repeats.
pub fn favourite(version: usize) -> char {
    char::from(b'A' + version.div_ceil(2) as u8)
}

pub fn truncate_weights(folder: &Path) {
    let file = folder.join("model.safetensors");
    let bytes = fs::read(&file).unwrap();
    fs::write(file, &bytes[..bytes.len() / 2]).unwrap();
}

/// Whether no token of the echo engine is lost or repeated: it steps by 7 through 50 token ids.
pub fn is_unbroken(answer: &str) -> bool {
    let mut pairs = answer.as_bytes().windows(2);
    pairs.all(|pair| (i32::from(pair[1]) - i32::from(pair[0])).rem_euclid(50) == 7)
}

fn tokenizer() -> Value {
    let tokens = (' '..='~').map(String::from).chain([END.to_owned()]);
    let vocab: Map<_, _> = tokens.zip(0_u32..).map(|(token, id)| (token, Value::from(id))).collect();
    let end = json!({
        "id": VOCAB - 1, "content": END, "special": true,
        "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
    });
    json!({
        "version": "1.0", "added_tokens": [end], "decoder": { "type": "Fuse" },
        "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    })
}

fn weights(version: usize, width: usize, layers: usize) -> Vec<u8> {
    let favoured_row = favourite(version) as usize - ' ' as usize;
    safetensors(llama_shapes(VOCAB, width, width, layers), |name, index| {
        if name == "lm_head" && index / width == favoured_row { 0.5 } else { 0.01 }
    })
}

/// The tensors of a Llama whose heads together are `attention` wide.
pub(crate) fn llama_shapes(
    vocab: usize,
    width: usize,
    attention: usize,
    layers: usize,
) -> Vec<(String, Vec<usize>)> {
    let mut shapes = vec![
        ("model.embed_tokens".to_owned(), vec![vocab, width]),
        ("lm_head".to_owned(), vec![vocab, width]),
        ("model.norm".to_owned(), vec![width]),
    ];
    for layer in 0..layers {
        for norm in ["input", "post_attention"] {
            shapes.push((format!("model.layers.{layer}.{norm}_layernorm"), vec![width]));
        }
        for part in ["q", "k", "v"] {
            shapes.push((format!("model.layers.{layer}.self_attn.{part}_proj"), vec![attention, width]));
        }
        shapes.push((format!("model.layers.{layer}.self_attn.o_proj"), vec![width, attention]));
        for part in ["gate", "up", "down"] {
            shapes.push((format!("model.layers.{layer}.mlp.{part}_proj"), vec![width, width]));
        }
    }
    shapes
}

/// A file of f32 tensors. `value` gets a tensor's name and the index of a number in it.
pub(crate) fn safetensors(
    shapes: Vec<(String, Vec<usize>)>,
    mut value: impl FnMut(&str, usize) -> f32,
) -> Vec<u8> {
    let mut header = Map::new();
    let mut data: Vec<u8> = Vec::new();
    for (name, shape) in shapes {
        let start = data.len();
        for index in 0..shape.iter().product::<usize>() {
            data.extend(value(&name, index).to_le_bytes());
        }
        let entry = json!({ "dtype": "F32", "shape": shape, "data_offsets": [start, data.len()] });
        header.insert(format!("{name}.weight"), entry);
    }

    let mut header = Value::Object(header).to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    [(header.len() as u64).to_le_bytes().to_vec(), header, data].concat()
}
