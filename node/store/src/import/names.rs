//! Translates GGUF's tensor names into those of transformers.

use crate::SUPPORTED_MODELS_HINT;

/// Modules of Llama's layers and of their usual variants.
const MODULES: [(&str, &str); 17] = [
    ("attn_norm", "input_layernorm"),
    ("post_attention_norm", "post_attention_layernorm"),
    ("ffn_norm", "post_attention_layernorm"),
    ("post_ffw_norm", "post_feedforward_layernorm"),
    ("attn_q", "self_attn.q_proj"),
    ("attn_k", "self_attn.k_proj"),
    ("attn_v", "self_attn.v_proj"),
    ("attn_output", "self_attn.o_proj"),
    ("attn_q_norm", "self_attn.q_norm"),
    ("attn_k_norm", "self_attn.k_norm"),
    ("ffn_gate_inp", "mlp.gate"),
    ("ffn_gate_exps", "mlp.switch_mlp.gate_proj"),
    ("ffn_up_exps", "mlp.switch_mlp.up_proj"),
    ("ffn_down_exps", "mlp.switch_mlp.down_proj"),
    ("ffn_gate", "mlp.gate_proj"),
    ("ffn_up", "mlp.up_proj"),
    ("ffn_down", "mlp.down_proj"),
];

/// Returns the stored name of a decoder's tensor; `None` for an unknown one. `own` is as for [`in_layer`].
pub(super) fn decoder(name: &str, own: &[(&str, &str)]) -> Option<String> {
    let fixed = match name {
        "token_embd.weight" => "model.embed_tokens.weight",
        "output_norm.weight" => "model.norm.weight",
        "output.weight" => "lm_head.weight",
        "rope_freqs.weight" => "rope_freqs.weight",
        _ => {
            let (layer, rest) = of_layer(name)?;
            return Some(format!("model.layers.{layer}.{}", in_layer(rest, own)?));
        }
    };
    Some(fixed.to_owned())
}

/// Splits `blk.3.attn_q.weight` into 3 and `attn_q.weight`.
pub(super) fn of_layer(name: &str) -> Option<(usize, &str)> {
    let (layer, rest) = name.strip_prefix("blk.")?.split_once('.')?;
    Some((layer.parse().ok()?, rest))
}

/// Translates a name within a layer. The pairs of `own` come first; each is a whole name, or a module without its last
/// part, such as `.weight`.
pub(super) fn in_layer(name: &str, own: &[(&str, &str)]) -> Option<String> {
    if let Some((_, stored)) = own.iter().find(|(whole, _)| *whole == name) {
        return Some((*stored).to_owned());
    }
    let (module, part) = name.rsplit_once('.')?;
    let (_, stored) = own.iter().chain(&MODULES).find(|(known, _)| *known == module)?;
    Some(format!("{stored}.{part}"))
}

pub(super) fn unexpected(name: &str) -> String {
    format!("unexpected tensor `{name}` for this architecture: {SUPPORTED_MODELS_HINT}")
}
