//! Sizes prompt chunks so that one layer fits a slice. Attention costs more per token as the context grows: a chunk
//! that is quick at the beginning of a long prompt would delay other requests near its end.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, ModelName};

use crate::scheduler::RowWork;

/// Context length at which attention costs as much as the weights: 900 tokens for SmolLM2-135M on a CPU. For other
/// models the moving average makes up for the difference.
const CONTEXT_UNIT: f64 = 1000.0;
/// Smallest chunk. With fewer tokens a matrix product is hardly faster.
const MIN_CHUNK_TOKENS: u32 = 16;
/// The same for interactive prompts without context, even beyond a slice. Where one layer fills a slice, as with 0.5B
/// parameters on two cores, chunks of 16 halved the throughput and delayed first tokens ninefold.
const MIN_INTERACTIVE_TOKENS: f64 = 288.0;

/// Measured seconds per layer for a token without context, by model.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChunkSizes(BTreeMap<ModelName, f64>);

impl ChunkSizes {
    /// Learns from the time of one layer, if all of these rows are prompts.
    pub(crate) fn note(&mut self, model: &ModelName, rows: &[RowWork], layer: Duration) {
        let weighed = rows
            .iter()
            .map(|row| f64::from(row.len) * cost(row.start + row.len));
        let tokens: f64 = weighed.sum();
        if tokens > 0.0 && rows.iter().all(|row| row.len >= MIN_CHUNK_TOKENS) {
            let seen = layer.as_secs_f64() / tokens;
            let known = self.0.entry(model.clone()).or_insert(seen);
            *known = (*known * 3.0 + seen) / 4.0;
        }
    }

    /// Number of tokens that a layer reads in `time` after `context` others; no bound before the first measurement. A
    /// power of two, so that steps of the same size repeat and their times can be compared.
    pub(crate) fn fitting(&self, model: &ModelName, class: Class, context: u32, time: Duration) -> u32 {
        let Some(seconds) = self.0.get(model) else {
            return u32::MAX;
        };
        let least = if class == Class::Interactive {
            MIN_INTERACTIVE_TOKENS
        } else {
            0.0
        };
        let tokens = (time.as_secs_f64() / seconds.max(1e-12)).max(least) / cost(context);
        let fitting = (tokens as u32).clamp(MIN_CHUNK_TOKENS, 1 << 16);
        1 << fitting.ilog2()
    }

    pub(crate) fn forget(&mut self, model: &ModelName) {
        self.0.remove(model);
    }
}

/// Cost of a token with this context, in tokens without context.
fn cost(context: u32) -> f64 {
    1.0 + f64::from(context) / CONTEXT_UNIT
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KvSlot;

    #[test]
    fn chunks_shrink_as_the_context_grows() -> Result<(), pomona_common::id::IdError> {
        let (model, slice): (ModelName, _) = ("m".parse()?, Duration::from_millis(30));
        let mut sizes = ChunkSizes::default();
        assert_eq!(sizes.fitting(&model, Class::Batch, 0, slice), u32::MAX);
        let row = |start, len| RowWork {
            id: 1,
            kv_slot: KvSlot {
                model: model.clone(),
                capacity: 8192,
                row: 0,
            },
            start,
            len,
            emits: false,
        };
        // A decoding row says nothing of prompts.
        sizes.note(&model, &[row(100, 1)], slice);
        assert_eq!(sizes.fitting(&model, Class::Batch, 0, slice), u32::MAX);
        sizes.note(&model, &[row(0, 256)], Duration::from_millis(40));
        assert_eq!(sizes.fitting(&model, Class::Batch, 0, slice), 128);
        assert_eq!(sizes.fitting(&model, Class::Batch, 3000, slice), 32);
        assert_eq!(
            sizes.fitting(&model, Class::Batch, 60_000, slice),
            MIN_CHUNK_TOKENS
        );
        sizes.note(&model, &[row(0, 16)], 10 * slice);
        assert_eq!(sizes.fitting(&model, Class::Batch, 0, slice), MIN_CHUNK_TOKENS);
        assert_eq!(sizes.fitting(&model, Class::Interactive, 0, slice), 256);
        assert_eq!(sizes.fitting(&model, Class::Interactive, 3000, slice), 64);
        Ok(())
    }
}
