//! The steps in which a variant is checked and timed, within the memory that a trial may take.

use pomona_common::machine::selftest::FastPath;
use pomona_sched::Samples;

use crate::models::decoder::Decoder;
use crate::runtime::backend::Backend;

/// New and written tokens of an agent's typical turn (one developer's 29,791 turns, in agent-cost-tracker).
const TURN_TOKENS: [f64; 2] = [3700.0, 1100.0];
/// Steps of each side; an odd number has a median.
const PREFILL_ROUNDS: usize = 3;
const DRAFT_ROUNDS: usize = 5;
/// Context and chunk of steps, unless attention is measured. Every expert of 512 then gets several tokens.
const SHORT_CONTEXT: u32 = 512;
const CHUNK_TOKENS: u32 = 512;
/// For attention: the longest of these contexts in half of the KV budget, and the chunk from which M5's kernel is fast.
const LONG_CONTEXTS: [u32; 4] = [32_768, 16_384, 8192, 4096];
const LONG_CHUNK_TOKENS: u32 = 1024;
/// Most tokens of a timed step with drafts.
pub(super) const MAX_DRAFT_TOKENS: u32 = 16;
/// Tokens of steps with drafts, and their assumed shares of an answer: heads draft up to 4, and copied text more.
const ATTENTION_STEPS: [(u32, f64); 4] = [(3, 0.3), (5, 0.4), (8, 0.15), (MAX_DRAFT_TOKENS, 0.15)];
const PRODUCT_STEPS: [(u32, f64); 3] = [(5, 0.4), (8, 0.3), (MAX_DRAFT_TOKENS, 0.3)];
/// Tokens of the checked steps: two chunks, a step with drafts, and a decode step. Each reads the cache of those before.
const CHECKED_STEPS: [u32; 4] = [96, 70, 4, 1];
/// The first chunk gives each expert so many tokens, within a limit. Metal's kernel for prompts needs half as many.
const TOKENS_PER_EXPERT: u32 = 8;
/// The capacities of rows are multiples of this.
const ROW_STEP: u32 = 256;

/// Bytes that a trial may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory {
    pub(crate) kv_budget: u64,
    /// The part of it that no row takes, or one that is also on disk.
    pub(crate) free_kv: u64,
    pub(crate) scratch: u64,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// Without the variant, and with it.
    pub(super) backends: [Backend; 2],
    /// Tokens of the steps that are compared.
    pub(super) checked: Vec<u32>,
    /// Tokens before the timed steps.
    pub(super) context: u32,
    /// Empty for a variant that is only checked.
    pub(super) workloads: Vec<Workload>,
}

#[derive(Debug)]
pub(super) struct Workload {
    /// Tokens of a step on each side.
    pub(super) tokens: [u32; 2],
    /// Queries that attend at once on each side.
    pub(super) attention_parts: [Option<u32>; 2],
    /// Whether a step yields tokens: it runs in one go, with the logits of all its tokens. Otherwise it is a chunk.
    pub(super) decodes: bool,
    rounds: usize,
    pub(super) samples: Samples,
}

impl Workload {
    fn new(tokens: [u32; 2], decodes: bool, rounds: usize, weight: f64) -> Self {
        let samples = Samples { weight, ..Samples::default() };
        Self { tokens, attention_parts: [None; 2], decodes, rounds, samples }
    }

    /// The side of its next step: without, with, with, without, and so on, so that a drift of the clock cancels.
    pub(super) fn next_side(&self) -> Option<usize> {
        let done = self.samples.without.len() + self.samples.with.len();
        (done < 2 * self.rounds).then_some(done.div_ceil(2) % 2)
    }
}

impl Plan {
    pub(super) fn new(variant: FastPath, decoder: &Decoder, memory: Memory) -> Self {
        let mut backends = [decoder.backend.clone(), decoder.backend.clone()];
        backends[0].unused.insert(variant);
        backends[1].unused.remove(&variant);
        if variant == FastPath::FoldedAttention {
            // The kernel would take the steps of both sides.
            for backend in &mut backends {
                backend.unused.insert(FastPath::AttentionKernel);
            }
        }
        let mut plan = Self {
            backends,
            checked: checked_steps(variant, decoder),
            context: context(variant, decoder, memory),
            workloads: Vec::new(),
        };
        plan.workloads = plan.workloads_of(variant, decoder, memory.scratch);
        plan
    }

    fn workloads_of(&self, variant: FastPath, decoder: &Decoder, scratch: u64) -> Vec<Workload> {
        let chunks = |most: u32| {
            let most = most.min(decoder.new_slabs().cost().step());
            let costs = self.backends.each_ref().map(|backend| backend.prefill_cost(&decoder.config));
            let tokens = costs.map(|cost| cost.within_memory_in_parts(self.context, most, scratch));
            let part =
                |side: usize| Some(costs[side].part_within_memory(self.context, tokens[side], scratch));
            Workload {
                attention_parts: [0, 1].map(part),
                ..Workload::new(tokens, false, PREFILL_ROUNDS, TURN_TOKENS[0])
            }
        };
        let drafts = |(tokens, share): (u32, f64)| {
            Workload::new([tokens; 2], true, DRAFT_ROUNDS, share * TURN_TOKENS[1])
        };
        match variant {
            FastPath::FoldedAttention | FastPath::AttentionKernel => ATTENTION_STEPS.map(drafts).into(),
            FastPath::ProductKernel => PRODUCT_STEPS.map(drafts).into(),
            FastPath::ForcedAttention => vec![chunks(LONG_CHUNK_TOKENS)],
            // They do the same work in fewer launches.
            FastPath::DeltaKernel | FastPath::JoinedExperts => Vec::new(),
            _ => vec![chunks(CHUNK_TOKENS)],
        }
    }

    /// Tokens of each of the check's two rows.
    pub(super) fn checked_capacity(&self) -> u32 {
        self.checked.iter().sum::<u32>().next_multiple_of(ROW_STEP)
    }

    pub(super) fn timed_capacity(&self) -> u32 {
        self.context + LONG_CHUNK_TOKENS
    }

    /// Bytes of the KV budget that its rows take.
    pub(super) fn kv_bytes(&self, decoder: &Decoder) -> u64 {
        let cost = decoder.new_slabs().cost();
        let checked = 2 * cost.of(self.checked_capacity().into());
        if self.workloads.is_empty() { checked } else { checked.max(cost.of(self.timed_capacity().into())) }
    }

    /// The timed steps in words, such as `5, 8, 16 tokens after 512`.
    pub(super) fn describe(&self) -> String {
        if self.workloads.is_empty() {
            return "-".to_owned();
        }
        let tokens = self.workloads.iter().map(|kind| kind.tokens[1].to_string());
        format!("{} tokens after {}", tokens.collect::<Vec<_>>().join(", "), self.context)
    }
}

fn checked_steps(variant: FastPath, decoder: &Decoder) -> Vec<u32> {
    match variant {
        // The first step leaves keys for several tiles and spans, and ends within one.
        FastPath::FoldedAttention | FastPath::AttentionKernel => {
            vec![CHUNK_TOKENS - 3, MAX_DRAFT_TOKENS, 7, 2]
        }
        FastPath::ProductKernel => vec![MAX_DRAFT_TOKENS, 9, 8, 5],
        _ => {
            let mut steps = CHECKED_STEPS.to_vec();
            if let Some(experts) = &decoder.config.experts {
                steps[0] = (TOKENS_PER_EXPERT * experts.count / experts.active).clamp(steps[0], CHUNK_TOKENS);
            }
            steps
        }
    }
}

/// It does not depend on the free memory: a short context would hide what a variant of attention gains.
fn context(variant: FastPath, decoder: &Decoder, memory: Memory) -> u32 {
    let cost = decoder.new_slabs().cost();
    let has_row = |context: &u32| cost.of((context + LONG_CHUNK_TOKENS).into()) <= memory.kv_budget / 2;
    let pair_bytes = decoder.backend.pair_bytes(decoder.config.num_attention_heads.into());
    let has_scores = |context: &u32| {
        let pairs = u64::from(MAX_DRAFT_TOKENS * (context + MAX_DRAFT_TOKENS));
        *context < decoder.config.context && pairs * pair_bytes <= memory.scratch / 2
    };
    let mut long = LONG_CONTEXTS.into_iter().filter(has_row);
    let context = match variant {
        FastPath::ForcedAttention => long.next(),
        FastPath::FoldedAttention | FastPath::AttentionKernel => long.find(has_scores),
        _ => None,
    };
    context.unwrap_or(SHORT_CONTEXT)
}
