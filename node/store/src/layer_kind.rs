//! Kinds of decoder layers. Match them without a wildcard, so that a new kind fails to compile wherever it matters.

use crate::latent::LatentConfig;

/// The way in which a layer sees earlier tokens.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LayerKind {
    /// Attention over all tokens.
    FullAttention,
    /// Attention over the last tokens. All such layers of a model have the same window.
    WindowAttention(SlidingWindow),
    /// Attention over all tokens, of which only a compressed form is stored (DeepSeek-V2, 2024).
    Latent(LatentConfig),
    /// A gated delta network (Yang et al., 2024), with a recurrent state of fixed size.
    Delta(DeltaConfig),
    /// A convolution over the last `kernel` tokens (LFM2).
    Conv { kernel: u32 },
    /// The delta rule with a decay for each channel of the keys (Kimi Linear, 2025).
    ChannelDelta(ChannelDeltaConfig),
    /// Mamba-2 (Dao and Gu, 2024).
    Mamba(MambaConfig),
    /// Linear attention with a constant decay for each head (Qin et al., Lightning Attention-2, 2024).
    Lightning(LightningConfig),
    /// It sees none, and keeps nothing.
    MlpOnly,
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
    /// Whether a sigmoid gates its output, instead of SiLU.
    pub has_sigmoid_gate: bool,
}

/// Shape of the delta rule with a decay for each channel.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ChannelDeltaConfig {
    pub heads: u32,
    /// Width of a query, key or value.
    pub dim: u32,
    /// Tokens that its convolution sees.
    pub kernel: u32,
    /// Lower bound of the logarithm of one token's decay.
    pub min_log_decay: f32,
}

/// Shape of a Mamba-2 layer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MambaConfig {
    pub heads: u32,
    /// Width of a head's input and output.
    pub head_dim: u32,
    /// Groups of heads that share B and C, and the norm of their output.
    pub groups: u32,
    /// Width of B and C.
    pub state_dim: u32,
    /// Tokens that its convolution sees.
    pub kernel: u32,
    /// Least and largest time step.
    pub time_step_limits: [f32; 2],
}

/// Shape of lightning attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LightningConfig {
    pub heads: u32,
    /// Width of a query, key or value.
    pub dim: u32,
    /// Number of a head's first dimensions that are rotated.
    pub rotary_dim: u32,
    /// Groups of the output that are normalised by themselves.
    pub norm_groups: u32,
    pub has_qk_norm: bool,
}

impl LayerKind {
    /// The module with its weights, as in `model.layers.0.self_attn`.
    pub fn module(self) -> &'static str {
        match self {
            Self::FullAttention
            | Self::WindowAttention(_)
            | Self::Latent(_)
            | Self::ChannelDelta(_)
            | Self::Lightning(_) => "self_attn",
            Self::Mamba(_) | Self::MlpOnly => "mixer",
            Self::Delta(_) => "linear_attn",
            Self::Conv { .. } => "conv",
        }
    }

    pub fn window(self) -> Option<SlidingWindow> {
        match self {
            Self::WindowAttention(window) => Some(window),
            Self::FullAttention
            | Self::Latent(_)
            | Self::Delta(_)
            | Self::Conv { .. }
            | Self::ChannelDelta(_)
            | Self::Mamba(_)
            | Self::Lightning(_)
            | Self::MlpOnly => None,
        }
    }

    pub fn latent(self) -> Option<LatentConfig> {
        let Self::Latent(latent) = self else {
            return None;
        };
        Some(latent)
    }

    /// Whether it keeps a state of fixed size in place of keys and values.
    pub fn is_recurrent(self) -> bool {
        match self {
            Self::FullAttention | Self::WindowAttention(_) | Self::Latent(_) | Self::MlpOnly => false,
            Self::Delta(_)
            | Self::Conv { .. }
            | Self::ChannelDelta(_)
            | Self::Mamba(_)
            | Self::Lightning(_) => true,
        }
    }

    /// Whether it attends to the keys and values of single tokens.
    pub fn attends(self) -> bool {
        self.sees_all_tokens() || self.window().is_some()
    }

    /// Whether its time and memory grow with the whole context.
    pub fn sees_all_tokens(self) -> bool {
        match self {
            Self::FullAttention | Self::Latent(_) => true,
            Self::WindowAttention(_)
            | Self::Delta(_)
            | Self::Conv { .. }
            | Self::ChannelDelta(_)
            | Self::Mamba(_)
            | Self::Lightning(_)
            | Self::MlpOnly => false,
        }
    }
}

impl DeltaConfig {
    /// Width of queries, keys and values together.
    pub fn channels(&self) -> u32 {
        2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim
    }
}

impl ChannelDeltaConfig {
    /// Logarithm of the strongest decay within one chunk of a prefill. Its inverse has to fit f32.
    pub const MIN_LOG_DECAY: f32 = -80.0;

    /// Width of the values of all heads.
    pub fn width(&self) -> u32 {
        self.heads * self.dim
    }

    /// Width of queries, keys and values together.
    pub fn channels(&self) -> u32 {
        3 * self.width()
    }

    pub fn state_shape(&self) -> [u32; 3] {
        [self.heads, self.dim, self.dim]
    }
}

impl MambaConfig {
    /// Width of the inputs of all heads.
    pub fn width(&self) -> u32 {
        self.heads * self.head_dim
    }

    /// Width of those, B and C together.
    pub fn channels(&self) -> u32 {
        self.width() + 2 * self.groups * self.state_dim
    }

    pub fn state_shape(&self) -> [u32; 3] {
        [self.heads, self.state_dim, self.head_dim]
    }
}

impl LightningConfig {
    /// Width of the values of all heads.
    pub fn width(&self) -> u32 {
        self.heads * self.dim
    }

    pub fn state_shape(&self) -> [u32; 3] {
        [self.heads, self.dim, self.dim]
    }
}
