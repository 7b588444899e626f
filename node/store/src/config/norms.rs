//! Norms beyond Llama's, in families other than Gemma.

use super::DecoderConfig;

/// The default is Llama's two norms in each layer.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct NormsConfig {
    /// Epsilon of further norms on the outputs of attention and MLP, if layers have them.
    pub output_eps: Option<f32>,
    /// Whether the norms of layers store their weights less one. The final norm does not.
    pub are_zero_centred: bool,
    /// Whether embeddings are normalised, without weights.
    pub has_embedding_norm: bool,
}

impl DecoderConfig {
    /// Whether layers also normalise the outputs of attention and MLP.
    pub fn has_output_norms(&self) -> bool {
        self.is_gemma || self.norms.output_eps.is_some()
    }

    /// Epsilon of the norms on the outputs of attention and MLP.
    pub fn output_norm_eps(&self) -> f32 {
        self.norms.output_eps.unwrap_or(self.rms_norm_eps)
    }
}
