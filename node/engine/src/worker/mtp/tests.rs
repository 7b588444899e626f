use pomona_common::{Request, Sampling};
use pomona_sched::budget_for_context;
use pomona_store::ModelFolder;

use super::{has_head, head_fits};
use crate::models::decoder::mtp::fixture::{counting, counting_with_errors, with_head};
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::{self, simulated};
use crate::worker::harness::{Answer, Engine, biased, model_name, request};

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
            let greedy = Sampling { temperature: 0.0, ..Sampling::default() };
            let turn = engine.run(vec![Request { max_tokens: 16, ..request(&prompt, greedy) }]);
            let Answer { tokens, reuse, cached, .. } = &turn[0];
            assert_eq!(*tokens, (first + 1..=first + 16).collect::<Vec<_>>());
            assert_eq!(reuse.accepted_tokens, reuse.drafted_tokens, "{pipelines}, {first}");
            assert!(reuse.accepted_tokens >= 8 && *cached >= least_cached, "{turn:?}");
            prompt.extend(tokens);
        }
    }
}

#[test]
fn an_mtp_head_drafts_for_four_answers_and_not_for_five() {
    let folder = counting();
    for answers in [3, 4, 5] {
        let counting_from =
            |nth: u32| Request { max_tokens: 12, ..request(&[70, 80, 10 * nth], Sampling::greedy()) };
        let ended = Engine::new(folder.path(), true, true).run((0..answers).map(counting_from).collect());

        for (first, answer) in (0..).step_by(10).zip(&ended) {
            assert_eq!(answer.tokens, (first + 1..=first + 12).collect::<Vec<_>>());
            assert_eq!(answer.reuse.accepted_tokens > 0, answers <= 4, "{answers}: {answer:?}");
        }
    }
}

/// The real chooser of depths and the real queue of steps, on a clock on which `async_eval` blocks as on Metal.
#[test]
fn a_head_that_is_right_78_percent_of_the_time_drafts_half_of_the_tokens_on_a_gpu() {
    let folder = counting_with_errors(14);
    for (temperature, presence_penalty) in [(0.0, 0.0), (1.0, 0.0), (1.0, 1.5)] {
        simulated::start();
        let mut engine = Engine::like_metal(folder.path(), Emulation::default());
        let (mut tokens, mut accepted, mut decoding) = (0, 0, std::time::Duration::ZERO);
        // Answers are too short to repeat themselves, so the n-gram lookup finds nothing.
        for seed in 0..12 {
            let sampling = Sampling { temperature, presence_penalty, top_k: 20, seed, ..Sampling::default() };
            let id =
                engine.start(Request { max_tokens: 56, ..request(&[70, 80, 5 * seed as u32], sampling) });
            engine.work_until(|worker| !worker.sequences[id].answer.is_empty());
            let began = timeline::now();
            let answer = engine.run(Vec::new()).remove(0);
            decoding += timeline::now() - began;
            tokens += answer.tokens.len() as u32;
            accepted += answer.reuse.accepted_tokens;
        }
        let gain = (tokens * simulated::STEP).div_duration_f64(decoding);
        println!("temperature {temperature}: {accepted} of {tokens} tokens, {gain:.2} times as fast");
        assert!(2 * accepted >= tokens && gain > 1.5);
    }
}

#[test]
fn an_mtp_head_changes_no_answer() {
    for tiny in ["qwen3_5", "qwen3_5_moe_q4"] {
        let folder = with_head(tiny, |_| {});
        let run = |speculates: bool, pipelines: bool| {
            let mut engine = Engine::new(folder.path(), speculates, pipelines);
            let lane = engine.worker.models.lane(&model_name()).unwrap();
            assert_eq!(lane.decoder.has_mtp_head(), speculates, "{tiny}");
            let prompt = prompt();
            let sampled = |temperature: f32| Sampling { temperature, seed: 3, ..Sampling::default() };
            let mut answers = engine.run(vec![request(&prompt, sampled(0.0))]);
            answers.extend(
                engine.run(vec![request(&prompt, sampled(2.0)), request(&prompt[..40], biased(2.0, 1))]),
            );
            let four = (1..=4).map(|nth| request(&prompt[nth..30 * nth], sampled(2.0)));
            answers.extend(engine.run(four.collect()));
            answers
        };
        let plain = run(false, false);
        for pipelines in [false, true] {
            for (nth, (got, want)) in run(true, pipelines).iter().zip(&plain).enumerate() {
                assert_eq!(got.tokens, want.tokens, "{tiny}, {pipelines}, answer {nth}");
                assert!(got.reuse.accepted_tokens < got.reuse.drafted_tokens, "{tiny}: {got:?}");
            }
        }
    }
}

#[test]
fn an_mtp_head_is_left_out_where_it_would_halve_the_context() {
    let path = with_head("qwen3_5", |_| {});
    let folder = ModelFolder::open(path.path()).unwrap();
    let mut worker = Engine::new(path.path(), true, false).worker;
    let model = model_name();
    let backend = worker.backend.clone();
    assert!(has_head(&model, &folder));
    let cost = crate::kv::KvSlabs::of(&folder.config, &backend).cost();
    // The model has one layer with attention, and a context of 512 tokens.
    for (tokens, is_used) in [(512, false), (2048, true)] {
        worker.budget.set_fixed_bytes(budget_for_context(cost, tokens));
        let room = worker.budget.room(worker.models.bytes());
        assert_eq!(head_fits(&model, &folder, &backend, room), is_used, "{tokens}");
    }
}
