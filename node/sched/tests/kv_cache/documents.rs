//! Further questions about a document, which shares its user message with the question.

use pomona_common::Class;
use pomona_sched::{RowCost, WindowCost};

use super::{FAMILIES, RECURRENT, world_for};

/// Gemma 4 31B, in bytes.
const WIDE_WINDOWS: RowCost = RowCost {
    token: 80 << 10,
    state: 0,
    window: Some(WindowCost { token: 800 << 10, room: 2048, tokens: 1024 }),
};

/// Tokens from the cache for the second and the third question.
fn cached(cost: RowCost, document: u32, class: Class, has_long_question: bool) -> Vec<u32> {
    let mut world = world_for(cost, 200_000);
    let ask = |(name, len): (u32, usize)| {
        let tokens: Vec<u32> = (100..100 + document).chain(vec![name; len + 4]).collect();
        let id = world.submit_with(class, &tokens, 3, |new| {
            new.caching.boundaries = vec![tokens.len() as u32 - 4];
            new.caching.has_long_question = has_long_question;
        });
        world.finish_all();
        world.cached[&id.unwrap()]
    };
    [(2, 20), (3, 150), (4, 8)].map(ask)[1..].to_vec()
}

#[test]
fn a_second_question_prefills_only_the_documents_end() {
    for cost in FAMILIES.into_iter().chain([WIDE_WINDOWS]) {
        for document in [1100, 2100, 3000, 3900, 7000] {
            let cached = cached(cost, document, Class::Interactive, true);
            assert!(
                cached.iter().all(|tokens| *tokens >= document - 256),
                "{cost:?}, {document}: {cached:?}"
            );
        }
    }
}

#[test]
fn tool_results_and_a_jobs_lines_get_no_such_checkpoint() {
    assert_eq!(cached(RECURRENT, 7000, Class::Interactive, false)[0], 0);
    assert_eq!(cached(RECURRENT, 7000, Class::Batch, true)[0], 0);
}
