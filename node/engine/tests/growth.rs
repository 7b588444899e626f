//! An answer that outgrows its KV row goes on in a larger one as if nothing had happened.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

#[path = "harness/engine.rs"]
mod harness;

use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Accounting, EngineKnobs, FinishReason, Generation, Sampling};

use harness::{EVENT_TIMEOUT, Engine};

/// The first row has 2,048 tokens, the second 4,096, and the third is a slab of its own.
const TOKENS: u32 = 4200;

/// What follows these tokens of an answer.
fn answer(engine: &Engine, resume: &[u32]) -> (Vec<u32>, Accounting) {
    let generation = Box::new(Generation {
        prompt: [5, 6, 7].into(),
        resume: resume.to_vec(),
        max_tokens: TOKENS,
        sampling: Sampling {
            seed: 3,
            ..Sampling::default()
        },
        ..Generation::canary(engine.model.clone())
    });
    let start = EngineCommand::Start {
        sequence: resume.len() as u64,
        generation,
    };
    engine.commands.send(start).unwrap();
    let mut tokens = Vec::new();
    loop {
        let EngineEvent::Sequence { event, .. } = engine.events.recv_timeout(EVENT_TIMEOUT).unwrap() else {
            continue;
        };
        match event {
            GenerationEvent::Chunk(chunk) => {
                assert_eq!(chunk.position as usize, resume.len() + tokens.len());
                tokens.extend(chunk.tokens);
            }
            GenerationEvent::Finished { reason, accounting } => {
                assert_eq!(reason, FinishReason::Length);
                return (tokens, accounting);
            }
            GenerationEvent::Failed(failure) => panic!("{failure:?}"),
            _ => {}
        }
    }
}

/// The second model keeps states, which are good for one position.
#[test]
fn an_answer_goes_on_in_a_larger_row() {
    let pipelined = |tiny| Engine::start_on(tiny, EngineKnobs::default(), true);
    for (tiny, engine) in [
        ("plain", Engine::start("plain", EngineKnobs::default())),
        ("qwen3_5", pipelined("qwen3_5")),
    ] {
        let (whole, accounting) = answer(&engine, &[]);
        assert_eq!(
            (whole.len() as u32, accounting.completion_tokens),
            (TOKENS, TOKENS),
            "{tiny}"
        );
        // Its end, after the rest was read in one go in a row that is large enough.
        let (begun, rest) = whole.split_at(3500);
        assert_eq!(answer(&engine, begun).0, rest, "{tiny}");
    }
}
