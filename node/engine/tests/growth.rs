//! An answer that outgrows its KV row goes on in a larger one as if nothing had happened.

use pomona_common::{EngineKnobs, FinishReason, Request, Sampling};

use crate::fixtures::{Answer, model_name};
use crate::harness::Engine;
use crate::precision::{Precision, dtypes};

/// The first row has 2,048 tokens, the second 4,096, and the third is a slab of its own.
const TOKENS: u32 = 4200;

/// A canary leaves nothing in the cache, so a resumed answer is read anew.
fn request(resume: &[u32]) -> Request {
    Request {
        prompt: [5, 6, 7].into(),
        resume: resume.to_vec(),
        max_tokens: TOKENS,
        sampling: Sampling { seed: 3, ..Sampling::default() },
        ..Request::canary(model_name())
    }
}

fn answer(engine: &mut Engine, resume: &[u32]) -> Answer {
    let answer = engine.run(resume.len() as u64, &request(resume));
    assert_eq!(answer.finish_reason, Some(FinishReason::Length));
    answer
}

/// The second model keeps states, which are good for one position.
#[test]
fn generation_continues_after_kv_row_growth() {
    for (tiny, pipelines) in [("plain", false), ("qwen3_5", true)] {
        for dtype in dtypes() {
            let mut engine = Engine::start_on(tiny, EngineKnobs::default(), dtype, pipelines);
            let whole = answer(&mut engine, &[]);
            assert_eq!((whole.tokens.len() as u32, whole.completion_tokens), (TOKENS, TOKENS), "{tiny}");
            // Its end, after the rest was read in one go in a row that is large enough.
            let (begun, rest) = whole.tokens.split_at(3500);
            let resumed = answer(&mut engine, begun).tokens.split_off(begun.len());
            Precision::of(tiny, dtype).assert_same_answer(&request(begun), &resumed, rest);
        }
    }
}
