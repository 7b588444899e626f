//! Conversations with models that cannot truncate KV rows to any length, because of recurrent states or sliding
//! windows: whatever is interrupted, cancelled or restored, each answer is the one that its prompt gets alone.

use std::collections::BTreeMap;

use mlx_rs::Dtype;
use pomona_common::{Class, EngineKnobs, Request, Sampling};

use crate::fixtures::{self, Answer};
use crate::harness::Engine;
use crate::precision::{Precision, dtypes};

const CONVERSATIONS: u64 = 6;
const TURNS: u64 = 4;
const TOKENS: u32 = 24;
/// Tokens with which an answer begins; the next turn has others there.
const ANSWER_START: usize = 5;
/// Added to the id of a sequence, gives that of its copy which is cancelled.
const GIVEN_UP: u64 = 1000;

type Answers = BTreeMap<u64, Answer>;

/// Each turn continues the one before. Half of the conversations are batch, so their steps are interrupted.
fn request(id: u64, cache_salt: u64, longer: u64) -> Request {
    let conversation = id % CONVERSATIONS;
    let turn = id / CONVERSATIONS;
    let len = longer * (300 + 150 * turn + 40 * conversation);
    let token = |at: u64| ((at * at * (conversation + 3) + 7 * at) % 90) as u32;
    let mut prompt: Vec<u32> = (0..len).map(token).collect();
    prompt.extend([90 + turn as u32; ANSWER_START]);
    let sampling = Sampling { seed: id, ..Sampling::default() };
    Request {
        class: if id.is_multiple_of(2) { Class::Interactive } else { Class::Batch },
        max_tokens: TOKENS,
        cache_salt,
        ..fixtures::request(&prompt, sampling)
    }
}

/// Runs some sequences together; a few more are given up while they are read or written.
fn run(engine: &mut Engine, ids: &[u64], longer: u64, cache_salt: u64, answers: &mut Answers) {
    for id in ids {
        let request = request(*id, cache_salt, longer);
        engine.submit(GIVEN_UP + id, &request);
        engine.submit(*id, &request);
        if ids.len() > 1 {
            std::thread::sleep(std::time::Duration::from_millis(id % 7 * 3));
        }
        engine.cancel(GIVEN_UP + id);
    }
    for id in ids {
        engine.take_answer(GIVEN_UP + id);
        answers.insert(*id, engine.take_answer(*id));
    }
}

fn every_answer_is_that_of_its_prompt_alone(tiny: &str, longer: u64, dtype: Dtype) {
    // Four are reserved for interactive requests.
    let knobs = EngineKnobs { total_slots: 6, ..EngineKnobs::default() };
    let mut engine = Engine::start(tiny, knobs, dtype);
    let precision = Precision::of(tiny, dtype);
    let mut alone = Answers::new();
    let mut together = Answers::new();
    for id in 0..CONVERSATIONS * TURNS {
        // With its own salt, so that nothing is found in the cache.
        run(&mut engine, &[id], longer, 100 + id, &mut alone);
    }
    for turn in 0..TURNS {
        let ids: Vec<u64> = (turn * CONVERSATIONS..(turn + 1) * CONVERSATIONS).collect();
        run(&mut engine, &ids, longer, 1, &mut together);
    }
    let mut found = 0;
    for (id, expected) in &alone {
        let answer = &together[id];
        precision.assert_same_answer(&request(*id, 1, longer), &answer.tokens, &expected.tokens);
        found += u64::from(u64::from(answer.cached) > 250 * longer && *id >= CONVERSATIONS);
    }
    assert!(found >= CONVERSATIONS * (TURNS - 1) / 2, "{found} turns went on from the last one");
}

#[test]
fn recurrent_states_match_their_position() {
    for dtype in dtypes() {
        every_answer_is_that_of_its_prompt_alone("qwen3_5", 1, dtype);
    }
}

/// Longer than the 1,280 tokens for which these layers have room.
#[test]
fn windows_never_miss_a_token() {
    for dtype in dtypes() {
        every_answer_is_that_of_its_prompt_alone("gemma3", 3, dtype);
    }
}

#[test]
fn migrated_generation_is_token_exact() {
    for tiny in [
        "qwen3_moe",
        "qwen3_5",
        "qwen3_next_q4",
        "lfm2_q4",
        "gemma3",
        "gemma4_small",
        "gpt_oss_mxfp4",
        "glm4_moe_q4",
        "minimax_q4",
        "ministral3_q4",
        "wide64_qwen3",
        "wide256_qwen3_5",
        "qwen4_moe_q4",
    ] {
        for dtype in dtypes() {
            let (_, whole) = answer_on_new_engine(tiny, &[], dtype);
            assert_eq!(whole.len(), TOKENS as usize);
            let (request, rest) = answer_on_new_engine(tiny, &whole[..9], dtype);
            Precision::of(tiny, dtype).assert_same_answer(&request, &rest, &whole[9..]);
        }
    }
}

fn answer_on_new_engine(tiny: &str, resume: &[u32], dtype: Dtype) -> (Request, Vec<u32>) {
    let mut engine = Engine::start(tiny, EngineKnobs::default(), dtype);
    let request = Request { resume: resume.to_vec(), ..request(0, 0, 1) };
    let rest = engine.run(0, &request).tokens.split_off(resume.len());
    (request, rest)
}

#[test]
#[should_panic(expected = "engine.kv_budget_mib is too small for one sequence")]
fn a_model_without_room_for_one_sequence_is_not_loaded() {
    Engine::start("qwen3_5", EngineKnobs { kv_budget_bytes: 1000, ..EngineKnobs::default() }, Dtype::Float32);
}
