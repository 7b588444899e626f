//! Pipelined decoding, as on a GPU, changes no answer.

use std::collections::BTreeMap;

use mlx_rs::Dtype;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, EngineKnobs, FinishReason, Request, Sampling};

use crate::fixtures::{self, Answer, model_name, tiny_path};
use crate::harness::{BUFFERED_EVENTS, Engine};
use crate::precision::{Precision, dtypes, golden, logits_after};

/// Concurrent sequences, for fewer slots: interactive ones preempt batch.
const CONCURRENT_SEQUENCES: u64 = 8;
const SLOTS: u32 = 5;
const ALL: u64 = 24;

type Answers = BTreeMap<u64, Answer>;
/// The stop token of each sequence that has one.
type Stops = BTreeMap<u64, u32>;

/// Sequences of many lengths; two in three are sampled. As canaries they get neither drafts nor cached prefixes.
fn request(tiny: &str, nth: u64, stops: &Stops) -> Request {
    let prompt: Vec<u32> = serde_json::from_value(golden(tiny)["prompt"].take()).unwrap();
    let from = (nth * 7 % 50) as usize;
    let sampling = if !nth.is_multiple_of(3) {
        Sampling {
            seed: nth,
            top_k: 20 * (nth % 2) as u32,
            presence_penalty: f32::from(nth.is_multiple_of(5)),
            repetition_penalty: if nth % 4 == 1 { 1.5 } else { 1.0 },
            // Log-probabilities need the host.
            top_logprobs: (nth == 10).then_some(0),
            ..Sampling::default()
        }
    } else {
        Sampling::greedy()
    };
    Request {
        class: if nth.is_multiple_of(4) { Class::Batch } else { Class::Interactive },
        prompt: prompt[from..from + 5 + (nth * 11 % 40) as usize].into(),
        max_tokens: 1 + (nth * 13 % 48) as u32,
        stop_tokens: stops.get(&nth).copied().into_iter().collect(),
        sampling,
        ..Request::canary(model_name())
    }
}

fn with_slots(total_slots: u32) -> EngineKnobs {
    EngineKnobs { total_slots, ..EngineKnobs::default() }
}

/// Runs all sequences; each that ends lets the next one start.
fn answers(tiny: &str, dtype: Dtype, pipelines: bool, stops: &Stops) -> Answers {
    let mut engine = Engine::without_model(dtype, pipelines, BUFFERED_EVENTS);
    engine.load(&tiny_path(tiny), with_slots(SLOTS));
    for nth in 0..CONCURRENT_SEQUENCES {
        engine.submit(nth, &request(tiny, nth, stops));
    }
    let mut unstarted = CONCURRENT_SEQUENCES..ALL;
    let mut answers = Answers::new();
    while answers.len() < ALL as usize {
        let EngineEvent::Sequence { sequence, event } = engine.next_event() else {
            continue;
        };
        match event {
            GenerationEvent::Chunk(chunk) if is_cancelled(sequence) && chunk.position == 2 => {
                engine.cancel(sequence)
            }
            GenerationEvent::Finished { .. } => {
                answers.insert(sequence, engine.take_answer(sequence));
                if let Some(nth) = unstarted.next() {
                    engine.submit(nth, &request(tiny, nth, stops));
                }
            }
            _ => {}
        }
    }
    answers
}

/// Clients that leave after the third token.
fn is_cancelled(sequence: u64) -> bool {
    sequence % 9 == 5
}

/// Cancelled answers are as long as it takes.
fn assert_pipelining_gives(reference: &Answers, tiny: &str, dtype: Dtype, stops: &Stops) {
    let precision = Precision::of(tiny, dtype);
    let answers = answers(tiny, dtype, true, stops);
    for (nth, want) in reference {
        let got = &answers[nth];
        let request = request(tiny, *nth, stops);
        if is_cancelled(*nth) {
            let len = want.tokens.len().min(got.tokens.len());
            precision.assert_same_answer(&request, &got.tokens[..len], &want.tokens[..len]);
        } else {
            precision.assert_same_answer(&request, &got.tokens, &want.tokens);
            assert!(
                got.tokens != want.tokens || got.finish_reason == want.finish_reason,
                "{precision}: {nth}"
            );
        }
    }
}

#[test]
fn only_near_ties_in_16_bits_may_change_a_token() {
    let prompt: Vec<u32> = serde_json::from_value(golden("plain")["prompt"].take()).unwrap();
    let tolerance = Precision::of("plain", Dtype::Bfloat16).tolerance;
    let (len, order) = (1..prompt.len())
        .find_map(|len| {
            let logits = logits_after("plain", &prompt[..len]);
            let mut order: Vec<usize> = (0..logits.len()).collect();
            order.sort_by(|a, b| logits[*b].total_cmp(&logits[*a]));
            (logits[order[0]] - logits[order[1]] < tolerance / 2.0).then_some((len, order))
        })
        .unwrap();
    let request = fixtures::request(&prompt[..len], Sampling::greedy());
    let passes = |dtype, rank: usize| {
        let [got, want] = [rank, 0].map(|rank| [order[rank] as u32]);
        let compare = || Precision::of("plain", dtype).assert_same_answer(&request, &got, &want);
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(compare)).is_ok()
    };
    assert!(passes(Dtype::Bfloat16, 1) && !passes(Dtype::Bfloat16, 20));
    assert!(passes(Dtype::Float32, 0) && !passes(Dtype::Float32, 1));
}

#[test]
fn pipelined_decoding_changes_no_answer() {
    for tiny in ["untied_biased", "qwen3_5", "gemma3", "qwen4_moe_other"] {
        for dtype in dtypes() {
            compare_with_unpipelined(tiny, dtype);
        }
    }
}

#[test]
fn cancelled_sequence_frees_its_slot_within_a_step() {
    for pipelines in [false, true] {
        // Without a buffer the worker cannot run ahead of this thread, so steps can be counted.
        let mut engine = Engine::without_model(Dtype::Float32, pipelines, 0);
        engine.load(&tiny_path("plain"), with_slots(1));
        let long = Request { max_tokens: 40, ..request("plain", 3, &Stops::new()) };
        engine.submit(0, &long);
        let mut abandoned_tokens = 0;
        loop {
            let EngineEvent::Sequence { sequence, event: GenerationEvent::Chunk(chunk) } =
                engine.next_event()
            else {
                continue;
            };
            if sequence == 1 {
                break;
            }
            abandoned_tokens += chunk.tokens.len();
            if abandoned_tokens == 3 {
                engine.cancel(sequence);
                engine.submit(1, &long);
            }
        }
        assert!((3..=4).contains(&abandoned_tokens), "{abandoned_tokens}");
    }
}

fn count_ends(answers: &Answers, reason: FinishReason) -> usize {
    answers.values().filter(|answer| answer.finish_reason == Some(reason)).count()
}

fn compare_with_unpipelined(tiny: &str, dtype: Dtype) {
    let whole = answers(tiny, dtype, false, &Stops::new());
    assert!(count_ends(&whole, FinishReason::Length) >= 20);
    // Half of the sequences get a stop token in their middle, which the queued step cannot foresee.
    let mut stops = Stops::new();
    for (nth, answer) in &whole {
        if nth % 2 == 1
            && let Some(middle) = answer.tokens.get(answer.tokens.len() / 2)
        {
            stops.insert(*nth, *middle);
        }
    }
    let reference = answers(tiny, dtype, false, &stops);
    // In 16 bits an answer may take another way before its stop token.
    let least_stopped = if dtype == Dtype::Float32 { 10 } else { 5 };
    assert!(count_ends(&reference, FinishReason::Stop) >= least_stopped);
    assert_pipelining_gives(&whole, tiny, dtype, &Stops::new());
    assert_pipelining_gives(&reference, tiny, dtype, &stops);
}
