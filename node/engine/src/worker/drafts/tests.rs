use std::path::Path;

use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{Request, Sampling};

use crate::fixtures::FURTHER_FAMILIES;
use crate::models::decoder::mtp::fixture::with_head;
use crate::models::draft_model::DraftModel;
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::simulated;
use crate::worker::Worker;
use crate::worker::harness::{Answer, Engine, VOCAB, model_name, request, with_tokenizer};
use crate::worker::lane::Drafter;

fn options(draft: &Path) -> ModelOptions {
    ModelOptions { draft_folder: Some(draft.display().to_string()), ..ModelOptions::default() }
}

fn with_draft(tiny: &str, draft: &str, pipelines: bool, fixed_depth: Option<u32>) -> Engine {
    let [folder, draft] = [tiny, draft].map(|tiny| with_tokenizer(tiny, 0));
    let mut engine = Engine::without_model(true, pipelines, fixed_depth);
    engine.load(folder.path(), options(draft.path())).unwrap();
    engine
}

fn plain(tiny: &str) -> Engine {
    Engine::new(with_tokenizer(tiny, 0).path(), false, false)
}

fn draft_model(worker: &mut Worker) -> Option<&mut DraftModel> {
    match &mut worker.models.lane_mut(&model_name())?.drafter {
        Some(Drafter::Model(model)) => Some(model),
        _ => None,
    }
}

fn prompt(len: u32) -> Vec<u32> {
    (0..len).map(|nth| nth * nth % 1009 % VOCAB).collect()
}

fn seeded(seed: u64) -> Sampling {
    Sampling { temperature: 2.0, seed, ..Sampling::default() }
}

/// Greedy, but without the repetitions that the n-gram lookup would draft.
fn varied() -> Sampling {
    Sampling { frequency_penalty: 2.0, ..Sampling::greedy() }
}

/// Two answers alone, then three of which one ends early.
fn answers(mut engine: Engine) -> Vec<Answer> {
    let prompt = prompt(300);
    let mut answers = engine.run(vec![request(&prompt, seeded(1))]);
    answers.extend(engine.run(vec![request(&prompt, varied())]));
    answers.extend(engine.run(vec![
        request(&prompt[..50], Sampling::greedy()),
        request(&prompt[..60], seeded(2)),
        Request { max_tokens: 4, ..request(&prompt[..70], seeded(3)) },
    ]));
    answers
}

#[test]
fn a_draft_model_changes_no_answer() {
    for (tiny, draft, pipelines) in
        [("untied_biased", "qwen3_5", false), ("qwen3_5", "gemma3", true), ("gemma3", "untied_biased", true)]
    {
        let got = answers(with_draft(tiny, draft, pipelines, Some(5)));
        for (nth, (got, want)) in got.iter().zip(&answers(plain(tiny))).enumerate() {
            got.assert_equals(want, &format!("{tiny}, answer {nth}"));
        }
        // Another model's drafts are right only because they are drawn with the same noise.
        for seeded in [&got[0], &got[3]] {
            assert!(seeded.has_right_and_wrong_drafts(), "{tiny}: {seeded:?}");
        }
    }
}

#[test]
#[ignore = "repeats a slow test for each family"]
fn further_families_roll_back_wrong_drafts() {
    for tiny in FURTHER_FAMILIES {
        let got = answers(with_draft(tiny, "untied_biased", true, Some(5)));
        for (nth, (got, want)) in got.iter().zip(&answers(plain(tiny))).enumerate() {
            got.assert_equals(want, &format!("{tiny}, answer {nth}"));
        }
        assert!(got.iter().any(Answer::has_right_and_wrong_drafts), "{tiny}: {got:?}");
    }
}

#[test]
fn a_copy_of_the_model_drafts_nearly_every_token() {
    for (tiny, pipelines) in [("untied_biased", false), ("qwen3_5", true), ("gemma3", false)] {
        let mut engine = with_draft(tiny, tiny, pipelines, Some(7));
        for sampling in [seeded(1), varied()] {
            let request = Request { max_tokens: 64, ..request(&prompt(40), sampling) };
            let reuse = engine.run(vec![request])[0].reuse;
            assert!(reuse.accepted_tokens >= 50, "{tiny}: {reuse:?}");
        }
    }
}

#[test]
fn a_step_with_drafts_waits_for_the_device_once_unless_it_times_its_drafter() {
    let (with_head, recurrent) = (with_head("qwen3_5", |_| {}), with_tokenizer("qwen3_5", 0));
    for (folder, options) in [(&with_head, ModelOptions::default()), (&recurrent, options(recurrent.path()))]
    {
        simulated::start();
        let backend = Backend { fixed_draft_depth: Some(4), ..Backend::emulated(Emulation::default()) };
        let mut engine = Engine::on(backend, true);
        engine.load(folder.path(), options).unwrap();
        let id = engine.start(request(&prompt(5), seeded(1)));
        engine.start(request(&prompt(6), varied()));
        let (mut before, mut waits) = ((0, 0), Vec::new());
        engine.work_until(|worker| {
            let drafted = worker.sequences.get(id).map_or(0, |sequence| sequence.reuse.drafted_tokens);
            if drafted >= before.0 + 3 {
                waits.push(simulated::waits() - before.1);
            }
            before = (drafted, simulated::waits());
            worker.sequences.is_empty()
        });
        // Before the first step, one row joins the other's slab, with two more waits.
        assert_eq!(waits.remove(0), 4);
        let timed = waits.iter().take_while(|waits| **waits == 2).count();
        assert!(timed <= 1 && waits.len() > 3 && waits[timed..].iter().all(|waits| *waits == 1), "{waits:?}");
    }
}

#[test]
fn a_draft_model_that_is_mostly_wrong_stops_drafting() {
    let mut engine = with_draft("untied_biased", "plain", false, None);
    engine.start(Request { max_tokens: 400, ..request(&prompt(40), varied()) });
    let (mut rows, mut drafting_steps) = (Vec::new(), 0);
    engine.work_until(|worker| {
        let now = draft_model(worker).unwrap().rows.clone();
        drafting_steps += u32::from(now != rows);
        rows = now;
        worker.sequences.is_empty()
    });
    assert!((1..100).contains(&drafting_steps), "{drafting_steps}");
}

#[test]
fn a_failure_of_the_draft_model_fails_no_answer() {
    let request = request(&prompt(40), seeded(1));
    let mut engine = with_draft("untied_biased", "plain", false, Some(3));
    engine.start(request.clone());
    engine.work_until(|worker| !draft_model(worker).unwrap().rows.is_empty());
    let model = draft_model(&mut engine.worker).unwrap();
    model.kv = model.decoder.new_slabs();
    let want = plain("untied_biased").run(vec![request]);
    engine.run(Vec::new())[0].assert_equals(&want[0], "after the failure");
    assert!(draft_model(&mut engine.worker).is_none());
}

#[test]
fn a_draft_model_counts_in_the_budget_until_its_model_is_unloaded() {
    let mut engine = with_draft("plain", "qwen3_5", false, None);
    let worker = &mut engine.worker;
    let kv_bytes = draft_model(worker).unwrap().kv_bytes();
    assert!(worker.models.bytes() >= kv_bytes, "{}", worker.models.bytes());
    worker.unload("tiny".parse().unwrap()).unwrap();
    assert_eq!(worker.models.bytes(), 0);
}

#[test]
fn a_draft_model_with_another_vocabulary_is_refused() {
    let (folder, draft) = (with_tokenizer("plain", 0), with_tokenizer("plain", 1));
    let mut engine = Engine::without_model(true, false, None);
    let reason = engine.load(folder.path(), options(draft.path())).unwrap_err();
    let is_clear = reason.contains("differ in 94 of 96 tokens") && reason.contains("remove `draft_model`");
    assert!(is_clear, "{reason}");
    assert_eq!(engine.load(folder.path(), ModelOptions::default()), Ok(()));
}
