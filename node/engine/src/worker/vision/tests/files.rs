//! A loaded model's tower, after its folder has changed.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use pomona_sched::budget_for_context;

use super::streaming::{ROW_TOKENS, prompt_of};
use super::{MODEL, screenshot, set_budget, streamed_bytes};
use crate::worker::harness::images::vision_path;
use crate::worker::harness::{Engine, model_name};

const WEIGHTS: &str = "model.safetensors";

fn copy_model(name: &str, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in ["config.json", WEIGHTS] {
        fs::write(to.join(file), fs::read(vision_path(name).join(file)).unwrap()).unwrap();
    }
}

fn loaded_copy(folder: &Path) -> Engine {
    copy_model(MODEL, folder);
    Engine::new(folder, false, true)
}

#[test]
fn the_tower_is_the_loaded_versions_whatever_happens_to_its_path() {
    let changes: [fn(&Path); 3] = [
        |folder| fs::rename(folder, folder.with_extension("promoted")).unwrap(),
        |folder| fs::remove_dir_all(folder).unwrap(),
        |folder| {
            fs::remove_dir_all(folder).unwrap();
            copy_model("gemma3", folder);
        },
    ];
    let right = Engine::seeing(MODEL).answer_to(&screenshot("a.png"));
    for (nth, change) in changes.into_iter().enumerate() {
        let store = tempfile::tempdir().unwrap();
        let mut engine = loaded_copy(&store.path().join("m"));
        change(&store.path().join("m"));
        let answer = engine.answer_to(&screenshot("a.png"));
        answer.assert_equals(&right, &format!("change {nth}"));
    }
}

#[test]
fn a_streamed_tower_outlives_its_folder() {
    let store = tempfile::tempdir().unwrap();
    let mut engine = loaded_copy(&store.path().join("m"));
    drop(store);
    let cost = engine.worker.models.lane(&model_name()).unwrap().kv.cost();
    let budget = budget_for_context(cost, ROW_TOKENS) + streamed_bytes(&engine.worker);
    set_budget(&mut engine.worker, budget);
    let request = prompt_of(ROW_TOKENS - 8);
    let answer = engine.answer_to(&request);
    assert!(engine.worker.vision.tower.is_none(), "it was resident");
    answer.assert_equals(&Engine::seeing(MODEL).answer_to(&request), MODEL);
}

#[test]
fn a_file_that_was_written_in_place_fails_the_image() {
    let store = tempfile::tempdir().unwrap();
    let path = store.path().join("m").join(WEIGHTS);
    let mut engine = loaded_copy(&store.path().join("m"));
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, bytes).unwrap();
    // Two writes may fall into one tick of the file system's clock.
    let file = fs::File::options().write(true).open(&path).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

    engine.start(screenshot("a.png"));
    while !engine.worker.sequences.is_empty() {
        engine.worker.work().unwrap();
    }
    let failure = engine.take_failure().unwrap().to_string();
    assert!(failure.contains("another program has changed"), "{failure}");
}
