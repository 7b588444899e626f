//! Kinds of decoder layers. Match them without a wildcard, so that a new kind fails to compile wherever it matters.

/// The way in which a layer sees earlier tokens.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LayerKind {
    /// Attention over all tokens.
    FullAttention,
    /// Attention over the last tokens. All such layers of a model have the same window.
    WindowAttention(SlidingWindow),
    /// A gated delta network (Yang et al., 2024), with a recurrent state of fixed size.
    Delta(DeltaConfig),
    /// A convolution over the last `kernel` tokens (LFM2).
    Conv { kernel: u32 },
}

/// Parameters of sliding-window attention.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SlidingWindow {
    /// Window size in tokens.
    pub tokens: u32,
    /// Number of tokens that are stored: later ones replace the first.
    pub room: u32,
    /// Base of the rotary frequencies, if it differs from that of full attention; these are not scaled.
    pub rope_theta: Option<f32>,
}

/// Shape of a gated delta network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeltaConfig {
    /// Heads of queries and keys.
    pub key_heads: u32,
    /// Heads of values, a multiple of those.
    pub value_heads: u32,
    /// Width of a query or key.
    pub key_dim: u32,
    /// Width of a value.
    pub value_dim: u32,
    /// Tokens that its convolution sees.
    pub kernel: u32,
}

impl LayerKind {
    /// The module with its weights, as in `model.layers.0.self_attn`.
    pub fn module(self) -> &'static str {
        match self {
            Self::FullAttention | Self::WindowAttention(_) => "self_attn",
            Self::Delta(_) => "linear_attn",
            Self::Conv { .. } => "conv",
        }
    }

    pub fn window(self) -> Option<SlidingWindow> {
        match self {
            Self::WindowAttention(window) => Some(window),
            Self::FullAttention | Self::Delta(_) | Self::Conv { .. } => None,
        }
    }

    /// Whether it keeps a state of fixed size in place of keys and values.
    pub fn is_recurrent(self) -> bool {
        match self {
            Self::FullAttention | Self::WindowAttention(_) => false,
            Self::Delta(_) | Self::Conv { .. } => true,
        }
    }

    /// Whether its time and memory grow with the whole context.
    pub fn sees_all_tokens(self) -> bool {
        match self {
            Self::FullAttention => true,
            Self::WindowAttention(_) | Self::Delta(_) | Self::Conv { .. } => false,
        }
    }
}

impl DeltaConfig {
    /// Width of queries, keys and values together.
    pub fn channels(&self) -> u32 {
        2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim
    }
}
