use std::fs;

use pomona_common::vision::VisionFamily;
use serde_json::json;

use super::*;
use crate::header::{self, TensorInfo};

const FAMILIES: [&str; 7] =
    ["qwen3_5", "qwen3_vl", "gemma4", "gemma4_e2b", "gemma4_unified", "gemma3", "mistral3"];

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/vision").join(name)
}

fn config_of(name: &str) -> Value {
    serde_json::from_slice(&fs::read(fixture(name).join("config.json")).unwrap()).unwrap()
}

fn parsed(config: &Value) -> Result<Option<(VisionSpec, TowerConfig)>, String> {
    parse(config.to_string().as_bytes())
}

fn tower_of(name: &str) -> (TowerConfig, BTreeMap<String, TensorInfo>) {
    let all = header::read(&fixture(name).join("model.safetensors")).unwrap();
    let own = all.into_iter().filter_map(|(name, tensor)| Some((tensor_name(&name)?, tensor)));
    (parsed(&config_of(name)).unwrap().unwrap().1, own.collect())
}

#[test]
fn both_layouts_of_a_family_have_the_same_tower() {
    for name in FAMILIES {
        let open = |name: &str| VisionFolder::open(&fixture(name)).unwrap().expect(name);
        let (made, converted) = (open(name), open(&format!("{name}_mlx")));
        assert_eq!((made.spec, made.tower), (converted.spec, converted.tower), "{name}");
    }
}

#[test]
fn each_stored_tensor_of_a_tower_is_needed() {
    for name in FAMILIES.into_iter().chain(["smolvlm"]) {
        let (tower, stored) = tower_of(name);
        let numbers: u64 = stored.values().map(|tensor| tensor.shape.iter().product::<u64>()).sum();
        assert_eq!(Inventory::take(&tower, &stored).unwrap().unwrap().dense_numbers, numbers, "{name}");
        for missing in stored.keys() {
            let mut others = stored.clone();
            others.remove(missing);
            assert_eq!(Inventory::take(&tower, &others), Ok(None), "{name} without {missing}");
        }
    }
}

#[test]
fn a_model_that_lacks_a_tensor_of_its_tower_is_blind() {
    let (source, folder) = (fixture("qwen3_5"), tempfile::tempdir().unwrap());
    let weights = folder.path().join("model.safetensors");
    fs::write(folder.path().join("config.json"), config_of("qwen3_5").to_string()).unwrap();
    let mut bytes = fs::read(source.join("model.safetensors")).unwrap();
    fs::write(&weights, &bytes).unwrap();
    assert!(vision_spec(folder.path()).unwrap().is_some());
    let name = b"blocks.1.norm2.bias";
    let at = bytes.windows(name.len()).position(|window| window == name).unwrap();
    bytes[at] = b'c';
    fs::write(&weights, &bytes).unwrap();
    assert_eq!(vision_spec(folder.path()).unwrap(), None);
}

#[test]
fn text_models_and_unknown_towers_are_blind() {
    for (field, value) in [("vision_config", Value::Null), ("model_type", json!("llava"))] {
        let mut config = config_of("gemma3");
        config[field] = value;
        assert_eq!(parsed(&config), Ok(None), "{field}");
    }
}

#[test]
fn omitted_fields_take_the_published_defaults() {
    let gemma4 = VisionFamily::Gemma4 { cell: 48, tokens: 280, max_tokens: 1120 };
    let gemma3 = VisionFamily::Gemma3 { side: 896, tokens: 256 };
    let pixtral = VisionFamily::Pixtral { cell: 32, longest_side: 1024 };
    let smolvlm = VisionFamily::SmolVlm { tile_side: 512, tile_tokens: 64 };
    for (name, vision, family, image_token, layers, deepstack) in [
        ("qwen3_5", json!({}), VisionFamily::Qwen { cell: 32 }, 248_056, 27, 0),
        ("qwen3_vl", json!({}), VisionFamily::Qwen { cell: 32 }, 151_655, 27, 3),
        ("gemma4", json!({}), gemma4, 258_880, 16, 0),
        ("gemma4_unified", json!({}), gemma4, 258_880, 0, 0),
        ("gemma3", json!({ "image_size": 896, "patch_size": 14 }), gemma3, 262_144, 12, 0),
        ("mistral3", json!({}), pixtral, 10, 24, 0),
        ("smolvlm", json!({ "image_size": 512 }), smolvlm, 128_257, 12, 0),
    ] {
        let full = config_of(name);
        let config = json!({
            "model_type": full["model_type"], "text_config": full["text_config"], "vision_config": vision,
        });
        let (spec, tower) = parsed(&config).unwrap().unwrap();
        assert_eq!(spec, VisionSpec { family, image_token }, "{name}");
        let stacked = tower.layers.iter().filter(|layer| layer.deepstack.is_some());
        assert_eq!((tower.layers.len(), stacked.count()), (layers, deepstack), "{name}");
    }
}

#[test]
fn a_gemma_4_image_stays_within_its_position_table() {
    for (name, max_tokens) in [("gemma4", 256 / 3), ("gemma4_unified", 80)] {
        assert_eq!(vision_spec(&fixture(name)).unwrap().unwrap().max_tokens(), max_tokens);
    }
}

#[test]
fn a_bad_field_is_named() {
    for (name, pointer, value) in [
        ("qwen3_5", "/vision_config/patch_size", json!(0)),
        ("qwen3_5", "/vision_config/depth", json!(4_000_000_000_u64)),
        ("qwen3_5", "/vision_config/num_heads", json!(5)),
        ("qwen3_5", "/vision_config/hidden_act", json!("relu")),
        ("qwen3_vl", "/vision_config/deepstack_visual_indexes", json!([99])),
        ("gemma4", "/vision_config/num_key_value_heads", json!(3)),
        ("gemma4", "/vision_config/rms_norm_eps", json!("small")),
        ("gemma4", "/vision_config/rope_parameters/rope_type", json!("yarn")),
        ("gemma3", "/mm_tokens_per_image", json!(25)),
        ("mistral3", "/vision_feature_layer", json!([-1, -2])),
        ("smolvlm", "/scale_factor", json!(5)),
    ] {
        let mut config = config_of(name);
        *config.pointer_mut(pointer).expect(pointer) = value;
        let problem = parsed(&config).unwrap_err();
        assert!(problem.starts_with(&pointer[1..].replace('/', ".")), "{problem}");
    }
}

#[test]
fn a_tensor_of_another_shape_or_type_is_refused() {
    let name = "vision_tower.merger.linear_fc2.weight";
    let tensor = |dtype: &str, shape: [u64; 2]| TensorInfo {
        dtype: dtype.to_owned(),
        shape: shape.into(),
        offset: 0,
        bytes: 0,
    };
    for (weight, groups, reason) in [
        (tensor("BF16", [192, 64]), None, "expected [64, 192]"),
        (tensor("F8_E4M3", [64, 192]), None, "F8_E4M3"),
        (tensor("U32", [64, 24]), Some([64, 5]), "quantised"),
        (tensor("U32", [32, 24]), Some([64, 6]), "quantised"),
    ] {
        let (tower, mut stored) = tower_of("qwen3_5");
        stored.insert(name.to_owned(), weight);
        for part in ["scales", "biases"] {
            stored.extend(groups.map(|shape| (name.replace("weight", part), tensor("BF16", shape))));
        }
        let problem = Inventory::take(&tower, &stored).unwrap_err();
        assert!(problem.contains(name) && problem.contains(reason), "{problem}");
    }
}
