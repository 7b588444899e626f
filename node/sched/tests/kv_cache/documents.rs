//! Further questions about a document, which shares its user message with the question.

use pomona_common::Class;
use pomona_sched::RowCost;

use super::{FAMILIES, RECURRENT, world_for};

const DOCUMENT: u32 = 7000;

/// Tokens from the cache for the second and the third question.
fn cached(cost: RowCost, class: Class, has_long_question: bool) -> Vec<u32> {
    let mut world = world_for(cost, 100_000);
    let ask = |(name, len): (u32, usize)| {
        let tokens: Vec<u32> = (100..100 + DOCUMENT).chain(vec![name; len + 4]).collect();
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
    for cost in FAMILIES {
        let cached = cached(cost, Class::Interactive, true);
        assert!(cached.iter().all(|tokens| *tokens >= DOCUMENT - 256), "{cost:?}: {cached:?}");
    }
}

#[test]
fn tool_results_and_a_jobs_lines_get_no_such_checkpoint() {
    assert_eq!(cached(RECURRENT, Class::Interactive, false)[0], 0);
    assert_eq!(cached(RECURRENT, Class::Batch, true)[0], 0);
}
