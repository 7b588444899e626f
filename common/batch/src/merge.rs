//! Decides which segments a new one absorbs.
//!
//! Each segment is kept at least twice as large as the next, so their number and the rewrites of a byte are
//! logarithmic. Large segments are final, which bounds the time of one merge.

use pomona_common::limits;

/// Smaller segments are always absorbed: rewriting them costs less than keeping a blob.
const SMALL_BYTES: u64 = 32 * 1024;
/// Segments of this size are final, so a merge copies less than twice as much: a second of gigabit Ethernet.
const FINAL_BYTES: u64 = 64 * 1024 * 1024;
/// Beyond these segments, a gigabyte or more, the final size doubles with each, so that any job's segments stay few.
const EVEN_SEGMENTS: usize = 16;

/// The number of trailing segments to copy into a new one. `segment_bytes` has the oldest first.
pub fn absorbed(segment_bytes: &[u64], new_bytes: u64) -> usize {
    let mut merged = new_bytes;
    for (position, bytes) in segment_bytes.iter().copied().enumerate().rev() {
        let is_similar = bytes < merged.saturating_mul(2).max(SMALL_BYTES);
        let has_room = position + 1 < limits::JOB_SEGMENTS;
        if has_room && (!is_similar || bytes >= final_bytes(position)) {
            return segment_bytes.len() - position - 1;
        }
        merged = merged.saturating_add(bytes);
    }
    segment_bytes.len()
}

fn final_bytes(position: usize) -> u64 {
    let doublings = (position + 1).saturating_sub(EVEN_SEGMENTS);
    FINAL_BYTES.saturating_mul(2u64.saturating_pow(doublings as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct Costs {
        most_segments: usize,
        largest_rewrite: u64,
        rewritten: u64,
        total: u64,
    }

    /// Seals segments of 0.5 to 1.5 times the mean size.
    fn simulate(seals: u64, mean_bytes: u64) -> Costs {
        let (mut segments, mut costs) = (Vec::new(), Costs::default());
        for seal in 0..seals {
            let new = mean_bytes / 2 + seal * 2_654_435_761 % mean_bytes;
            let kept = segments.len() - absorbed(&segments, new);
            let rewritten: u64 = segments.drain(kept..).sum();
            segments.push(rewritten + new);
            costs.most_segments = costs.most_segments.max(segments.len());
            costs.largest_rewrite = costs.largest_rewrite.max(rewritten);
            costs.rewritten += rewritten;
            costs.total += new;
        }
        costs
    }

    #[test]
    fn a_gigabyte_needs_few_segments_and_no_long_rewrite() {
        for (seals, mean_bytes) in [(50_000, 1_000), (50_000, 20_000), (250, 4_000_000)] {
            let costs = simulate(seals, mean_bytes);
            assert!(costs.most_segments <= 22, "{costs:?}");
            assert!(costs.largest_rewrite < 2 * FINAL_BYTES, "{costs:?}");
            assert!(costs.rewritten < 25 * costs.total, "{costs:?}");
        }
    }

    #[test]
    fn larger_results_stay_within_the_limit_of_segments() {
        let costs = simulate(10_000, 4_000_000);
        assert!(costs.most_segments <= limits::JOB_SEGMENTS, "{costs:?}");
        assert!(costs.rewritten < 10 * costs.total, "{costs:?}");
        assert_eq!(absorbed(&[1 << 50; limits::JOB_SEGMENTS], 1), 1);
    }
}
