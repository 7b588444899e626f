use pomona_common::{Generation, Sampling};
use pomona_sched::budget_for_context;
use pomona_store::ModelFolder;

use crate::decoder::mtp::fixture::{counting, with_head};
use crate::memory::BudgetRule;
use crate::worker::harness::{Answer, Engine, biased, generation};

/// Tokens that the counting model does not emit, so that the n-gram lookup finds no match.
fn prompt() -> Vec<u32> {
    (0..300).map(|nth| 64 + nth * nth % 1009 % 32).collect()
}

#[test]
fn drafts_of_a_predicting_mtp_head_are_accepted() {
    let folder = counting();
    for pipelines in [false, true] {
        let mut engine = Engine::new(folder.path(), true, pipelines);
        let mut prompt = prompt();
        for (first, least_cached) in [(0, 0), (40, 300)] {
            prompt.push(first);
            let greedy = Sampling {
                temperature: 0.0,
                ..Sampling::default()
            };
            let turn = engine.run(vec![Generation {
                max_tokens: 16,
                ..generation(&prompt, greedy)
            }]);
            let Answer {
                tokens,
                reuse,
                cached,
                ..
            } = &turn[0];
            assert_eq!(*tokens, Vec::from_iter(first + 1..=first + 16));
            assert_eq!(
                reuse.accepted_tokens, reuse.drafted_tokens,
                "{pipelines}, {first}"
            );
            assert!(reuse.accepted_tokens >= 8 && *cached >= least_cached, "{turn:?}");
            prompt.extend(tokens);
        }
    }
}

#[test]
fn an_mtp_head_changes_no_answer() {
    for tiny in ["qwen3_5", "qwen3_5_moe_q4"] {
        let folder = with_head(tiny, |_| {});
        let run = |speculates: bool, pipelines: bool| {
            let mut engine = Engine::new(folder.path(), speculates, pipelines);
            let has_head = engine
                .worker
                .lanes
                .values()
                .any(|lane| lane.decoder.has_mtp_head());
            assert_eq!(has_head, speculates, "{tiny}");
            let prompt = prompt();
            let sampled = |temperature: f32| Sampling {
                temperature,
                seed: 3,
                ..Sampling::default()
            };
            let mut answers = engine.run(vec![generation(&prompt, sampled(0.0))]);
            answers.extend(engine.run(vec![
                generation(&prompt, sampled(2.0)),
                generation(&prompt[..40], biased(2.0, 1)),
            ]));
            answers
        };
        let plain = run(false, false);
        for pipelines in [false, true] {
            for (nth, (got, want)) in run(true, pipelines).iter().zip(&plain).enumerate() {
                assert_eq!(got.tokens, want.tokens, "{tiny}, {pipelines}, answer {nth}");
                assert!(
                    got.reuse.accepted_tokens < got.reuse.drafted_tokens,
                    "{tiny}: {got:?}"
                );
            }
        }
    }
}

#[test]
fn an_mtp_head_is_left_out_where_it_would_halve_the_context() {
    let path = with_head("qwen3_5", |_| {});
    let folder = ModelFolder::open(path.path()).unwrap();
    let mut worker = Engine::new(path.path(), true, false).worker;
    let (model, backend) = ("tiny".parse().unwrap(), worker.backend.clone());
    let cost = crate::kv::KvSlabs::of(&folder.config, &backend).cost();
    // The model has one layer with attention, and a context of 512 tokens.
    for (tokens, is_used) in [(512, false), (2048, true)] {
        worker.budget_rule = BudgetRule::Fixed(budget_for_context(cost, tokens));
        assert_eq!(
            worker.uses_mtp_head(&model, &folder, &backend),
            is_used,
            "{tokens}"
        );
    }
}
