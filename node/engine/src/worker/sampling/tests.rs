//! Speculation changes no answer.

use pomona_common::{Class, Request, Reuse, Sampling};

use crate::worker::Worker;
use crate::worker::harness::{
    ALPHABET, Answer, Engine, VOCAB, biased, letters, model_name, request, with_long_context, with_tokenizer,
};

/// Models with attention, recurrent states and windows, and prompt lengths. The ring of gemma3 has 1,280 places.
const MODELS: [(&str, u32); 5] =
    [("untied_biased", 300), ("qwen3_5", 300), ("lfm2_q4", 300), ("gemma3", 1265), ("qwen4_moe_other", 300)];

/// Answers alone, together, in slices, and as the turns of a conversation. The first is greedy, the second seeded.
fn answers(mut engine: Engine, prompt_len: u32) -> Vec<Answer> {
    let mut prompt = letters(prompt_len);
    let penalized = |sampling: Sampling| Sampling { frequency_penalty: 0.5, ..sampling };
    let mut answers = engine.run(vec![request(&prompt, penalized(biased(0.0, 0)))]);
    answers.extend(engine.run(vec![request(&prompt, penalized(biased(2.0, 1)))]));
    let short = &prompt[..60];
    let in_slices = |seed: u64| Request { class: Class::Batch, ..request(short, biased(2.0, seed)) };
    answers.extend(engine.run(vec![in_slices(2), in_slices(3)]));
    // Without biases the device draws. Whatever its first token is, the prompt has a match for it.
    for (top_k, last) in [1, 2, 2].into_iter().zip(ALPHABET) {
        let trigrams = (0..VOCAB).flat_map(|token| [0, last, token]);
        let sampling =
            Sampling { top_k, temperature: f32::from(top_k > 1), seed: last.into(), ..Sampling::default() };
        let prompt: Vec<u32> = trigrams.chain([0, last]).collect();
        answers.extend(engine.run(vec![request(&prompt, sampling)]));
    }
    // Drafts contain the stop token, and the next turn continues the row.
    for seed in 10..18 {
        let turn = engine
            .run(vec![Request { stop_tokens: vec![ALPHABET[2]], ..request(&prompt, biased(2.0, seed)) }]);
        prompt.extend(&turn[0].tokens);
        prompt.extend([ALPHABET[2], ALPHABET[0]]);
        answers.extend(turn);
    }
    answers
}

#[test]
fn speculation_changes_no_answer() {
    for (tiny, prompt_len) in MODELS {
        let folder = with_long_context(tiny);
        let run =
            |speculates, pipelines| answers(Engine::new(folder.path(), speculates, pipelines), prompt_len);
        let plain = run(false, false);
        assert!(plain.iter().all(|answer| answer.reuse == Reuse::default()));
        for pipelines in [false, true] {
            let drafted = run(true, pipelines);
            for (nth, (got, want)) in drafted.iter().zip(&plain).enumerate() {
                got.assert_equals(want, &format!("{tiny}, {pipelines}, answer {nth}"));
            }
            for answer in &drafted[..2] {
                assert!(answer.has_right_and_wrong_drafts(), "{tiny}: {answer:?}");
            }
            let on_device = drafted[4..7].iter().map(|answer| answer.reuse.drafted_tokens);
            assert!(on_device.sum::<u32>() > 0, "{tiny}, {pipelines}");
            assert!(drafted.last().unwrap().cached >= prompt_len, "{tiny}");
        }
    }
}

#[test]
fn penalties_give_one_answer_in_queued_steps_with_drafts_and_on_the_host() {
    let (folder, prompt) = (with_long_context("qwen3_5"), letters(60));
    let on_device = |sampling: Sampling| Sampling { top_logprobs: None, ..sampling };
    let penalized = [
        Sampling { repetition_penalty: 1.05, ..on_device(biased(2.0, 1)) },
        Sampling { presence_penalty: 2.0, frequency_penalty: 0.5, ..on_device(biased(2.0, 2)) },
        Sampling { repetition_penalty: 2.0, ..Sampling::greedy() },
    ];
    let answers = |speculates, pipelines, samplings: &[Sampling]| {
        let mut engine = Engine::new(folder.path(), speculates, pipelines);
        let requests =
            samplings.iter().map(|one| Request { max_tokens: 40, ..request(&prompt, one.clone()) });
        // Each alone, and then all in one step.
        let mut answers: Vec<_> = requests.clone().flat_map(|one| engine.run(vec![one])).collect();
        answers.extend(engine.run(requests.collect()));
        answers
    };

    let on_host = answers(false, false, &penalized);
    for speculates in [false, true] {
        let got = answers(speculates, true, &penalized);
        for (nth, (got, want)) in got.iter().zip(&on_host).enumerate() {
            got.assert_equals(want, &format!("answer {nth}, drafts: {speculates}"));
        }
        assert_eq!(got[..2].iter().all(Answer::has_right_and_wrong_drafts), speculates);
    }

    let off = |sampling: Sampling| Sampling {
        repetition_penalty: 1.0,
        presence_penalty: 0.0,
        frequency_penalty: 0.0,
        ..sampling
    };
    let without = answers(false, true, &penalized.map(off));
    assert!(without[1..3].iter().zip(&on_host[1..3]).all(|(a, b)| a.tokens != b.tokens));
}

#[test]
fn drafts_keep_to_a_grammar() {
    let folder = with_tokenizer("qwen3_5", ALPHABET[0] as u8);
    let run = |speculates| {
        // Drafts from the prompt run across every `d`, and beyond the end.
        let constrained = |seed: u64| Request {
            grammar: Some(pomona_grammar::regex("([abc]{7}d){4}[ab]{3}").into()),
            max_tokens: 64,
            ..request(&letters(300), biased(2.0, seed))
        };
        Engine::new(folder.path(), speculates, false).run((0..3).map(constrained).collect())
    };
    let drafted = run(true);
    for (got, want) in drafted.iter().zip(&run(false)) {
        got.assert_equals(want, "with a grammar");
        let places_of_d = got.tokens.iter().zip(0..).filter(|(token, _)| **token == ALPHABET[2] + 1);
        let places_of_d: Vec<u32> = places_of_d.map(|(_, place)| place).collect();
        assert_eq!((places_of_d, got.tokens.len()), (vec![7, 15, 23, 31], 35));
    }
    assert!(drafted.iter().any(Answer::has_right_and_wrong_drafts), "{drafted:?}");
}

#[test]
fn an_answer_with_drafts_resumes_on_another_engine() {
    for tiny in ["untied_biased", "qwen3_5"] {
        let folder = with_long_context(tiny);
        let sampling = Sampling { frequency_penalty: 0.5, ..biased(2.0, 4) };
        let run = |speculates, resume: &[u32]| {
            let request = Request {
                resume: resume.to_vec(),
                max_tokens: 48,
                ..request(&letters(300), sampling.clone())
            };
            Engine::new(folder.path(), speculates, false).run(vec![request]).remove(0)
        };
        let whole = run(false, &[]);
        for sent in [1, 13] {
            let resumed = run(true, &whole.tokens[..sent]);
            assert_eq!(resumed.tokens, whole.tokens, "{tiny}, from {sent}");
            assert!(resumed.has_right_and_wrong_drafts(), "{tiny}: {resumed:?}");
        }
    }
}

/// Whether two answers, both begun, rest in the middle of a step with drafts. Until then, slices have one layer.
fn rests_in_verification(worker: &mut Worker) -> bool {
    worker.steps.forget(&model_name());
    let mut passes = worker.steps.passes().values().filter_map(|running| running.pass.as_ref());
    passes.any(|pass| pass.has_drafts && pass.spans.len() == 2)
        && worker.sequences.iter().all(|(_, sequence)| sequence.answer.len() >= 16)
}

#[test]
fn a_cancel_within_a_verification_leaves_valid_rows() {
    for (tiny, prompt_len) in MODELS {
        let (folder, prompt) = (with_long_context(tiny), letters(prompt_len + 1));
        let in_slices = |prompt: &[u32], seed: u64| Request {
            class: Class::Background,
            max_tokens: 64,
            ..request(prompt, biased(2.0, seed))
        };
        let (cancelled, other) = (in_slices(&prompt[1..], 1), in_slices(&prompt, 2));
        let mut engine = Engine::new(folder.path(), true, false);
        // It goes on while the other prompt is read, however small the chunks are.
        let id = engine.start(Request { max_tokens: 1000, ..cancelled });
        engine.start(other.clone());
        engine.work_until(rests_in_verification);
        engine.worker.cancel(id).unwrap();
        let answers = engine.run(Vec::new());
        let next_turn = [&prompt[1..], &answers[0].tokens[..], &ALPHABET[..]].concat();
        let next_turn = request(&next_turn, biased(2.0, 3));
        let continued = engine.run(vec![next_turn.clone()]).remove(0);
        let plain = Engine::new(folder.path(), false, false).run(vec![other, next_turn]);
        answers[1].assert_equals(&plain[0], &format!("{tiny}, the other answer"));
        continued.assert_equals(&plain[1], &format!("{tiny}, the next turn"));
        assert!(continued.cached > prompt_len, "{tiny}: {}", continued.cached);
    }
}

#[test]
fn rows_that_draw_on_the_host_and_on_the_device_answer_together_as_alone() {
    for tiny in ["untied_biased", "qwen3_5"] {
        let folder = with_long_context(tiny);
        // More rows than one slab of states holds, of which some end early.
        let requests: Vec<_> = (0..14)
            .map(|seed: u32| {
                let top_logprobs = (seed % 5 == 1).then_some(2);
                let sampling = Sampling { seed: seed.into(), top_k: 20, top_logprobs, ..Sampling::default() };
                Request {
                    class: Class::Batch,
                    max_tokens: 4 + seed,
                    ..request(&letters(40 + seed), sampling)
                }
            })
            .collect();

        let together = Engine::new(folder.path(), false, true).run(requests.clone());
        let mut engine = Engine::new(folder.path(), false, true);
        for (request, answer) in requests.into_iter().zip(together) {
            answer.assert_equals(&engine.run(vec![request])[0], tiny);
        }
    }
}
