//! Answers to images equal those of transformers, whatever is cached, drafted or preempted.

use pomona_common::{Class, EngineKnobs, Request, Sampling};
use serde_json::Value;

use crate::models::decoder::mtp::fixture::with_head;
use crate::worker::harness::images::{Conversation, KINDS, image_at, scored, seeing, vision_path};
use crate::worker::harness::{Engine, biased, letters, model_name, request};

const CASES: [&str; 4] = ["text", "one", "two", "turns"];

fn tokens_of(list: &Value) -> Vec<u32> {
    serde_json::from_value(list.clone()).unwrap()
}

/// The request of a case of `golden.json`, with the files that need no resizing.
fn golden_request(name: &str, case: &Value, sampling: Sampling) -> Request {
    let conversation = Conversation::new(name);
    let spec = &conversation.spec;
    let mut prompt = tokens_of(&case["prompt"]);
    let places: Vec<usize> = (0..prompt.len()).filter(|at| prompt[*at] == spec.image_token).collect();
    let mut places = places.into_iter();
    let messages = case["messages"].as_array().unwrap();
    let parts = messages.iter().filter_map(|message| message["content"].as_array());
    let mut images = Vec::new();
    for file in parts.flatten().filter_map(|part| part["name"].as_str()) {
        let file = conversation.read(&file.replace('.', ".resized."));
        let size = pomona_image::inspect(&file).unwrap();
        let (ids, mut image) = image_at(0, file, size, spec);
        let taken: Vec<usize> = places.by_ref().take(ids.len()).collect();
        for (at, id) in taken.iter().zip(ids) {
            prompt[*at] = id;
        }
        (image.start, image.end) = (taken[0] as u32, taken[taken.len() - 1] as u32 + 1);
        images.push(image);
    }
    Request { images, max_tokens: tokens_of(&case["greedy"]).len() as u32, ..request(&prompt, sampling) }
}

fn greatest_logprob(logits: &Value) -> f32 {
    let logits: Vec<f32> = serde_json::from_value(logits.clone()).unwrap();
    let greatest = logits.iter().copied().fold(f32::MIN, f32::max);
    -logits.iter().map(|logit| (logit - greatest).exp()).sum::<f32>().ln()
}

#[test]
fn greedy_answers_equal_those_of_transformers_alone_and_in_a_batch_of_chunks() {
    for name in ["qwen3_5", "qwen3_vl", "gemma3", "gemma4", "gemma4_e2b", "gemma4_unified", "mistral3"] {
        let golden = std::fs::read(vision_path(name).join("golden.json")).unwrap();
        let golden: Value = serde_json::from_slice(&golden).unwrap();

        // Without log-probabilities, decode steps are queued ahead.
        let alone = golden_request(name, &golden["turns"], Sampling::greedy());
        let alone = Engine::seeing(name).answer_to(&alone);
        assert_eq!(alone.tokens, tokens_of(&golden["turns"]["greedy"]), "{name}");

        let mut engine = Engine::seeing(name);
        let mut knobs = EngineKnobs::default();
        knobs.interactive.prefill_chunk = 32;
        engine.worker.scheduler.set_knobs(knobs);
        let requests = CASES.map(|case| golden_request(name, &golden[case], scored()));
        for (case, answer) in CASES.into_iter().zip(engine.run(requests.into())) {
            assert_eq!(answer.tokens, tokens_of(&golden[case]["greedy"]), "{name}, {case}");
            for (got, logits) in
                [(answer.logprobs.first(), "logits"), (answer.logprobs.last(), "last_logits")]
            {
                let distance = (got.unwrap() - greatest_logprob(&golden[case][logits])).abs();
                assert!(distance < 2e-3, "{name}, {case}, {logits}: {distance}");
            }
        }
        assert_eq!(engine.worker.vision.encoded_images, 2, "{name}");
    }
}

#[test]
fn an_image_is_encoded_once_for_a_conversation_and_again_for_another_salt() {
    for name in KINDS {
        let mut engine = Engine::seeing(name);
        let first = Conversation::new(name).text(300).image("a.png").text(20);
        engine.answer_to(&first.request());

        let second = first.clone().text(10).image("b.png").text(5);
        let answer = engine.answer_to(&second.request());
        answer.assert_equals(&Engine::seeing(name).answer_to(&second.request()), name);
        assert_eq!((answer.cached, engine.worker.vision.encoded_images), (first.end(), 2), "{name}");

        let mut edited = second;
        edited.tokens[0] += 1;
        let answer = engine.answer_to(&edited.request());
        assert_eq!((answer.cached, engine.worker.vision.encoded_images), (0, 2), "{name}");

        let salted = Request { cache_salt: 1, ..first.request() };
        let answer = engine.answer_to(&salted);
        assert_eq!((answer.cached, engine.worker.vision.encoded_images), (0, 3), "{name}");
    }
}

#[test]
fn another_image_at_the_same_place_gives_the_answer_of_an_empty_cache() {
    for name in KINDS {
        let with = |file: &str| Conversation::new(name).text(300).image(file).text(4).request();
        let mut engine = Engine::seeing(name);
        let first = engine.answer_to(&with("a.png"));
        let second = engine.answer_to(&with("b.png"));
        second.assert_equals(&Engine::seeing(name).answer_to(&with("b.png")), name);
        assert!(second.cached <= 300, "{name}");
        let mut pairs = first.logprobs.iter().zip(&second.logprobs);
        assert!(pairs.any(|(a, b)| (a - b).abs() > 2e-3), "{name}: the images do not matter");
    }
}

#[test]
fn drafts_of_the_lookup_and_of_an_mtp_head_change_no_answer() {
    let with_mtp_head = with_head(&seeing("qwen3_5"), |tensors| {
        for (name, tensor) in tensors.clone() {
            if let Some(rest) = name.strip_prefix("model.language_model.layers.3.") {
                tensors.insert(format!("mtp.layers.0.{rest}"), tensor);
            }
        }
    });
    let mut conversation = Conversation::new("qwen3_5");
    // The first match is followed by the image.
    conversation.tokens = letters(12);
    conversation = conversation.image("a.png");
    conversation.tokens.extend(letters(40));
    let request = Request {
        prompt: conversation.tokens.as_slice().into(),
        max_tokens: 40,
        sampling: Sampling { repetition_penalty: 1.01, ..biased(1.0, 3) },
        ..conversation.request()
    };
    let expected = Engine::seeing("qwen3_5").answer_to(&request);
    for (folder, has_head) in [(vision_path("qwen3_5"), false), (with_mtp_head.path().to_owned(), true)] {
        let mut engine = Engine::new(&folder, true, true);
        let lane = engine.worker.models.lane(&model_name()).unwrap();
        assert_eq!(lane.decoder.has_mtp_head(), has_head);
        let answer = engine.answer_to(&request);
        answer.assert_equals(&expected, &format!("head: {has_head}"));
        assert!(answer.has_right_and_wrong_drafts(), "{answer:?}");
    }
}

#[test]
fn an_answer_survives_preemption_and_the_loss_of_its_kv() {
    for name in KINDS {
        let conversation = Conversation::new(name).text(40).image("a.png").text(9).image("b.png");
        let request = Request { class: Class::Batch, ..conversation.request() };
        let expected = Engine::seeing(name).answer_to(&request);
        let mut engine = Engine::seeing(name);
        let id = engine.start(request);
        engine.work_until(|worker| worker.vision.encoded_images == 1);
        let mut without_batch = EngineKnobs::default();
        without_batch.batch.max_slots = 0;
        engine.worker.set_knobs(without_batch);
        for _ in 0..2 {
            engine.worker.work().unwrap();
        }
        assert_eq!(engine.worker.scheduler.reserve(), 0, "{name}");

        engine.worker.set_knobs(EngineKnobs::default());
        engine.work_until(|worker| worker.sequences[id].answer.len() == 2);
        engine.worker.drop_kv(&model_name());
        engine.run(Vec::new())[0].assert_equals(&expected, name);
        // Features go with the memory of batch, and with KV that may be wrong.
        assert_eq!(engine.worker.vision.encoded_images, 1 + 2 + 2, "{name}");
    }
}
