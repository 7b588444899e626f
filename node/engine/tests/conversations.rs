//! Answers from the prefix cache equal those without it: over seeded random conversations with branches,
//! cancellations, and a budget that evicts and trims rows; and from disk, after a restart.

use std::path::{Path, PathBuf};

use mlx_rs::Dtype;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::protocol::engine::EngineSettings;
use pomona_common::{EngineKnobs, Hints, Request, Sampling, Task};
use pomona_engine::kv::KvSlabs;
use pomona_sched::BLOCK_TOKENS;
use pomona_store::ModelFolder;

use crate::fixtures::{self, Answer, FURTHER_FAMILIES, disk_cache, tiny_path};
use crate::harness::Engine;
use crate::precision::{Precision, dtypes};

const ROUNDS: u64 = 7;

/// A linear congruential generator (Knuth's constants).
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }

    fn tokens(&mut self, len: usize) -> Vec<u32> {
        (0..len).map(|_| self.below(90) as u32).collect()
    }
}

/// A turn of a conversation. Its prompt ends with three tokens that the next turn does not have.
fn turn(messages: &[u32], boundaries: Vec<u32>, sampling: Sampling) -> Request {
    Request {
        max_tokens: 12,
        hints: Hints { boundaries, ..Hints::default() },
        ..fixtures::request(&[messages, &[91, 92, 93]].concat(), sampling)
    }
}

/// Runs sequences together, after one that is cancelled as soon as it has a slot.
fn run(engine: &mut Engine, first_id: u64, requests: &[Request], cancelled: Option<&Request>) -> Vec<Answer> {
    let mut ids = Vec::new();
    for (id, request) in (first_id..).zip(cancelled.into_iter().chain(requests)) {
        engine.submit(id, request);
        ids.push(id);
    }
    if cancelled.is_some() {
        cancel_when_admitted(engine, ids.remove(0));
    }
    ids.into_iter().map(|id| engine.take_answer(id)).collect()
}

fn cancel_when_admitted(engine: &mut Engine, id: u64) {
    while !engine.has_finished(id) {
        if matches!(engine.next_event(), EngineEvent::Admitted(admitted) if admitted == id) {
            engine.cancel(id);
        }
    }
}

/// Knobs whose budget holds about two of the conversations.
fn tight_knobs(tiny: &str, system: usize, dtype: Dtype) -> EngineKnobs {
    let folder = ModelFolder::open(&tiny_path(tiny)).unwrap();
    let cost = KvSlabs::new(&folder.config, dtype).cost();
    EngineKnobs { kv_budget_bytes: cost.of(system as u64 + 2000) * 5 / 2, ..EngineKnobs::default() }
}

fn cached_answers_equal_uncached_ones(tiny: &str, system: usize, seed: u64) {
    for dtype in dtypes() {
        converse(tiny, system, seed, dtype);
    }
}

fn converse(tiny: &str, system: usize, seed: u64, dtype: Dtype) {
    let mut cached = Engine::start_on(tiny, tight_knobs(tiny, system, dtype), dtype, true);
    let mut uncached = Engine::start(tiny, EngineKnobs::default(), dtype);
    let precision = Precision::of(tiny, dtype);
    let mut random = Random(seed);
    let mut conversations = vec![random.tokens(system); 3];
    let mut from_cache = 0;
    let mut all = 0;
    for round in 0..ROUNDS {
        let first = random.below(3);
        let chosen = [first, (first + 1) % 3];
        let chosen = &chosen[..1 + random.below(2)];
        let mut requests = Vec::new();
        for index in chosen {
            let tokens = &mut conversations[*index];
            if random.below(3) == 0 {
                tokens.truncate(system + random.below(tokens.len() - system + 1));
            }
            let added = 40 + random.below(300);
            tokens.extend(random.tokens(added));
            // Without log-probabilities steps are queued ahead, and the answer ends with one in flight.
            let sampling =
                Sampling { seed: round, top_logprobs: (round % 2 == 0).then_some(0), ..Sampling::default() };
            requests.push(Request {
                stop_tokens: (0..12).collect(),
                ..turn(tokens, vec![system as u32, tokens.len() as u32], sampling)
            });
        }
        let cancelled = requests.first().filter(|_| random.below(2) == 0);
        let answers = run(&mut cached, 10 * round, &requests, cancelled);
        for ((index, request), answer) in chosen.iter().zip(requests).zip(answers) {
            let id = 10 * round + *index as u64;
            let alone = Request { cache_salt: id + 1, hints: Hints::default(), ..request };
            let expected = uncached.run(id, &alone);
            assert_eq!(expected.cached, 0, "{precision}, round {round}");
            let same = precision.assert_same_answer(&alone, &answer.tokens, &expected.tokens);
            for (a, b) in answer.logprobs.iter().zip(&expected.logprobs).take(same) {
                assert!((a - b).abs() < precision.tolerance, "{precision}, round {round}: {a} and {b}");
            }
            from_cache += answer.cached as usize;
            all += alone.prompt.len();
            if random.below(2) == 0 {
                conversations[*index] = [&alone.prompt[..], &answer.tokens].concat();
            }
        }
    }
    assert!(2 * from_cache > all, "{precision}: {from_cache} of {all} tokens were cached");
}

#[test]
fn with_attention() {
    cached_answers_equal_uncached_ones("plain", 600, 1);
    cached_answers_equal_uncached_ones("plain", 4200, 2);
}

#[test]
fn with_recurrent_states() {
    cached_answers_equal_uncached_ones("qwen3_5", 4200, 3);
    cached_answers_equal_uncached_ones("lfm2_q4", 600, 4);
}

/// The rings hold 1,280 tokens; the checkpoint at 2,565 lies across their end.
#[test]
fn with_sliding_windows() {
    cached_answers_equal_uncached_ones("gemma3", 2565, 5);
    cached_answers_equal_uncached_ones("gemma4_small", 1100, 6);
}

fn assert_equals_uncached(tiny: &str, dtype: Dtype, request: &Request, answer: &Answer) {
    let expected = Engine::start(tiny, EngineKnobs::default(), dtype).run(0, request);
    let precision = Precision::of(tiny, dtype);
    let same = precision.assert_same_answer(request, &answer.tokens, &expected.tokens);
    let mut logprobs = answer.logprobs.iter().zip(&expected.logprobs).take(same);
    assert!(logprobs.all(|(a, b)| (a - b).abs() < precision.tolerance), "{precision}");
}

/// Runs a check for attention, recurrent states and sliding windows.
fn for_each_kind(check: impl Fn(&str, Dtype, &mut Engine)) {
    for tiny in ["plain", "qwen3_5", "gemma3"] {
        for dtype in dtypes() {
            check(tiny, dtype, &mut Engine::start_on(tiny, EngineKnobs::default(), dtype, true));
        }
    }
}

fn scored(seed: u64) -> Sampling {
    Sampling { seed, top_logprobs: Some(0), ..Sampling::default() }
}

#[test]
fn followers_answer_as_if_alone() {
    for_each_kind(|tiny, dtype, engine| {
        let mut random = Random(8);
        let system = random.tokens(1500);
        let request =
            |seed| turn(&[system.clone(), random.tokens(60)].concat(), vec![1500, 1560], scored(seed));
        let requests: Vec<_> = (0..3).map(request).collect();

        for (request, answer) in requests.iter().zip(run(engine, 0, &requests, None)).skip(1) {
            assert!(answer.cached >= 1500, "{tiny}: {}", answer.cached);
            assert_equals_uncached(tiny, dtype, request, &answer);
        }
    });
}

#[test]
fn a_prewarmed_question_gets_the_uncached_answer() {
    for_each_kind(|tiny, dtype, engine| {
        let mut random = Random(9);
        let question = random.tokens(600);
        let [looping, next] = [(); 2].map(|()| [question.clone(), random.tokens(1100)].concat());
        engine.run(0, &turn(&looping, vec![600, 1700], scored(0)));

        let prewarm = turn(&next, vec![600, 1650], Sampling::greedy());
        let prewarmed = engine.run(1, &Request { task: Task::Prewarm, max_tokens: 1, ..prewarm });
        assert!(prewarmed.cached >= 600, "{tiny}: {}", prewarmed.cached);

        let request = turn(&[next, random.tokens(20)].concat(), vec![1720], scored(1));
        let answer = engine.run(2, &request);
        assert!(answer.cached >= 1650, "{tiny}: {}", answer.cached);
        assert_equals_uncached(tiny, dtype, &request, &answer);
    });
}

/// Runs requests in a new engine on a cache folder that the salts 1 and 2 may use.
fn run_after_restart(tiny: &str, folder: &Path, requests: &[Request]) -> Vec<Answer> {
    let mut engine = Engine::start_on(tiny, EngineKnobs::default(), Dtype::Float32, true);
    engine.configure(EngineSettings {
        disk_cache: Some(disk_cache(folder, &[1, 2])),
        ..EngineSettings::default()
    });
    run(&mut engine, 0, requests, None)
}

/// The files of all scopes.
fn stored_files(folder: &Path) -> Vec<PathBuf> {
    let entries = |path: &Path| {
        let entries = std::fs::read_dir(path).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).collect::<Vec<_>>()
    };
    entries(folder).iter().flat_map(|scope| entries(scope)).collect()
}

fn full_block(folder: &Path) -> PathBuf {
    let mark = format!("-0-{BLOCK_TOKENS}-");
    let is_full = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().contains(&mark);
    stored_files(folder).into_iter().find(is_full).unwrap()
}

fn answers_from_disk_equal_uncached_ones(tiny: &str) {
    // The window before this position lies across the end of the rings.
    const FIRST_END: u32 = 1285;
    const SECOND_END: u32 = FIRST_END + 40;
    let tokens = Random(7).tokens(SECOND_END as usize);
    let turn_until = |end: u32, cache_salt, sampling| Request {
        cache_salt,
        ..turn(&tokens[..end as usize], vec![end], sampling)
    };
    let greedy = |salt| turn_until(SECOND_END, salt, Sampling::greedy());
    let seeded = |salt| {
        let sampling = Sampling { seed: 5, top_logprobs: Some(0), ..Sampling::default() };
        turn_until(SECOND_END, salt, sampling)
    };
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let expected = run_after_restart(tiny, folder, &[greedy(3), seeded(3)]);
    assert!(stored_files(folder).is_empty(), "{tiny}: a private key was saved");
    let tolerance = Precision::of(tiny, Dtype::Float32).tolerance;
    let from_disk = |request: Request| {
        let expected = &expected[usize::from(request.sampling.top_logprobs.is_some())];
        let answer = run_after_restart(tiny, folder, &[request]).remove(0);
        assert_eq!((&answer.tokens, answer.cached), (&expected.tokens, answer.reuse.disk_tokens), "{tiny}");
        let mut logprobs = answer.logprobs.iter().zip(&expected.logprobs);
        assert!(logprobs.all(|(a, b)| (a - b).abs() < tolerance), "{tiny}");
        answer.reuse.disk_tokens
    };

    run_after_restart(tiny, folder, &[turn_until(FIRST_END, 1, Sampling::greedy())]);
    assert_eq!(from_disk(seeded(1)), FIRST_END, "{tiny}");
    assert_eq!(stored_files(folder).len(), 3, "{tiny}: two blocks and a tail");
    assert_eq!(from_disk(greedy(1)), SECOND_END, "{tiny}");

    let damaged = full_block(folder);
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[0] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    assert!(from_disk(seeded(1)) <= BLOCK_TOKENS, "{tiny}");
    std::fs::remove_file(full_block(folder)).unwrap();
    assert!(from_disk(seeded(1)) <= BLOCK_TOKENS, "{tiny}");
    assert_eq!(from_disk(seeded(1)), SECOND_END, "{tiny}: written again");
    assert_eq!(from_disk(greedy(2)), 0, "{tiny}");
}

#[test]
fn attention_is_restored_from_disk() {
    answers_from_disk_equal_uncached_ones("plain");
}

#[test]
fn recurrent_states_are_restored_from_disk() {
    answers_from_disk_equal_uncached_ones("qwen3_5");
}

#[test]
fn an_index_and_ngrams_are_restored_from_memory_and_disk() {
    cached_answers_equal_uncached_ones("qwen4_moe_other", 1100, 6);
    answers_from_disk_equal_uncached_ones("qwen4_moe_other");
}

#[test]
fn sliding_windows_are_restored_from_disk() {
    answers_from_disk_equal_uncached_ones("gemma3");
}

#[test]
#[ignore = "repeats a slow test for each family"]
fn further_families_answer_from_memory_and_disk_as_without_a_cache() {
    for tiny in FURTHER_FAMILIES {
        cached_answers_equal_uncached_ones(tiny, 1100, 6);
        answers_from_disk_equal_uncached_ones(tiny);
    }
}
