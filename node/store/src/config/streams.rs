//! Several residual streams in place of one (hyper-connections; Zhu et al., 2024).

use super::DecoderConfig;

/// Each mixer and each MLP reads a gated mean of the streams, and adds its output to each with a weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamsConfig {
    pub count: u32,
    /// Width between the two products that give the gates.
    pub rank: u32,
}

impl DecoderConfig {
    /// Numbers of one token between two layers.
    pub fn residual_width(&self) -> u32 {
        self.hidden_size * self.streams.map_or(1, |streams| streams.count)
    }
}
