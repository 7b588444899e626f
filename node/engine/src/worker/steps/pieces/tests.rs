use mlx_rs::Dtype;
use pomona_common::machine::launch_limits::LaunchLimits;
use pomona_common::protocol::engine::ModelOptions;
use pomona_common::{ClassReason, Request, Sampling};
use pomona_sched::{KvOp, KvSlot, SlabId, Tier};
use pomona_store::ModelFolder;

use crate::models::decoder::Decoder;
use crate::models::loader;
use crate::pass::Feed;
use crate::runtime::backend::Backend;
use crate::runtime::emulation::Emulation;
use crate::runtime::timeline::{self, simulated};
use crate::worker::Worker;
use crate::worker::harness::{Engine, biased, letters, request, with_long_context};

fn metal_in_f32() -> Backend {
    Backend { dtype: Dtype::Float32, ..Backend::emulated(Emulation::default()) }
}

/// The logits after a prompt whose last chunk crosses the end of the rings.
fn logits(decoder: &Decoder, attention_part: Option<u32>, parts_share_keys: bool) -> Vec<f32> {
    let (slab, capacity) = (SlabId::Own(0), 1536);
    let mut kv = decoder.new_slabs();
    kv.apply(KvOp::Resize { slab, rows: 1, capacity }).unwrap();
    let (prompt, mut last) = ((0..1409).map(|nth| nth * nth % 1009 % 90).collect::<Vec<_>>(), None);
    for tokens in [0..600, 600..1200, 1200..1409] {
        let feed = Feed {
            slot: KvSlot { slab, capacity, row: 0 },
            start: tokens.start as u32,
            tokens: prompt[tokens].to_vec(),
            wants_logits: true,
        };
        let mut pass = decoder.begin(vec![feed]).unwrap();
        (pass.attention_part, pass.parts_share_keys) = (attention_part, parts_share_keys);
        decoder.advance(&mut pass, &mut kv, decoder.layer_count()).unwrap();
        pass.commit(&mut kv).unwrap();
        last = decoder.logits(&pass).unwrap();
        timeline::wait(pass.written(&kv).chain(&last)).unwrap();
    }
    last.unwrap().as_slice::<f32>().to_vec()
}

#[test]
fn attention_in_parts_gives_the_logits_of_the_whole() {
    let in_8_bits = Backend { quantizes_kv: true, ..metal_in_f32() };
    let unfused_with_padding = Backend { fused_attention: false, prompt_padding: 64, ..metal_in_f32() };
    for (tiny, backend) in [
        ("qwen3_5", metal_in_f32()),
        ("qwen4_moe_other", metal_in_f32()),
        ("gemma3", metal_in_f32()),
        ("gemma3", unfused_with_padding),
        ("glm4_moe_lite", metal_in_f32()),
        ("wide64_gpt_oss", metal_in_f32()),
        ("wide128_llama", in_8_bits),
    ] {
        let folder = with_long_context(tiny);
        let decoder = loader::load(&ModelFolder::open(folder.path()).unwrap(), &backend).unwrap();
        let whole = logits(&decoder, None, false);
        // The last part of the prompt has one query.
        for parts_share_keys in [false, true] {
            let in_parts = logits(&decoder, Some(52), parts_share_keys);
            let error = whole.iter().zip(in_parts).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
            assert!(error < 2e-3, "{tiny}, {parts_share_keys}: {error}");
        }
    }
}

#[test]
fn limits_on_launches_change_no_answer() {
    let limits: LaunchLimits = "8:200,32:100".parse().unwrap();
    for tiny in ["qwen3_5", "gemma3", "glm4_moe_lite", "wide64_gpt_oss", "qwen4_moe_other"] {
        let folder = with_long_context(tiny);
        let run = |limits: &LaunchLimits| {
            let mut engine = Engine::on(Backend { fixed_draft_depth: Some(12), ..metal_in_f32() }, true);
            engine.worker.limit_launches(limits.clone());
            engine.load(folder.path(), ModelOptions::default()).unwrap();
            for tokens in [280, 120, 40] {
                engine.start(Request { max_tokens: 16, ..request(&letters(tokens), biased(0.0, 1)) });
            }

            let mut most_queries = 0;
            engine.work_until(|worker| {
                let long = worker.steps.latest_launch.filter(|launch| launch.keys > 220);
                most_queries = long.map_or(0, |launch| launch.queries).max(most_queries);
                worker.sequences.is_empty()
            });
            (engine.run(Vec::new()), most_queries)
        };

        let ((wanted, unlimited), (answers, limited)) = (run(&LaunchLimits::default()), run(&limits));
        assert!(limited == 8 && unlimited > 8, "{tiny}: {limited} and {unlimited} queries");
        for (got, want) in answers.iter().zip(&wanted) {
            got.assert_equals(want, tiny);
        }
    }
}

/// Tokens of the long prompt's step, while that rests within a layer.
fn resting_within_layer(worker: &Worker) -> Option<usize> {
    let pass = worker.steps.passes().get(&Tier::LongPrompts)?.pass.as_ref()?;
    (!pass.pieces.is_empty()).then(|| pass.tokens())
}

#[test]
fn an_editor_passes_a_large_chunk_of_experts_within_a_layer() {
    simulated::start();
    let folder = with_long_context("qwen3_5_moe_q4");
    let engine = || {
        let mut engine = Engine::on(metal_in_f32(), false);
        engine.load(folder.path(), ModelOptions::default()).unwrap();
        engine
    };
    let short = |request: Request| Request { max_tokens: 4, ..request };
    let agent = short(request(&letters(4200), Sampling::greedy()));
    let editor =
        Request { class_reason: ClassReason::Header, ..short(request(&[70, 80, 5], Sampling::greedy())) };
    let mut alone = engine();
    let wanted = [&agent, &editor].map(|request| alone.run(vec![request.clone()]).remove(0));

    let mut engine = engine();
    engine.start(agent);
    engine.work_until(|worker| resting_within_layer(worker) == Some(1024));
    let id = engine.start(editor);
    engine.work_until(|worker| !worker.sequences[id].answer.is_empty());
    assert_eq!(resting_within_layer(&engine.worker), Some(1024));
    for (got, want) in engine.run(Vec::new()).iter().zip(&wanted) {
        got.assert_equals(want, "after a rest within a layer");
    }
}
