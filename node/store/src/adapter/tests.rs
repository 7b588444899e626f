use std::fs;

use super::*;

const QUERIES: &str = "model.layers.0.self_attn.q_proj";

type Tensors = Vec<(String, Vec<usize>)>;

fn pair(layer: &str, input: usize, output: usize) -> Tensors {
    vec![(format!("{layer}.lora_a"), vec![input, 2]), (format!("{layer}.lora_b"), vec![2, output])]
}

fn peft_pair(layer: &str, rank: usize) -> Tensors {
    let name = |end: &str| format!("base_model.model.{layer}.lora_{end}.weight");
    vec![(name("A"), vec![rank, 64]), (name("B"), vec![64, rank])]
}

fn of_mlx_lm() -> Value {
    json!({ "fine_tune_type": "lora", "lora_parameters": { "rank": 2, "scale": 20.0 } })
}

fn of_peft(key: &str, value: Value) -> Value {
    json!({ "peft_type": "LORA", "lora_alpha": 16, "r": 4, "use_dora": false, "arrow_config": null, key: value })
}

/// Each tensor counts up from `first`.
fn adapter_folder(config: &Value, tensors: &Tensors, first: f32) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join(CONFIG_FILE), config.to_string()).unwrap();
    let numbers = |shape: &[usize]| -> Vec<u8> {
        (0..shape.iter().product::<usize>()).flat_map(|at| (first + at as f32).to_le_bytes()).collect()
    };
    let data: Vec<Vec<u8>> = tensors.iter().map(|(_, shape)| numbers(shape)).collect();
    let views = tensors.iter().zip(&data);
    let views =
        views.map(|((name, shape), data)| (name, TensorView::new(Dtype::F32, shape.clone(), data).unwrap()));
    let file = folder.path().join(WEIGHT_FILES[usize::from(config.get("peft_type").is_some())]);
    safetensors::serialize_to_file(views, None, &file).unwrap();
    folder
}

fn base(tiny: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny").join(tiny);
    for file in ["config.json", "model.safetensors"] {
        fs::copy(tiny.join(file), folder.path().join(file)).unwrap();
    }
    fs::write(folder.path().join("tokenizer.json"), r#"{"model":{"vocab":{}}}"#).unwrap();
    folder
}

fn add(adapter: &Path, base: &Path) -> Result<ModelFolder, StoreError> {
    Adapter::read(adapter)?.add_to(&ModelFolder::open(base)?)?;
    ModelFolder::open(base)
}

fn weights_digest(folder: &ModelFolder) -> pomona_common::ModelDigests {
    folder.record("m".parse().unwrap(), 0, &mut |_, _| {}).unwrap().digests
}

#[test]
fn the_digest_covers_the_adapter_and_its_scale() {
    let plain = base("q4");
    let plain = weights_digest(&ModelFolder::open(plain.path()).unwrap());
    assert!(!plain.has_adapter());

    let other_scale = json!({ "lora_parameters": { "scale": 10 } });
    let digests = [(of_mlx_lm(), 1.0), (of_mlx_lm(), 1.0), (of_mlx_lm(), 2.0), (other_scale, 1.0)];
    let digests = digests.map(|(config, first)| {
        let (adapter, base) = (adapter_folder(&config, &pair(QUERIES, 64, 64), first), base("q4"));
        let tuned = add(adapter.path(), base.path()).unwrap();
        tuned.vet().unwrap();
        weights_digest(&tuned)
    });
    assert_eq!(digests[0], digests[1]);
    assert_eq!(BTreeSet::from_iter(digests.iter().chain([&plain])).len(), 4);
    assert!(digests.iter().all(|own| own.has_adapter() && own.tokenizer == plain.tokenizer));
}

/// `encoder::parse` is how 0.10.0 opens every folder.
#[test]
fn a_fine_tune_never_opens_as_its_base() {
    let (adapter, base) = (adapter_folder(&of_mlx_lm(), &pair(QUERIES, 64, 64), 1.0), base("q4"));
    add(adapter.path(), base.path()).unwrap();
    let refusal = crate::encoder::parse(&fs::read(base.path().join("config.json")).unwrap()).unwrap_err();
    assert!(refusal.contains("needs Pomona 0.11.0"), "{refusal}");

    let twice = add(adapter.path(), base.path()).unwrap_err().to_string();
    assert!(twice.contains("adapter already"), "{twice}");

    fs::remove_file(base.path().join(SHARD)).unwrap();
    let refusal = ModelFolder::open(base.path()).unwrap_err().to_string();
    assert!(refusal.contains("adapter is missing"), "{refusal}");
}

#[test]
fn whatever_is_not_applied_is_refused_by_name() {
    let (plain, peft) = (pair(QUERIES, 64, 64), peft_pair(QUERIES, 4));
    let with = |tensors: &Tensors, name: &str| [tensors.clone(), vec![(name.to_owned(), vec![64])]].concat();
    let experts = pair("model.layers.0.mlp.switch_mlp.up_proj", 64, 32);
    let cases = [
        ("q4", json!({ "fine_tune_type": "dora" }), plain.clone(), "not DoRA"),
        ("q4", json!({ "fine_tune_type": "full" }), plain.clone(), "`full`"),
        ("q4", json!({ "lora_parameters": { "alpha": 16 } }), plain.clone(), "lora_parameters.scale"),
        ("q4", of_peft("use_dora", json!(true)), peft.clone(), "not DoRA"),
        ("q4", of_peft("peft_type", json!("IA3")), peft.clone(), "IA3"),
        ("q4", of_peft("alora_invocation_tokens", json!([1])), peft.clone(), "`alora_invocation_tokens`"),
        ("q4", of_peft("use_next_years_variant", json!(true)), peft.clone(), "`use_next_years_variant`"),
        ("q4", of_peft("init_lora_weights", json!("pissa")), peft.clone(), "`pissa`"),
        ("q4", of_peft("bias", json!("all")), with(&peft, "base_model.model.lm_head.bias"), "lm_head.bias"),
        ("q4", of_mlx_lm(), with(&plain, &format!("{QUERIES}.m")), "q_proj.m`"),
        ("q4", of_mlx_lm(), plain[..1].to_vec(), "only one of its two"),
        ("q4", of_mlx_lm(), Vec::new(), "no tensors"),
        (
            "q4",
            of_mlx_lm(),
            pair(QUERIES, 128, 64),
            "128 inputs and 64 outputs, and the base's has 64 and 64",
        ),
        ("q4", of_mlx_lm(), pair("model.layers.9.mlp.up_proj", 64, 96), "no layer `model.layers.9"),
        ("q4", of_mlx_lm(), pair("model.embed_tokens", 96, 64), "embeddings"),
        ("q4", of_mlx_lm(), pair("lm_head", 64, 96), "head is its embedding"),
        ("q4", of_mlx_lm(), pair("vision_tower.fc", 64, 64), "outside the model's text layers"),
        ("q4", of_mlx_lm(), pair("model.norm", 64, 64), "not a linear layer"),
        ("qwen3_moe_q4", of_mlx_lm(), experts, "adapters on experts"),
        ("interleaved", of_mlx_lm(), plain.clone(), "GGUF's order"),
    ];
    for (tiny, config, tensors, words) in cases {
        let (adapter, base) = (adapter_folder(&config, &tensors, 1.0), base(tiny));
        let refusal = add(adapter.path(), base.path()).unwrap_err().to_string();
        assert!(refusal.contains(words), "{words}: {refusal}");
    }

    let diverged = adapter_folder(&of_mlx_lm(), &plain, f32::NAN);
    assert!(Adapter::read(diverged.path()).unwrap_err().to_string().contains("NaN"));
}

#[test]
fn pefts_matrices_are_turned_and_scaled_by_layer() {
    let outputs = "model.layers.1.self_attn.o_proj";
    let tensors = [peft_pair(QUERIES, 4), peft_pair(outputs, 16)].concat();
    for (config, scales) in [
        (of_peft("use_rslora", json!(false)), [4.0, 1.0]),
        (of_peft("use_rslora", json!(true)), [8.0, 4.0]),
        (of_peft("alpha_pattern", json!({ "_proj": 1, r"layers\.1\..*": 48 })), [4.0, 3.0]),
    ] {
        let adapter = Adapter::read(adapter_folder(&config, &tensors, 1.0).path()).unwrap();
        for (layer, scale) in [QUERIES, outputs].into_iter().zip(scales) {
            let Factors { rank, a, b, .. } = &adapter.layers[layer];
            let second = |bytes: &[u8]| f32::from_le_bytes(bytes.as_chunks().0[1]);
            assert_eq!([second(a), second(b)], [65.0, scale * (1 + rank) as f32], "{layer} of {config}");
        }
    }
}

#[test]
fn the_template_of_the_training_replaces_the_bases() {
    for (file, text, expected) in [
        (TOKENIZER_CONFIG, r#"{"chat_template":"trained"}"#, "trained"),
        (TEMPLATE_FILE, "trained", "trained"),
        (TOKENIZER_CONFIG, r#"{"eos_token":"x"}"#, "of the base"),
        ("README.md", "", "of the base"),
    ] {
        for (own_file, own) in
            [(TEMPLATE_FILE, "of the base"), (TOKENIZER_CONFIG, r#"{"chat_template":"of the base"}"#)]
        {
            let (adapter, base) = (adapter_folder(&of_mlx_lm(), &pair(QUERIES, 64, 64), 1.0), base("q4"));
            fs::write(adapter.path().join(file), text).unwrap();
            fs::write(base.path().join(own_file), own).unwrap();
            let tuned = add(adapter.path(), base.path()).unwrap();
            assert_eq!(tuned.text().unwrap().chat_template, expected, "{text} over {own_file}");
        }
    }
}
