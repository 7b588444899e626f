//! Tables of embeddings that a layer looks up by hashes of the last few tokens.

use super::DecoderConfig;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NgramsConfig {
    /// The layers with a table, from 0. All are delta layers.
    pub layers: Vec<u32>,
    /// Tokens of the longest n-gram. The shortest has two.
    pub size: u32,
    /// Rows that a token takes for each length of n-gram.
    pub heads_per_ngram: u32,
    /// Width of a token's rows together.
    pub width: u32,
    /// Tokens that the convolution after the table sees. They lie `size` apart.
    pub kernel: u32,
    /// No n-gram reaches back beyond this token.
    pub end_of_text: u32,
    /// About the rows of each head. The tensors have the exact numbers.
    pub head_rows: u64,
    /// A table's rows are padded to a multiple of this.
    pub row_multiple: u64,
}

impl NgramsConfig {
    pub fn heads(&self) -> u32 {
        (self.size - 1) * self.heads_per_ngram
    }

    /// Earlier tokens that the convolution reaches.
    pub fn past_tokens(&self) -> u32 {
        (self.kernel - 1) * self.size
    }
}

/// The path of a layer's table, and of the constants of its hash.
pub(crate) fn table_path(layer: u32) -> String {
    format!("model.layers.{layer}.ple.ple_embedding")
}

/// The path of one of a table's runs of rows.
pub(crate) fn shard_path(layer: u32, shard: usize) -> String {
    format!("{}.ngram_embedding.shard_{shard}", table_path(layer))
}

impl DecoderConfig {
    /// `None` for a layer without a table.
    pub fn ngrams_of(&self, layer: u32) -> Option<&NgramsConfig> {
        self.ngrams.as_ref().filter(|ngrams| ngrams.layers.contains(&layer))
    }

    /// Estimated bytes of all tables, for a model whose files are not at hand.
    pub fn estimated_table_bytes(&self) -> u64 {
        let Some(ngrams) = &self.ngrams else {
            return 0;
        };

        let numbers = ngrams.head_rows * u64::from(ngrams.width);
        let bits = |layer: &u32| {
            let packing = self.quantization.as_ref().and_then(|all| all.of(&shard_path(*layer, 0)));
            // A group has a scale and a bias of 16 bits.
            packing.map_or(16 * numbers, |one| {
                u64::from(one.bits) * numbers + 32 * numbers / u64::from(one.group_size)
            })
        };
        ngrams.layers.iter().map(bits).fold(0, u64::saturating_add) / 8
    }
}
