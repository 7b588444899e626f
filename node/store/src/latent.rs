//! The shape of multi-head latent attention (DeepSeek-V2, 2024).

/// Keys and values of all heads are linear functions of one vector for each token, the latent. Only it is stored, with
/// one rotary key that the heads share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LatentConfig {
    /// Width that queries are compressed to, if they are.
    pub query_rank: Option<u32>,
    /// Width of the latent.
    pub rank: u32,
    /// Dimensions of a query or key that are not rotated.
    pub nope_dim: u32,
    /// Those that are.
    pub rope_dim: u32,
    pub value_dim: u32,
    /// Whether each head's output has a gate.
    pub has_gate: bool,
}

impl LatentConfig {
    /// Numbers of KV cache that a token adds to a layer.
    pub fn stored_dim(&self) -> u32 {
        self.rank + self.rope_dim
    }

    /// Width of a head's query or key.
    pub fn key_dim(&self) -> u32 {
        self.nope_dim + self.rope_dim
    }

    /// Whether a layer reads the tensors of this module. MLX saves `kv_b_proj` as `embed_q` and `unembed_out`.
    pub(crate) fn takes(&self, module: &str, part: &str) -> bool {
        match module {
            "kv_a_proj_with_mqa" | "kv_a_layernorm" | "o_proj" => true,
            "kv_b_proj" | "embed_q" | "unembed_out" => part != "bias",
            "q_a_proj" | "q_a_layernorm" | "q_b_proj" => self.query_rank.is_some(),
            "q_proj" => self.query_rank.is_none(),
            "g_proj" => self.has_gate,
            _ => false,
        }
    }
}
