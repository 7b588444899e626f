//! A tiny Llama with random weights, whose tokens are single letters. Its heads are 64 wide, the least that Metal's fused
//! attention takes.

use std::path::Path;
use std::{fs, io};

use serde_json::{Map, Value, json};

/// The vocabulary.
pub(super) const LETTERS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789.,";
const TEMPLATE: &str = "{% for message in messages %}{{ message.role }}.{{ message.content }},{% endfor %}\
                        {% if add_generation_prompt %}assistant.{% endif %}";
const LAYERS: usize = 2;
const HIDDEN: usize = 128;
const HEAD_WIDTH: usize = 64;
const HEADS: usize = 4;
const KV_HEADS: usize = 2;
const INTERMEDIATE: usize = 256;

/// Uniform numbers from a linear congruential generator, the same on every machine.
pub(super) struct Numbers(pub(super) u64);

impl Numbers {
    /// The next one, from 0 to below 1.
    pub(super) fn next(&mut self) -> f32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 40) as f32 / (1 << 24) as f32
    }
}

/// Writes the model into a new folder.
pub(crate) fn write(folder: &Path) -> io::Result<()> {
    let config = json!({
        "model_type": "llama", "num_hidden_layers": LAYERS, "hidden_size": HIDDEN, "intermediate_size": INTERMEDIATE,
        "num_attention_heads": HEADS, "num_key_value_heads": KV_HEADS, "head_dim": HEAD_WIDTH,
        "vocab_size": LETTERS.len(), "max_position_embeddings": 2048, "rms_norm_eps": 1e-5, "rope_theta": 10000.0,
        "tie_word_embeddings": false,
    });
    let ids = LETTERS.chars().zip(0_u32..);
    let vocab: Map<_, _> = ids.map(|(letter, id)| (letter.to_string(), id.into())).collect();
    let tokenizer = json!({
        "version": "1.0", "added_tokens": [], "decoder": { "type": "Fuse" },
        "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    });
    fs::create_dir(folder)?;
    fs::write(folder.join("config.json"), config.to_string())?;
    fs::write(folder.join("tokenizer.json"), tokenizer.to_string())?;
    fs::write(folder.join("chat_template.jinja"), TEMPLATE)?;
    fs::write(folder.join("model.safetensors"), weights().into_file())
}

/// The gains let attention outweigh the embedding, so that a row which reads a wrong context gets other tokens.
fn weights() -> Tensors {
    let mut tensors = Tensors::default();
    let (queries, keys) = (HEADS * HEAD_WIDTH, KV_HEADS * HEAD_WIDTH);
    tensors.add_matrix("model.embed_tokens", [LETTERS.len(), HIDDEN], 8.0);
    for layer in 0..LAYERS {
        let path = |module: &str| format!("model.layers.{layer}.{module}");
        tensors.add_norm(&path("input_layernorm"));
        tensors.add_norm(&path("post_attention_layernorm"));
        for (module, shape, gain) in [
            ("self_attn.q_proj", [queries, HIDDEN], 1.5),
            ("self_attn.k_proj", [keys, HIDDEN], 1.5),
            ("self_attn.v_proj", [keys, HIDDEN], 1.0),
            ("self_attn.o_proj", [HIDDEN, queries], 2.0),
            ("mlp.gate_proj", [INTERMEDIATE, HIDDEN], 1.0),
            ("mlp.up_proj", [INTERMEDIATE, HIDDEN], 1.0),
            ("mlp.down_proj", [HIDDEN, INTERMEDIATE], 1.0),
        ] {
            tensors.add_matrix(&path(module), shape, gain);
        }
    }
    tensors.add_norm("model.norm");
    tensors.add_matrix("lm_head", [LETTERS.len(), HIDDEN], 2.0);
    tensors
}

/// A safetensors file of bf16 weights.
#[derive(Default)]
struct Tensors {
    header: Map<String, Value>,
    data: Vec<u8>,
}

impl Tensors {
    /// Adds a matrix that scales a random vector's elements by `gain` on average.
    fn add_matrix(&mut self, module: &str, shape: [usize; 2], gain: f32) {
        let mut numbers = Numbers(self.header.len() as u64);
        let range = gain * (12.0 / shape[1] as f32).sqrt();
        self.add(module, &shape, || (numbers.next() - 0.5) * range);
    }

    fn add_norm(&mut self, module: &str) {
        self.add(module, &[HIDDEN], || 1.0);
    }

    fn add(&mut self, module: &str, shape: &[usize], mut value: impl FnMut() -> f32) {
        let start = self.data.len();
        for _ in 0..shape.iter().product::<usize>() {
            self.data.extend(((value().to_bits() >> 16) as u16).to_le_bytes());
        }
        let entry = json!({ "dtype": "BF16", "shape": shape, "data_offsets": [start, self.data.len()] });
        self.header.insert(format!("{module}.weight"), entry);
    }

    fn into_file(self) -> Vec<u8> {
        let mut header = Value::Object(self.header).to_string().into_bytes();
        header.resize(header.len().next_multiple_of(8), b' ');
        [(header.len() as u64).to_le_bytes().to_vec(), header, self.data].concat()
    }
}
