//! The blocks of an encoder whose tokens attend in both directions, and the names of their tensors.

/// Starts of the names in a model that was saved with a head, or converted to MLX.
const ROOTS: [&str; 4] = ["", "model.", "mpnet.", "nomic_bert."];

/// What a [`DecoderConfig`](crate::DecoderConfig) does not describe. That has the sizes, windows and rotary bases.
///
/// A window of `n` tokens reaches `n / 2` tokens to each side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BidirectionalConfig {
    /// A block that has a name here is part of the model.
    pub names: &'static EncoderNames,
    pub norm: NormKind,
    pub activation: EncoderActivation,
    /// `None` for rotary positions.
    pub position_table: Option<PositionTable>,
    /// Rows of the token type embedding; 0 without one.
    pub type_vocab_size: u32,
    /// A reranker's head applies this and a norm; without it, tanh.
    pub head_activation: Option<EncoderActivation>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NormKind {
    /// Layer normalisation (Ba et al., 2016).
    Layer { has_bias: bool },
    /// RMS normalisation with weights that are stored less one. Gemma also scales its embeddings.
    Gemma,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncoderActivation {
    Gelu,
    /// GELU's approximation with tanh.
    GeluTanh,
    Silu,
}

/// A learned embedding of absolute positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PositionTable {
    pub rows: u32,
    /// Position of an input's first token: XLM-RoBERTa and MPNet count from behind their padding id.
    pub first: u32,
}

/// Paths of a family's modules. Those of a layer follow `layers` and its number.
#[derive(Debug, PartialEq, Eq)]
pub struct EncoderNames {
    pub words: &'static str,
    /// If layers normalise their inputs, it replaces that norm of the first attention.
    pub embedding_norm: Option<&'static str>,
    /// MPNet's scores by head and distance, for all layers.
    pub relative_bias: Option<&'static str>,
    pub final_norm: Option<&'static str>,
    pub layers: &'static str,
    /// Queries, keys and values, or one matrix with all three.
    pub qkv: &'static [&'static str],
    pub qk_norms: Option<[&'static str; 2]>,
    pub out: &'static str,
    pub attention_norms: NormNames,
    pub up: UpNames,
    pub down: &'static str,
    pub mlp_norms: NormNames,
}

/// Norms around attention or an MLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NormNames {
    pub input: Option<&'static str>,
    pub output: Option<&'static str>,
    /// Norm of the output plus the residual.
    pub sum: Option<&'static str>,
}

/// The first matrices of an MLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpNames {
    Ungated(&'static str),
    /// The gate, which is activated, and its factor; or one matrix with both.
    Gated(&'static [&'static str]),
}

impl EncoderNames {
    pub const POSITIONS: &str = "embeddings.position_embeddings";
    pub const TOKEN_TYPES: &str = "embeddings.token_type_embeddings";

    /// The paths under which files have a module.
    pub fn spellings(path: &str) -> [String; 4] {
        ROOTS.map(|root| format!("{root}{path}"))
    }

    /// The inverse of [`Self::spellings`].
    pub(super) fn without_root(path: &str) -> &str {
        let mut inner = ROOTS[1..].iter().filter_map(|root| path.strip_prefix(root));
        inner.next().unwrap_or(path)
    }
}

impl NormNames {
    pub(super) const fn of_input(name: &'static str) -> Self {
        Self { input: Some(name), output: None, sum: None }
    }

    pub(super) const fn of_sum(name: &'static str) -> Self {
        Self { input: None, output: None, sum: Some(name) }
    }
}
