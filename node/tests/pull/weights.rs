//! Small weight files for the mock hub.

use serde_json::json;

/// Four times the first read of a download.
pub(crate) const LARGE_BYTES: usize = 4 << 20;

/// A safetensors file with one large tensor.
pub(crate) fn shard(tensor: &str) -> Vec<u8> {
    shard_of(tensor, vec![0; LARGE_BYTES])
}

pub(crate) fn shard_of(tensor: &str, data: Vec<u8>) -> Vec<u8> {
    let header =
        json!({ tensor: { "dtype": "F32", "shape": [data.len() / 4], "data_offsets": [0, data.len()] } });
    [text(&header.to_string()), data].concat()
}

/// A GGUF file of one layer in Llama's form, whose header is longer by `padding` bytes.
pub(crate) fn gguf(architecture: &str, context: u32, padding: usize) -> Vec<u8> {
    let typed = |kind: u32, value: &[u8]| [&kind.to_le_bytes(), value].concat();
    let texts = |items: &[&str]| {
        let body: Vec<u8> = items.iter().flat_map(|item| text(item)).collect();
        typed(9, &typed(8, &[(items.len() as u64).to_le_bytes().to_vec(), body].concat()))
    };
    let number = |key: &str, value: u32| (format!("{architecture}.{key}"), typed(4, &value.to_le_bytes()));
    let string = |key: &str, value: &str| (key.to_owned(), typed(8, &text(value)));
    let metadata = [
        string("general.architecture", architecture),
        string("general.description", &"x".repeat(padding)),
        number("block_count", 1),
        number("context_length", context),
        number("embedding_length", 32),
        number("feed_forward_length", 32),
        number("attention.head_count", 1),
        (format!("{architecture}.attention.layer_norm_rms_epsilon"), typed(6, &1e-6f32.to_le_bytes())),
        string("tokenizer.ggml.model", "gpt2"),
        string("tokenizer.ggml.pre", "qwen2"),
        ("tokenizer.ggml.tokens".to_owned(), texts(&["a", "b", "ab", "c"])),
        ("tokenizer.ggml.merges".to_owned(), texts(&["a b"])),
    ];
    let mut tensors = vec![("token_embd".to_owned(), vec![32u64, 4])];
    tensors
        .extend(["output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"].map(|name| (name.to_owned(), vec![32])));
    let matrices = ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"];
    tensors.extend(matrices.map(|name| (format!("blk.0.{name}"), vec![32, 32])));

    let mut file = b"GGUF\x03\0\0\0".to_vec();
    file.extend([tensors.len(), metadata.len()].into_iter().flat_map(|count| (count as u64).to_le_bytes()));
    file.extend(metadata.into_iter().flat_map(|(key, value)| [text(&key), value].concat()));
    let mut offset = 0u64;
    for (name, shape) in tensors {
        file.extend(text(&format!("{name}.weight")));
        file.extend((shape.len() as u32).to_le_bytes());
        file.extend(shape.iter().flat_map(|dimension| dimension.to_le_bytes()));
        file.extend(typed(0, &offset.to_le_bytes()));
        offset += 4 * shape.iter().product::<u64>();
    }
    file.resize(file.len().next_multiple_of(32) + offset as usize, 0);
    file
}

/// Both formats put a text's length before it.
fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat()
}
