//! Loads beside running answers, and models that are loaded with KV in 8 bits.

use std::path::Path;
use std::time::{Duration, Instant};

use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{EngineKnobs, Hints, ModelName, Request};

use crate::models::decoder::mtp::fixture::with_head;
use crate::worker::harness::{
    Answer, Engine, biased, disk_cache, letters, model_name, request, with_long_context, with_tokenizer,
};

/// The window before this position lies across the end of the rings.
const FIRST_END: u32 = 1285;
const SECOND_END: u32 = FIRST_END + 40;
/// Wider than with plain KV: a number on the border between two steps may be rounded either way.
const LOGPROB_TOLERANCE: f32 = 0.02;

fn options(kv_bits: Option<u8>) -> ModelOptions {
    ModelOptions { kv_bits, ..ModelOptions::default() }
}

/// Answers the turns that end at `ends` in a new engine, and returns the last answer.
fn converse(model: &Path, cache: &Path, kv_bits: Option<u8>, speculates: bool, ends: &[u32]) -> Answer {
    let mut engine = Engine::without_model(speculates, false, Some(7));
    engine.load(model, options(kv_bits)).unwrap();
    engine.worker.change_settings(|settings| settings.disk_cache = Some(disk_cache(cache, &[1])));
    for end in ends {
        engine.start(Request {
            hints: Hints { boundaries: vec![*end], ..Hints::default() },
            cache_salt: 1,
            ..request(&[letters(*end), vec![91, 92, 93]].concat(), biased(2.0, 1))
        });
        let (worker, began) = (&mut engine.worker, Instant::now());
        while !worker.sequences.is_empty() {
            assert!(began.elapsed().as_secs() < 300, "the answer does not end");
            let wait = worker.work().and_then(|wait| worker.transfer_kv(wait));
            std::thread::sleep(wait.unwrap().min(Duration::from_millis(1)));
        }
    }
    engine.worker.save_before_stop();
    engine.run(Vec::new()).pop().unwrap()
}

fn largest_difference(a: &Answer, b: &Answer) -> f32 {
    let differences = a.logprobs.iter().zip(&b.logprobs).map(|(a, b)| (a - b).abs());
    differences.max_by(f32::total_cmp).unwrap()
}

#[test]
fn other_models_answer_while_a_load_waits_for_its_vocabulary() {
    let model = with_tokenizer("plain", 10);
    let second: ModelName = "second".parse().unwrap();
    let mut engine = Engine::without_model(false, false, None);
    engine.load(model.path(), options(None)).unwrap();
    engine.worker.load(second.clone(), model.path().display().to_string(), options(None)).unwrap();
    engine.worker.load_part().unwrap();

    // The vocabulary is held back until the test releases it.
    let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
    let slot = &mut engine.worker.loads.queue[0].vocabulary;
    let reader = slot.take().unwrap();
    *slot = Some(std::thread::spawn(move || {
        released.recv_timeout(Duration::from_mins(5)).unwrap();
        reader.join().unwrap()
    }));
    (0..100).for_each(|_| engine.worker.load_part().unwrap());

    assert_eq!(
        engine.worker.take_turn().ok(),
        Some(crate::worker::VOCABULARY_POLL_INTERVAL),
        "neither spins nor sleeps"
    );
    let answer = engine.run(vec![request(&letters(20), biased(2.0, 1))]).remove(0);
    assert!(!answer.tokens.is_empty() && !engine.worker.models.contains(&second));

    release.send(()).unwrap();
    engine.worker.steps.rest();
    engine.worker.finish_loads();
    assert!(engine.worker.models.lane(&second).unwrap().vocabulary.is_ok());
}

#[test]
fn caches_and_speculation_change_no_answer_in_8_bits() {
    let (mut drafted, mut accepted) = (0, 0);
    for tiny in ["wide64_qwen3", "wide256_qwen3_5", "wide256_gemma3"] {
        let model = with_long_context(tiny);
        let [empty, cache] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (model, cache) = (model.path(), cache.path());
        let uncached = converse(model, empty.path(), Some(8), false, &[SECOND_END]);
        let from_memory = converse(model, cache, Some(8), true, &[FIRST_END, SECOND_END]);
        let from_disk = converse(model, cache, Some(8), false, &[SECOND_END]);
        let plain = converse(model, cache, None, false, &[SECOND_END]);
        let answers = [&uncached, &from_memory, &from_disk, &plain];
        assert_eq!(
            answers.map(|answer| (answer.cached, answer.reuse.disk_tokens)),
            [(0, 0), (FIRST_END, 0), (SECOND_END, SECOND_END), (0, 0)],
            "{tiny}"
        );
        for answer in [&from_memory, &from_disk] {
            assert!(
                answer.tokens == uncached.tokens && largest_difference(answer, &uncached) < LOGPROB_TOLERANCE,
                "{tiny}: {answer:?} is not {uncached:?}"
            );
        }
        assert!(largest_difference(&plain, &uncached) > 1e-4, "{tiny}: the option changed nothing");
        drafted += from_memory.reuse.drafted_tokens;
        accepted += from_memory.reuse.accepted_tokens;
    }
    assert!((1..drafted).contains(&accepted), "{accepted} of {drafted} drafts");
}

#[test]
fn an_mtp_head_drafts_from_kv_in_8_bits() {
    let model = with_head("qwen3_5", |_| {});
    let [plain, drafted] = [false, true].map(|speculates| {
        let mut engine = Engine::without_model(speculates, false, Some(3));
        engine.load(model.path(), options(Some(8))).unwrap();
        let lane = engine.worker.models.lane(&model_name()).unwrap();
        assert!(!speculates || lane.kv.is_quantized(lane.decoder.config.mtp_attention_layer() as usize));
        // Without repetitions, so that the first drafts are the head's.
        let prompt: Vec<_> = (10..90).collect();
        let answer = engine.run(vec![request(&prompt, biased(2.0, 1))]).remove(0);
        assert_eq!(answer.reuse.drafted_tokens > 0, speculates);
        answer
    });
    assert!(
        drafted.tokens == plain.tokens && largest_difference(&drafted, &plain) < LOGPROB_TOLERANCE,
        "{drafted:?} is not {plain:?}"
    );
}

#[test]
fn kv_bits_last_until_a_model_is_unloaded() {
    let model = with_long_context("wide128_llama");
    let name: ModelName = "tiny".parse().unwrap();
    let mut engine = Engine::without_model(false, false, None);
    engine.worker.set_knobs(EngineKnobs { kv_budget_bytes: 8 << 20, ..EngineKnobs::default() });
    // Of 15/16 of the budget, a token takes 4,096 bytes in f32 and 1,152 in 8 bits.
    for (kv_bits, context) in [(None, 1792), (Some(8), 6656)] {
        engine.load(model.path(), options(kv_bits)).unwrap();
        assert_eq!(engine.worker.scheduler.usable_context(&name), Some(context));
        engine.worker.unload(name.clone()).unwrap();
    }
}

#[test]
fn unusable_kv_bits_fail_the_load_with_a_remedy() {
    for (tiny, bits, message) in [
        ("plain", 8, "a width of 16, and KV in 8 bits needs a multiple of 32: remove kv_bits"),
        ("wide64_qwen3", 4, "kv_bits is 4: set it to 8"),
    ] {
        let mut engine = Engine::without_model(false, false, None);
        let reason = engine.load(with_long_context(tiny).path(), options(Some(bits))).unwrap_err();
        assert!(reason.contains(message), "{reason}");
    }
}
