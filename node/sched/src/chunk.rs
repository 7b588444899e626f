//! Sizes prefill chunks so that computing one layer fits in a time slice (the time between two preemption points), and
//! the layer's temporary arrays fit in scratch memory. Attention costs more per token as the context grows, so chunks
//! shrink towards the end of a long prompt.

use std::ops::Range;
use std::time::Duration;

use pomona_common::Class;

use crate::prefill_cost::{MIN_CHUNK_TOKENS, PrefillCost, round_down};
use crate::speed_meter::SpeedMeter;
use crate::step::RowWork;

/// Minimum chunk size for an interactive prompt at zero context, even if a layer then exceeds its time slice. For a
/// 0.5B model on two cores, 16-token chunks halved the throughput and made the time to first token nine times as long.
const MIN_INTERACTIVE_TOKENS: f64 = 288.0;
/// Prefill speed at zero context, in tokens per second, assumed until it is measured. Published figures for dense 9B to
/// 27B models on Macs are 209 to 225. The value decides between fetching KV from another node and recomputing it: too
/// low only prolongs a slow fetch, while too high abandons a useful fetch.
const ASSUMED_PREFILL_RATE: f64 = 300.0;

/// Chunk sizes and measured speeds of one model.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChunkSizes {
    pub(crate) cost: PrefillCost,
    /// Measured seconds per layer for one prompt token at zero context.
    seconds: Option<f64>,
    pub(crate) meter: SpeedMeter,
}

impl ChunkSizes {
    /// Updates the estimate from the measured time of one layer, if the step had only prefill chunks.
    pub(crate) fn note(&mut self, rows: &[RowWork], layer: Duration) {
        let weighed = rows.iter().map(|row| f64::from(row.len) * self.cost.relative(row.start + row.len));
        let tokens: f64 = weighed.sum();
        if tokens > 0.0 && rows.iter().all(|row| row.len >= MIN_CHUNK_TOKENS) {
            let seen = layer.as_secs_f64() / tokens;
            self.seconds = Some((self.seconds.unwrap_or(seen) * 3.0 + seen) / 4.0);
        }
    }

    /// Expected time to prefill these positions through all `layers`.
    pub(crate) fn prefill_time(&self, positions: Range<u32>, layers: usize) -> Duration {
        let token = self.seconds.map_or(1.0 / ASSUMED_PREFILL_RATE, |layer| layer * layers as f64);
        let relative = self.cost.relative(positions.start.midpoint(positions.end));
        Duration::from_secs_f64(token * relative * positions.len() as f64)
    }

    /// Number of tokens that one layer can prefill within `time` at a context length of `context`. Returns `u32::MAX`
    /// until the speed has been measured.
    pub(crate) fn within_time(&self, class: Class, context: u32, time: Duration) -> u32 {
        let Some(seconds) = self.seconds else {
            return u32::MAX;
        };
        let least = if class == Class::Interactive { MIN_INTERACTIVE_TOKENS } else { 0.0 };
        let tokens = (time.as_secs_f64() / seconds.max(1e-12)).max(least);
        round_down((tokens / self.cost.relative(context)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KvSlot;

    #[test]
    fn chunks_shrink_as_the_context_grows() {
        let slice = Duration::from_millis(30);
        let mut sizes = ChunkSizes::default();
        assert_eq!(sizes.within_time(Class::Batch, 0, slice), u32::MAX);
        let row = |start, len| RowWork {
            id: 1,
            kv_slot: KvSlot::shared(8192, 0),
            start,
            len,
            emits: false,
            drafts: Vec::new(),
        };
        // A decode step does not count as a prefill measurement.
        sizes.note(&[row(100, 1)], slice);
        assert_eq!(sizes.within_time(Class::Batch, 0, slice), u32::MAX);
        sizes.note(&[row(0, 256)], Duration::from_millis(40));
        assert_eq!(sizes.within_time(Class::Batch, 0, slice), 128);
        assert_eq!(sizes.within_time(Class::Batch, 3000, slice), 32);
        assert_eq!(sizes.within_time(Class::Batch, 60_000, slice), MIN_CHUNK_TOKENS);
        sizes.note(&[row(0, 16)], 10 * slice);
        assert_eq!(sizes.within_time(Class::Batch, 0, slice), MIN_CHUNK_TOKENS);
        assert_eq!(sizes.within_time(Class::Interactive, 0, slice), 256);
        assert_eq!(sizes.within_time(Class::Interactive, 3000, slice), 64);
    }

    #[test]
    fn prefill_time_is_assumed_until_measured_and_grows_with_the_context() {
        let mut sizes = ChunkSizes::default();
        let seconds = |sizes: &ChunkSizes, positions| sizes.prefill_time(positions, 10).as_secs_f64().round();
        assert_eq!(seconds(&sizes, 0..6000), 80.0);
        sizes.seconds = Some(1e-4);
        assert_eq!([0..6000, 6000..12_000].map(|at| seconds(&sizes, at)), [24.0, 60.0]);
    }

    /// The shape of Qwen3.5-27B on Metal: 24 heads of size 256, whose attention score matrices are materialised.
    #[test]
    fn score_matrices_fit_the_scratch_memory() {
        let mut sizes = ChunkSizes::default();
        sizes.cost.pair_bytes = 24 * 2;
        let chunk = |context| sizes.cost.within_memory(context, 2048, 2 << 30);
        assert_eq!([0, 13_000, 100_000].map(chunk), [2048, 1024, 128]);
    }

    #[test]
    fn dequantised_kv_takes_up_to_half_of_a_layers_scratch_memory() {
        let mut sizes = ChunkSizes::default();
        (sizes.cost.token_bytes, sizes.cost.context_bytes) = (400 << 10, 6 << 10);
        let chunk = |context| sizes.cost.within_memory(context, 2048, 2 << 30);
        assert_eq!([0, 60_000, 260_000].map(chunk), [2048, 1024, 1024]);
    }
}
