//! The tiny models of the engine's tests, with a tokenizer, a chat template and a long context.

use std::fs;
use std::path::Path;

use pomona_tests::{Machine, root};
use serde_json::{Map, Value, json};

const END: &str = "<|end|>";
const TEMPLATE: &str = "{% for m in messages %}({{ m.role }}){{ m.content }}{% endfor %}(assistant)";

/// A machine that stores the folder `tiny` of `node/engine/tests/tiny` as `name`, after `change`.
pub(crate) fn machine(name: &str, tiny: &str, device: &str, change: impl FnOnce(&Path)) -> Machine {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE_DEVICE", device);
    machine.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
    pull(&machine, name, tiny, change);
    machine
}

pub(crate) fn pull(machine: &Machine, name: &str, tiny: &str, change: impl FnOnce(&Path)) {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), tiny);
    change(folder.path());
    let (is_stored, _, why) =
        machine.pomona(&["model", "pull", "--name", name, &folder.path().to_string_lossy()]);
    assert!(is_stored, "{why}");
}

pub(crate) fn write(folder: &Path, tiny: &str) {
    let tiny = root().join("node/engine/tests/tiny").join(tiny);
    fs::create_dir_all(folder).unwrap();
    fs::copy(tiny.join("model.safetensors"), folder.join("model.safetensors")).unwrap();
    let mut config: Value = serde_json::from_slice(&fs::read(tiny.join("config.json")).unwrap()).unwrap();
    config["max_position_embeddings"] = 32_768.into();
    if let Some(text) = config.get_mut("text_config") {
        text["max_position_embeddings"] = 32_768.into();
    }
    for (file, content) in [
        ("config.json", config),
        ("tokenizer.json", tokenizer()),
        ("tokenizer_config.json", json!({ "eos_token": END, "chat_template": TEMPLATE })),
    ] {
        fs::write(folder.join(file), content.to_string()).unwrap();
    }
}

/// A token for each printable character of ASCII; `a` is 64.
fn tokenizer() -> Value {
    let words = ('!'..='~').chain(['\u{120}']).map(String::from).chain([END.to_owned()]);
    let vocab: Map<String, Value> = words.enumerate().map(|(id, word)| (word, id.into())).collect();
    let end = json!({
        "id": vocab[END], "content": END, "special": true,
        "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
    });
    let level =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false });
    json!({
        "version": "1.0", "added_tokens": [end], "pre_tokenizer": level, "decoder": level,
        "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    })
}
