//! Tells the tensors of a bidirectional encoder from those that the engine would ignore.

use pomona_common::ModelTask;

use super::EncoderConfig;
use super::bidirectional::{BidirectionalConfig, EncoderNames, NormNames, UpNames};

/// Starts of the names of heads for masked words, and of buffers.
const UNUSED: [&str; 3] = ["lm_head.", "decoder.", "embeddings.position_ids"];
/// Heads of base models, which rerankers read.
const POOLERS: [&str; 3] = ["pooler.dense", "head.dense", "head.norm"];
const CLASSIFIERS: [&str; 3] = ["classifier", "classifier.dense", "classifier.out_proj"];

impl EncoderConfig {
    /// Whether the engine reads a tensor of a model with this many layers, or can do without it; `None` for a decoder.
    pub(crate) fn takes(&self, name: &str, layers: u32) -> Option<bool> {
        let blocks = self.bidirectional.as_ref()?;
        let name = EncoderNames::without_root(name);
        if UNUSED.iter().any(|start| name.starts_with(start)) || name.ends_with("rotary_emb.inv_freq") {
            return Some(true);
        }
        let Some((path, "weight" | "bias" | "scales" | "biases")) = name.rsplit_once('.') else {
            return Some(false);
        };
        let is_below = |number: &str, count: usize| number.parse().is_ok_and(|number: usize| number < count);
        let in_layer = path.strip_prefix(blocks.names.layers);
        let in_layer = in_layer.and_then(|rest| rest.strip_prefix('.')?.split_once('.'));
        Some(match (in_layer, path.strip_prefix("dense.")) {
            (Some((layer, module)), _) => {
                is_below(layer, layers as usize) && is_of_layer(blocks.names, module)
            }
            (None, Some(number)) => is_below(number, self.dense.len()),
            (None, None) if CLASSIFIERS.contains(&path) => self.spec.task == ModelTask::Rerank,
            (None, None) => POOLERS.contains(&path) || is_outside_layers(blocks, path),
        })
    }
}

fn is_outside_layers(blocks: &BidirectionalConfig, path: &str) -> bool {
    let names = blocks.names;
    let modules = [
        Some(names.words),
        blocks.position_table.is_some().then_some(EncoderNames::POSITIONS),
        (blocks.type_vocab_size > 0).then_some(EncoderNames::TOKEN_TYPES),
        names.embedding_norm,
        names.relative_bias,
        names.final_norm,
    ];
    modules.contains(&Some(path))
}

fn is_of_layer(names: &EncoderNames, module: &str) -> bool {
    let is_norm = |norms: NormNames| [norms.input, norms.output, norms.sum].contains(&Some(module));
    let is_up = match names.up {
        UpNames::Ungated(up) => up == module,
        UpNames::Gated(parts) => parts.contains(&module),
    };
    is_up
        || names.qkv.contains(&module)
        || [names.out, names.down].contains(&module)
        || names.qk_norms.is_some_and(|norms| norms.contains(&module))
        || is_norm(names.attention_norms)
        || is_norm(names.mlp_norms)
}
