//! The kinds of decoder layers that mix tokens: attention over a KV cache, and layers with a recurrent state.

pub(crate) mod conv;
pub(crate) mod delta;
pub(crate) mod indexer;
pub(crate) mod latent_attention;
pub(crate) mod linear_attention;
pub(crate) mod ngrams;
pub(crate) mod self_attention;
pub(crate) mod states;
