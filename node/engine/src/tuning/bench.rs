//! The hidden commands with which benchmarks time a model without its scheduler.

use std::path::PathBuf;

use mlx_rs::error::Exception;
use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::Measurement;
use pomona_sched::{KvOp, KvSlot, SlabId};
use pomona_store::ModelFolder;
use serde_json::{Value, json};

use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::models::loader;
use crate::pass::Feed;
use crate::runtime::backend::Backend;
use crate::runtime::timeline;
use crate::sampler::draw::mix;
use crate::tuning::tuner;

/// The variants in plain operations, which run on any back end.
const VARIANTS: [FastPath; 1] = [FastPath::FoldedAttention];
/// Steps whose median is one round's time.
const STEPS_PER_ROUND: usize = 3;
/// The most that the ring of a sliding window takes in one step.
const MAX_STEP_TOKENS: u32 = 1024;
const SLAB: SlabId = SlabId::Own(0);

/// Trials of a model's variants, for `pomona bench`.
#[derive(Debug, clap::Args)]
pub struct Trials {
    #[arg(long)]
    model: PathBuf,
    #[arg(long)]
    kv_budget_bytes: u64,
    /// Keep KV in 8 bits.
    #[arg(long)]
    quantized_kv: bool,
}

impl Trials {
    /// Reports each variant when its trial ends. No record is written.
    ///
    /// # Errors
    /// The model cannot be loaded.
    pub fn run(&self, backend: &Backend, each: impl FnMut(Measurement)) -> anyhow::Result<()> {
        let budget = MemoryBudget::fixed(self.kv_budget_bytes);
        let backend = Backend { quantizes_kv: self.quantized_kv, ..backend.clone() };
        let mut decoder = loader::load(&ModelFolder::open(&self.model)?, &backend)?;
        tuner::measure(&mut decoder, budget.kv, budget.scratch, each);
        Ok(())
    }
}

/// Times of steps by their number of drafts, for `cargo xtask bench gpu`.
#[derive(Debug, clap::Args)]
pub struct Steps {
    #[arg(long)]
    model: PathBuf,
    /// Tokens before each step.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    context: u32,
    /// Numbers of drafts, separated by commas.
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(0..i64::from(MAX_STEP_TOKENS)))]
    drafts: Vec<u32>,
    /// Tokens of a prefill chunk, which is timed last.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_STEP_TOKENS)))]
    chunk: u32,
    #[arg(long)]
    rounds: usize,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Drafts(u32),
    Chunk(u32),
}

impl Steps {
    /// Returns milliseconds by variant or `plain`, then by step, then by round.
    ///
    /// # Errors
    /// The model cannot be loaded, or MLX fails.
    pub fn run(&self, backend: &Backend) -> anyhow::Result<Value> {
        let mut decoder = loader::load(&ModelFolder::open(&self.model)?, backend)?;
        // CUDA's padding would give all steps with drafts the same length.
        decoder.backend.prompt_padding = 1;
        let mut arms = vec![("plain", decoder.backend.clone())];
        arms.extend(VARIANTS.map(|variant| (variant.name(), decoder.backend.clone().forcing([variant]))));
        let mut row = Row::new(&decoder, self.context)?;
        let mut times = vec![Vec::<Vec<f64>>::new(); arms.len()];
        let steps = self.drafts.iter().copied().map(Step::Drafts);
        for step in steps.chain([Step::Chunk(self.chunk)]) {
            let mut rounds = vec![Vec::<f64>::new(); arms.len()];
            // Round 0 compiles kernels.
            for round in 0..=self.rounds {
                for ((_, backend), rounds) in arms.iter().zip(&mut rounds) {
                    decoder.backend = backend.clone();
                    let median = row.median_ms(&decoder, step)?;
                    rounds.extend((round > 0).then_some(median));
                }
            }
            for (times, rounds) in times.iter_mut().zip(rounds) {
                times.push(rounds);
            }
        }
        let names = arms.iter().map(|(name, _)| *name);
        Ok(names.zip(times).map(|(name, times)| (name, json!(times))).collect())
    }
}

/// A row whose context is zeros, which take as long as other numbers.
struct Row {
    kv: KvSlabs,
    slot: KvSlot,
    context: u32,
}

impl Row {
    fn new(decoder: &Decoder, context: u32) -> Result<Self, Exception> {
        let slot = KvSlot { slab: SLAB, capacity: (context + MAX_STEP_TOKENS).next_multiple_of(256), row: 0 };
        let mut kv = decoder.new_slabs();
        kv.apply(KvOp::Resize { slab: SLAB, rows: 1, capacity: slot.capacity })?;
        Ok(Self { kv, slot, context })
    }

    fn median_ms(&mut self, decoder: &Decoder, step: Step) -> Result<f64, Exception> {
        let mut times = [0.0; STEPS_PER_ROUND];
        for time in &mut times {
            let began = timeline::now();
            self.step(decoder, step)?;
            *time = (timeline::now() - began).as_secs_f64() * 1e3;
        }
        times.sort_by(f64::total_cmp);
        Ok(times[STEPS_PER_ROUND / 2])
    }

    /// Computes a step with its logits, as if all its drafts were accepted.
    fn step(&mut self, decoder: &Decoder, step: Step) -> Result<(), Exception> {
        let (len, has_drafts) = match step {
            Step::Drafts(drafts) => (drafts + 1, drafts > 0),
            Step::Chunk(tokens) => (tokens, false),
        };
        // Different tokens choose different experts.
        let token = |nth: u32| (mix(u64::from(nth)) % u64::from(decoder.config.vocab_size)) as u32;
        let mut pass = decoder.begin(vec![Feed {
            slot: self.slot,
            start: self.context,
            tokens: (1..=len).map(token).collect(),
            wants_logits: true,
        }])?;
        pass.has_drafts = has_drafts;
        decoder.advance(&mut pass, &mut self.kv, decoder.layer_count())?;
        pass.commit(&mut self.kv)?;
        let logits = decoder.logits(&pass)?;
        timeline::wait(pass.written(&self.kv).chain(&logits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::tiny_path;

    #[test]
    fn every_step_has_a_time_for_each_variant_and_round() {
        let steps = Steps {
            model: tiny_path("qwen3_5_moe_q4"),
            context: 40,
            drafts: vec![0, 4, 31],
            chunk: 48,
            rounds: 2,
        };
        let times = steps.run(&Backend::detect()).unwrap();
        for name in ["plain", "folded-attention"] {
            let times: [[f64; 2]; 4] = serde_json::from_value(times[name].clone()).unwrap();
            assert!(times.as_flattened().iter().all(|ms| *ms > 0.0), "{name}: {times:?}");
        }
    }
}
