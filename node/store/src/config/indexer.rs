//! Sparse attention: an indexer scores blocks of tokens, and a query attends only to the best.

/// Applies to every layer with full attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexerConfig {
    /// Query heads. They share one key.
    pub heads: u32,
    pub dim: u32,
    pub block_tokens: u32,
    /// Complete blocks that a query sees, besides the tokens after the last one.
    pub blocks: u32,
}

impl IndexerConfig {
    /// Most tokens that a query sees.
    pub fn visible_tokens(self) -> u32 {
        (self.blocks + 1) * self.block_tokens - 1
    }
}
