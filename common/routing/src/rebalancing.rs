//! Decides whether a line of a batch job moves from a slow Mac to a faster one that has a free slot. A Mac that answers
//! people is slower for lines.
//!
//! A job keeps every Mac's queue filled, so slots come free only once its last line is sent.

#[cfg(test)]
mod tests;

use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{Class, NodeId, Request};

use crate::candidate::Candidate;
use crate::work::Work;

/// Least ratio of speeds that are not similar. Measurements of equal Macs differ by less, and chip tiers by about two.
const MIN_SPEEDUP: f64 = 1.6;
/// Prompt tokens that take as long as one token of a lone answer: 11 for a 9B on an M4. Stands in for a missing speed.
const PREFILLS_PER_DECODE: f64 = 11.0;

/// The node on which a line that is now on `current` would end soonest, if that is clearly faster and starts it at once.
pub fn faster_node(candidates: &[Candidate], current: NodeId, line: &Request) -> Option<NodeId> {
    let source = candidates.iter().find(|c| c.node == current && (!c.is_personal || c.has_people()))?;
    let has_begun = !line.resume.is_empty();
    // Queued lines leave first, since they lose no work.
    if has_begun && source.load() > source.slots {
        return None;
    }

    let work = Work::of(line);
    let saving = |target: &Candidate| {
        let times = PairedTimes::of_nodes(source, target).filter(PairedTimes::differ)?;
        let (rows_here, rows_there) = (source.load().max(1), target.load().saturating_add(1));

        let unread = if has_begun { 0 } else { work.prompt };
        let staying = times.source.prefill(unread, rows_here) + times.source.answer(work.answer, rows_here);
        // Other lines may follow this one, and their prompts share the target with it.
        let uncached = work.prompt.saturating_sub(target.warm.tokens);
        let moving = times.target.prefill(uncached, rows_here.min(rows_there))
            + times.target.answer(work.answer, rows_there);
        (moving < staying).then_some((staying - moving, target.node))
    };

    let targets = candidates.iter().filter(|c| !c.is_personal && c.is_healthy() && c.is_better(Class::Batch));
    // A smaller context would cut the answer, and the job would run the line again.
    let targets = targets.filter(|c| c.context <= source.context);
    targets.filter_map(saving).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, node)| node)
}

/// Whether the measured speeds of two nodes are not similar, in favour of `target`.
pub fn is_clearly_faster(target: ModelSpeed, source: ModelSpeed) -> bool {
    PairedTimes::of(source, target).is_some_and(|times| times.differ())
}

/// The times of two nodes, from the speeds that both have measured.
struct PairedTimes {
    source: TokenTimes,
    target: TokenTimes,
}

impl PairedTimes {
    fn of_nodes(source: &Candidate, target: &Candidate) -> Option<Self> {
        let measured = Self::of(source.speed?, target.speed?);
        // People on both Macs are no reason for a move, but they are the only one for leaving a laptop.
        if source.has_people() == target.has_people() {
            return measured.filter(|_| !source.is_personal);
        }

        let times = measured.unwrap_or(Self { source: TokenTimes::ASSUMED, target: TokenTimes::ASSUMED });
        Some(Self {
            source: times.source.slowed(source.slowdown),
            target: times.target.slowed(target.slowdown),
        })
    }

    fn of(source: ModelSpeed, target: ModelSpeed) -> Option<Self> {
        // An engine that reports no time at all gives no ratio.
        let have_both = |times: [Option<u64>; 2]| times.iter().all(|ns| ns.is_some_and(|ns| ns > 0));
        let has_prefill = have_both([source.prefill_ns_per_token, target.prefill_ns_per_token]);
        let has_decode = have_both([source.decode_ns_per_token, target.decode_ns_per_token]);

        let times = |speed: ModelSpeed| {
            let prefill = speed.prefill_ns_per_token.filter(|_| has_prefill).map(|ns| ns as f64);
            let decode = speed.decode_ns_per_token.filter(|_| has_decode).map(|ns| ns as f64);
            Some(TokenTimes {
                prefill_ns: prefill.or(decode.map(|ns| ns / PREFILLS_PER_DECODE))?,
                decode_ns: decode.or(prefill.map(|ns| ns * PREFILLS_PER_DECODE))?,
            })
        };
        Some(Self { source: times(source)?, target: times(target)? })
    }

    /// Takes the geometric mean of both ratios, because drafts or small chunks can distort either one.
    fn differ(&self) -> bool {
        let product = |times: &TokenTimes| times.prefill_ns * times.decode_ns;
        product(&self.source) > MIN_SPEEDUP.powi(2) * product(&self.target)
    }
}

struct TokenTimes {
    prefill_ns: f64,
    decode_ns: f64,
}

impl TokenTimes {
    /// For two Macs without measurements, which count as equal.
    const ASSUMED: Self = Self { prefill_ns: 1.0, decode_ns: PREFILLS_PER_DECODE };

    fn slowed(self, factor: u32) -> Self {
        let factor = f64::from(factor);
        Self { prefill_ns: factor * self.prefill_ns, decode_ns: factor * self.decode_ns }
    }

    fn prefill(&self, tokens: u32, prompts: u32) -> f64 {
        f64::from(tokens) * f64::from(prompts) * self.prefill_ns
    }

    /// A step of few rows takes the time to read the weights. A step of many is bound by arithmetic, like a prompt.
    fn answer(&self, tokens: u32, rows: u32) -> f64 {
        f64::from(tokens) * self.decode_ns.max(f64::from(rows) * self.prefill_ns)
    }
}
