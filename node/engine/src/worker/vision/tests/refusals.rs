//! Bad images and failures of the tower end their own request only.

use std::assert_matches;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::vision::{IMAGE_ID_BIT, ImageSize};
use pomona_common::{Failure, Request, Task};

use crate::fixtures::tiny_path;
use crate::worker::Input;
use crate::worker::harness::images::{Conversation, seeing};
use crate::worker::harness::{Engine, with_number};

fn conversation() -> Conversation {
    Conversation::new("qwen3_5").text(20).image("a.png").text(5)
}

fn changed(change: impl FnOnce(&mut Request)) -> Request {
    let mut request = conversation().request();
    change(&mut request);
    request
}

fn with_token(at: usize, token: u32) -> Request {
    let mut conversation = conversation();
    conversation.tokens[at] = token;
    conversation.request()
}

#[test]
fn forged_ids_are_refused_before_the_worker_gets_them() {
    let is_refused = |request: Request| {
        let request = Box::new(request);
        let input = Input::from(EngineCommand::Start { sequence: 1, request });
        matches!(input, Input::Refused { sequence: 1, .. })
    };
    assert!(!is_refused(conversation().request()));
    let forged = [
        changed(|request| request.images[0].file = conversation().read("b.png").into()),
        changed(|request| request.images[0].width += 32),
        changed(|request| request.images[0].start -= 1),
        changed(|request| request.images[0].end = u32::MAX),
        changed(|request| request.images[0].end = 24),
        changed(|request| request.images.push(request.images[0].clone())),
        with_token(60, IMAGE_ID_BIT | 1),
    ];
    for (nth, request) in forged.into_iter().enumerate() {
        assert!(is_refused(request), "{nth}");
    }
}

#[test]
fn images_that_do_not_fit_the_model_never_reach_its_cache() {
    let mut engine = Engine::seeing("qwen3_5");
    engine.answer_to(&conversation().request());
    let mut odd = Conversation::new("qwen3_5");
    odd.size = ImageSize { width: 321, height: 224 };
    let refused = [
        (changed(|request| request.images.clear()), "beyond the vocabulary"),
        (changed(|request| request.images[0].end -= 1), "tokens that its size needs"),
        (changed(|request| request.resume = vec![IMAGE_ID_BIT]), "beyond the vocabulary"),
        (changed(|request| request.task = Task::Score), "log-probabilities"),
        (with_token(3, IMAGE_ID_BIT), "does not have"),
        (odd.image("a.png").request(), "its size"),
    ];
    for (request, reason) in refused {
        engine.start(request);
        assert!(engine.worker.sequences.is_empty(), "{reason}");
        let failure = engine.take_failure().unwrap();
        assert!(failure.to_string().contains(reason), "{failure}");
    }

    let mut blind = Engine::new(&tiny_path("plain"), false, false);
    blind.start(conversation().request());
    assert!(blind.take_failure().unwrap().to_string().contains("reads text only"));
}

#[test]
fn a_damaged_file_fails_its_request_with_the_number_of_the_image() {
    let mut file = conversation().read("b.png");
    file.truncate(file.len() / 2);
    let mut engine = Engine::seeing("qwen3_5");
    engine.start(conversation().file(file).request());
    while !engine.worker.sequences.is_empty() {
        engine.worker.work().unwrap();
    }
    let failure = engine.take_failure().unwrap();
    assert_matches!(failure, Failure::Invalid { .. });
    assert!(failure.to_string().contains("image 2"), "{failure}");
}

#[test]
fn a_tower_that_gives_nan_or_cannot_be_read_fails_only_sequences_with_images() {
    let text = Conversation::new("qwen3_5").text(30).request();
    let expected = Engine::seeing("qwen3_5").answer_to(&text);
    for is_deleted in [false, true] {
        let is_merger = |name: &str| name.contains("merger") && name.ends_with("bias");
        let folder = with_number(&seeing("qwen3_5"), is_merger, f32::NAN);
        let mut engine = Engine::new(folder.path(), false, true);
        if is_deleted {
            std::fs::remove_file(folder.path().join("model.safetensors")).unwrap();
        }
        let answers = engine.run(vec![conversation().request(), text.clone()]);
        let failure = answers[0].failure.as_ref().unwrap();
        assert!(failure.contains("vision tower"), "{failure}");
        answers[1].assert_equals(&expected, failure);
        assert_eq!(engine.worker.vision.features.bytes(), 0);
    }
}
