//! Pipelined decoding, as on a GPU, changes no answer.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, EngineKnobs, FinishReason, Generation, ModelName, Sampling};
use pomona_engine::backend::Backend;
use pomona_engine::worker::Worker;

/// Concurrent sequences, for fewer slots: interactive ones preempt batch.
const CONCURRENT_SEQUENCES: u64 = 8;
const SLOTS: u32 = 5;
const ALL: u64 = 24;
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

type Answers = BTreeMap<u64, (Vec<u32>, Option<FinishReason>)>;

/// Sequences of many lengths; two in three are sampled.
fn generation(model: &ModelName, prompt: &[u32], nth: u64, stop: Option<u32>) -> Generation {
    let from = (nth * 7 % 50) as usize;
    let sampling = if !nth.is_multiple_of(3) {
        Sampling {
            seed: nth,
            top_k: 20 * (nth % 2) as u32,
            // Penalties need the host.
            presence_penalty: f32::from(nth == 10),
            ..Sampling::default()
        }
    } else {
        Sampling::greedy()
    };
    Generation {
        class: if nth.is_multiple_of(4) {
            Class::Batch
        } else {
            Class::Interactive
        },
        prompt: prompt[from..from + 5 + (nth * 11 % 40) as usize].into(),
        max_tokens: 1 + (nth * 13 % 48) as u32,
        stop_tokens: stop.into_iter().collect(),
        sampling,
        ..Generation::canary(model.clone())
    }
}

/// Runs all sequences; each that ends lets the next one start.
fn answers(tiny: &str, pipelines: bool, stops: &BTreeMap<u64, u32>) -> Answers {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/tiny")
        .join(tiny);
    let golden: serde_json::Value =
        serde_json::from_slice(&std::fs::read(folder.join("golden.json")).unwrap()).unwrap();
    let prompt: Vec<u32> = serde_json::from_value(golden["prompt"].clone()).unwrap();
    let model: ModelName = "tiny".parse().unwrap();
    let (commands, receiver) = sync_channel(64);
    let (sender, events) = sync_channel(8192);
    let worker = std::thread::spawn(move || {
        let backend = Backend {
            pipelines,
            ..Backend::detect()
        };
        Worker::new(backend, sender).run(&receiver);
    });
    let start = |nth: u64| {
        let generation = Box::new(generation(&model, &prompt, nth, stops.get(&nth).copied()));
        commands
            .send(EngineCommand::Start {
                sequence: nth,
                generation,
            })
            .unwrap();
    };
    let load = EngineCommand::Load {
        model: model.clone(),
        folder: folder.display().to_string(),
    };
    commands.send(load).unwrap();
    let knobs = EngineKnobs {
        total_slots: SLOTS,
        ..EngineKnobs::default()
    };
    commands.send(EngineCommand::Knobs(knobs)).unwrap();
    let mut answers = Answers::new();
    let (mut begun, mut ended) = (0, 0);
    while ended < ALL {
        match events.recv_timeout(EVENT_TIMEOUT).unwrap() {
            EngineEvent::Loaded { .. } => {
                (0..CONCURRENT_SEQUENCES).for_each(start);
                begun = CONCURRENT_SEQUENCES;
            }
            EngineEvent::Sequence { sequence, event } => match event {
                GenerationEvent::Chunk(chunk) => {
                    answers.entry(sequence).or_default().0.extend(chunk.tokens);
                    if is_cancelled(sequence) && chunk.position == 2 {
                        commands.send(EngineCommand::Cancel { sequence }).unwrap();
                    }
                }
                GenerationEvent::Finished { reason, .. } => {
                    answers.entry(sequence).or_default().1 = Some(reason);
                    ended += 1;
                    if begun < ALL {
                        start(begun);
                        begun += 1;
                    }
                }
                GenerationEvent::Failed(failure) => panic!("{failure:?}"),
                _ => {}
            },
            _ => {}
        }
    }
    drop(commands);
    worker.join().unwrap();
    answers
}

/// Clients that leave after the third token.
fn is_cancelled(sequence: u64) -> bool {
    sequence % 9 == 5
}

/// Cancelled answers are as long as it takes.
fn assert_same(answers: &Answers, reference: &Answers) {
    for (nth, (tokens, reason)) in reference {
        let (other, other_reason) = &answers[nth];
        if is_cancelled(*nth) {
            assert!(tokens.starts_with(other) || other.starts_with(tokens), "{nth}");
        } else {
            assert_eq!((other, other_reason), (tokens, reason), "{nth}");
        }
    }
}

#[test]
fn pipelined_decoding_changes_no_answer() {
    for tiny in ["untied_biased", "qwen3_5", "gemma3"] {
        compare_with_unpipelined(tiny);
    }
}

fn compare_with_unpipelined(tiny: &str) {
    let whole = answers(tiny, false, &BTreeMap::new());
    let ends = |reason| whole.values().filter(|(_, end)| *end == Some(reason)).count();
    assert!(ends(FinishReason::Length) >= 20);
    // Half of the sequences get a stop token in their middle, which the queued step cannot foresee.
    let middle = |(nth, (tokens, _)): (&u64, &(Vec<u32>, _))| Some((*nth, *tokens.get(tokens.len() / 2)?));
    let stops: BTreeMap<u64, u32> = whole
        .iter()
        .filter(|(nth, _)| *nth % 2 == 1)
        .filter_map(middle)
        .collect();
    let reference = answers(tiny, false, &stops);
    let stopped = reference
        .values()
        .filter(|(_, reason)| *reason == Some(FinishReason::Stop));
    assert!(stopped.count() >= 10);
    assert_same(&answers(tiny, true, &BTreeMap::new()), &whole);
    assert_same(&answers(tiny, true, &stops), &reference);
}
