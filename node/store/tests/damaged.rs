//! Damaged model files: truncated at every place, missing, contradicting each other. Every one is
//! a named error; none panics, none is opened.

use std::fs;
use std::path::{Path, PathBuf};

use pomona_store::{ModelFolder, gguf::Gguf, import::import_gguf};

fn tiny(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny").join(name)
}

fn copy() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for name in ["config.json", "model.safetensors"] {
        fs::copy(tiny("q4").join(name), folder.path().join(name)).unwrap();
    }
    ModelFolder::open(folder.path()).expect("the copy is sound");
    folder
}

fn refusal(folder: &Path) -> String {
    let error = ModelFolder::open(folder).map(|_| ()).expect_err("refused");
    assert!(!error.to_string().is_empty());
    error.to_string()
}

#[test]
fn weight_file_truncated_at_any_offset_is_rejected() {
    let folder = copy();
    let path = folder.path().join("model.safetensors");
    let whole = fs::read(&path).unwrap();
    for len in (0..whole.len()).step_by(whole.len() / 97).chain([0, 1, 7, 8, 9, whole.len() - 1]) {
        fs::write(&path, &whole[..len]).unwrap();
        assert!(refusal(folder.path()).contains("model.safetensors"), "{len}");
    }
    fs::write(&path, [&whole[..], b"x"].concat()).unwrap();
    assert!(refusal(folder.path()).contains("truncated or padded"));
}

#[test]
fn flipped_header_bytes_never_panic() {
    let folder = copy();
    let path = folder.path().join("model.safetensors");
    let whole = fs::read(&path).unwrap();
    for at in 0..400 {
        for bit in [0x01, 0x20, 0x80] {
            let mut bad = whole.clone();
            bad[at] ^= bit;
            fs::write(&path, &bad).unwrap();
            // A flipped letter of a name may leave a sound file with another tensor.
            let _ = ModelFolder::open(folder.path());
        }
    }
}

#[test]
fn oversized_header_is_rejected_before_reading() {
    let folder = copy();
    let path = folder.path().join("model.safetensors");
    fs::write(&path, u64::MAX.to_le_bytes()).unwrap();
    assert!(refusal(folder.path()).contains("claims"));
}

#[test]
fn a_git_lfs_pointer_is_named_in_place_of_any_file() {
    let pointer =
        format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 4517489037\n", 0);
    for name in ["model.safetensors", "model-2.safetensors", "config.json", "tokenizer.json"] {
        let folder = copy();
        let path = folder.path().join(name);
        fs::write(&path, &pointer).unwrap();
        let as_folder = ModelFolder::open_published(folder.path()).and_then(|model| model.vet());
        let as_gguf = pomona_store::gguf::Gguf::open(&path).map(drop);
        for refusal in [as_folder, as_gguf].map(|result| result.unwrap_err().to_string()) {
            assert!(refusal.contains(name) && refusal.contains("`git lfs pull`"), "{refusal}");
        }
    }
}

#[test]
fn missing_shards_and_repeated_tensors_are_named() {
    let folder = copy();
    let index = folder.path().join("model.safetensors.index.json");
    let [whole, first] =
        ["model", "model-00001-of-00002"].map(|stem| folder.path().join(format!("{stem}.safetensors")));
    fs::rename(&whole, &first).unwrap();
    fs::write(&index, r#"{"weight_map":{"a":"model-00002-of-00002.safetensors"}}"#).unwrap();
    assert!(refusal(folder.path()).contains("`model-00002-of-00002.safetensors` is missing"));
    assert!(pomona_store::normalize(folder.path()).is_err() && index.exists());
    fs::rename(&first, &whole).unwrap();
    fs::remove_file(index).unwrap();
    fs::copy(folder.path().join("model.safetensors"), folder.path().join("model-2.safetensors")).unwrap();
    assert!(refusal(folder.path()).contains("more than one file"));
    fs::remove_file(folder.path().join("model-2.safetensors")).unwrap();
    fs::remove_file(folder.path().join("model.safetensors")).unwrap();
    assert!(refusal(folder.path()).contains("no model*.safetensors"));
}

#[test]
fn broken_configurations_are_named() {
    let folder = copy();
    for json in ["", "[]", "{}", "null", r#"{"model_type":"gpt2"}"#] {
        fs::write(folder.path().join("config.json"), json).unwrap();
        assert!(refusal(folder.path()).contains("config.json"), "{json}");
    }
    fs::remove_file(folder.path().join("config.json")).unwrap();
    assert!(refusal(folder.path()).contains("config.json"));
}

/// What opens but would answer wrongly does not come into a store.
#[test]
fn extra_tensors_and_foreign_tokenizers_are_rejected_on_import() {
    let folder = copy();
    let vetted = || ModelFolder::open(folder.path()).unwrap().vet().map_err(|error| error.to_string());
    let tokenizer = |last: u32| {
        let json = format!(r#"{{"model":{{"vocab":{{"a":0,"b":{last}}}}}}}"#);
        fs::write(folder.path().join("tokenizer.json"), json).unwrap();
    };
    tokenizer(95);
    assert_eq!(vetted(), Ok(()));
    tokenizer(96);
    assert!(vetted().is_err_and(|why| why.contains("tokenizer.json") && why.contains("96")));
    tokenizer(95);
    // One layer less than there are tensors for.
    let config = fs::read_to_string(folder.path().join("config.json")).unwrap();
    let shorter = config.replace(r#""num_hidden_layers": 2"#, r#""num_hidden_layers": 1"#);
    assert_ne!(config, shorter);
    fs::write(folder.path().join("config.json"), shorter).unwrap();
    assert!(vetted().is_err_and(|why| why.contains("model.layers.1.")));
}

/// Many files of whole weights still say how they were packed before.
#[test]
fn unsupported_packing_is_rejected_only_on_import() {
    let folder = tempfile::tempdir().unwrap();
    for name in ["config.json", "model.safetensors"] {
        fs::copy(tiny("bf16").join(name), folder.path().join(name)).unwrap();
    }
    fs::write(folder.path().join("tokenizer.json"), r#"{"model":{"vocab":{"a":0}}}"#).unwrap();
    let path = folder.path().join("config.json");
    let mut config: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config["quantization_config"] = serde_json::json!({ "quant_method": "awq" });
    fs::write(&path, config.to_string()).unwrap();
    let model = ModelFolder::open(folder.path()).unwrap();
    assert!(model.vet().is_ok());
    config["num_hidden_layers"] = 1.into();
    fs::write(&path, config.to_string()).unwrap();
    let refused = ModelFolder::open(folder.path()).unwrap().vet().unwrap_err();
    assert!(refused.to_string().contains("awq"), "{refused}");
}

/// A small GGUF header, field by field.
fn gguf(tensors: u64, metas: u64, rest: &[u8]) -> Vec<u8> {
    [b"GGUF".as_slice(), &3u32.to_le_bytes(), &tensors.to_le_bytes(), &metas.to_le_bytes(), rest].concat()
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat()
}

/// A part of a split model with one tensor of one number.
fn part(number: u16, count: u16, tensor: &str) -> Vec<u8> {
    let meta = |key: &str, value: u16| {
        [text(key), 2u32.to_le_bytes().to_vec(), value.to_le_bytes().to_vec()].concat()
    };
    let metas =
        [meta("split.no", number), meta("split.count", count), meta("split.tensors.count", count)].concat();
    let tensor = [
        text(tensor),
        1u32.to_le_bytes().to_vec(),
        1u64.to_le_bytes().to_vec(),
        0u32.to_le_bytes().to_vec(),
        0u64.to_le_bytes().to_vec(),
    ];
    let mut file = gguf(1, 3, &[metas, tensor.concat()].concat());
    file.resize(file.len().next_multiple_of(32), 0);
    file.extend(f32::from(number).to_le_bytes());
    file
}

#[test]
fn split_model_parts_must_match() {
    let folder = tempfile::tempdir().unwrap();
    let path = |number: u32| folder.path().join(format!("m-{number:05}-of-00003.gguf"));
    let write = |number: u16, bytes: Vec<u8>| fs::write(path(u32::from(number) + 1), bytes).unwrap();
    (0..3).for_each(|number| write(number, part(number, 3, &format!("t{number}"))));
    for opened in 1..=3 {
        let model = Gguf::open(&path(opened)).unwrap();
        for number in 0..3u16 {
            let tensor = &model.tensors[&format!("t{number}")];
            assert_eq!(model.data(tensor).unwrap(), f32::from(number).to_le_bytes());
        }
    }
    let refusal = || Gguf::open(&path(1)).map(|_| ()).expect_err("refused").to_string();
    write(2, part(2, 3, "t0"));
    assert!(refusal().contains("not of one model"));
    write(2, part(1, 3, "t2"));
    assert!(refusal().contains("not part 3 of 3"));
    fs::remove_file(path(3)).unwrap();
    assert!(refusal().contains("`m-00003-of-00003.gguf` is missing"));
    fs::rename(path(1), folder.path().join("renamed.gguf")).unwrap();
    let renamed = Gguf::open(&folder.path().join("renamed.gguf")).map(|_| ());
    assert!(renamed.expect_err("refused").to_string().contains("under their original names"));
}

#[test]
fn damaged_gguf_files_are_refused_by_name() {
    let tensor = |dims: &[u64], kind: u32, offset: u64| {
        let mut bytes = text("t");
        bytes.extend((dims.len() as u32).to_le_bytes());
        dims.iter().for_each(|dim| bytes.extend(dim.to_le_bytes()));
        bytes.extend(kind.to_le_bytes());
        bytes.extend(offset.to_le_bytes());
        bytes
    };
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("x.gguf");
    for (bytes, word) in [
        (b"".to_vec(), "ends inside"),
        (b"GGML\x03\0\0\0".to_vec(), "not a GGUF"),
        ([b"GGUF".as_slice(), &9u32.to_le_bytes()].concat(), "version 9"),
        (gguf(u64::MAX, 0, b""), "tensors, more than"),
        (gguf(0, u64::MAX, b""), "metadata entries, more than"),
        (gguf(0, 1, &u64::MAX.to_le_bytes()), "bytes in a string"),
        (gguf(0, 1, &[text("k"), 99u32.to_le_bytes().to_vec()].concat()), "unknown metadata type"),
        (
            gguf(
                0,
                1,
                &[
                    text("k"),
                    9u32.to_le_bytes().to_vec(),
                    4u32.to_le_bytes().to_vec(),
                    u64::MAX.to_le_bytes().to_vec(),
                ]
                .concat(),
            ),
            "items in an array",
        ),
        (gguf(1, 0, &tensor(&[], 0, 0)), "dimensions"),
        (gguf(1, 0, &tensor(&[1; 9], 0, 0)), "dimensions"),
        (gguf(1, 0, &tensor(&[u64::MAX], 0, 0)), "in a dimension"),
        (gguf(1, 0, &tensor(&[1 << 30, 1 << 30, 1 << 30], 0, 0)), "overflows"),
        (gguf(1, 0, &tensor(&[256], 23, 0)), "IQ4_XS cannot be imported; take"),
        (gguf(1, 0, &tensor(&[4], 99, 0)), "type 99"),
        (gguf(1, 0, &tensor(&[32], 14, 0)), "multiple of 256"),
        (gguf(1, 0, &tensor(&[33], 2, 0)), "multiple of 32"),
        (gguf(1, 0, &tensor(&[1024], 0, 0)), "beyond the end"),
        (gguf(1, 0, &tensor(&[4], 0, u64::MAX)), "beyond the end"),
    ] {
        fs::write(&path, &bytes).unwrap();
        let error = Gguf::open(&path).map(|_| ()).expect_err(word).to_string();
        assert!(error.contains(word), "{word}: {error}");
    }
}

#[test]
fn a_gguf_adapter_is_refused_as_one() {
    const STRING: u32 = 8;
    let meta = |key: &str, value: &str| [text(key), STRING.to_le_bytes().to_vec(), text(value)].concat();
    let metas = [meta("general.architecture", "llama"), meta("general.type", "adapter")].concat();
    let mut file = gguf(0, 2, &metas);
    file.resize(file.len().next_multiple_of(32), 0);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("lora.gguf");
    fs::write(&path, file).unwrap();
    let refusal = import_gguf(&path, &folder.path().join("stored")).unwrap_err().to_string();
    assert!(refusal.contains("LoRA adapter") && refusal.contains("llama-export-lora"), "{refusal}");
}
