//! Configurations in the shapes that the hub has.

use super::modules::{Sidecars, fold};
use super::*;

fn bert(extra: &Value) -> Value {
    let mut config = json!({
        "model_type": "bert", "architectures": ["BertModel"], "hidden_size": 384, "intermediate_size": 1536,
        "num_hidden_layers": 6, "num_attention_heads": 12, "vocab_size": 30522, "max_position_embeddings": 512,
    });
    for (key, value) in extra.as_object().unwrap() {
        config[key] = value.clone();
    }
    config
}

fn qwen3() -> Value {
    bert(&json!({ "model_type": "qwen3", "architectures": ["Qwen3ForCausalLM"], "rms_norm_eps": 1e-6 }))
}

fn reranker() -> Value {
    bert(&json!({ "architectures": ["BertForSequenceClassification"], "id2label": { "0": "LABEL_0" } }))
}

fn sidecars(modules: &[&str], pooling: Value) -> Sidecars {
    let module = |name: &&str| json!({ "type": format!("sentence_transformers.models.{name}") });
    Sidecars { modules: modules.iter().map(module).collect(), pooling, ..Sidecars::default() }
}

fn pooled(mode: &str) -> Sidecars {
    sidecars(&["Transformer", "Pooling"], json!({ "pooling_mode": mode }))
}

fn with_dense(config: Value) -> Sidecars {
    let mut files = sidecars(&["Transformer", "Pooling", "Dense"], json!({ "pooling_mode": "cls" }));
    files.modules[2]["path"] = "2_Dense".into();
    files.dense.insert("2_Dense".to_owned(), config);
    files
}

fn imported(config: Value, files: &Sidecars) -> Result<EncoderConfig, String> {
    let folded = fold(config, files)?.ok_or("not folded")?;
    assert_eq!(fold(folded.clone(), files), Ok(None), "folded once");
    let (config, encoder) = parse(folded.to_string().as_bytes())?;
    let encoder = encoder.ok_or("no encoder")?;
    assert_eq!(config.context, encoder.spec.max_tokens);
    Ok(encoder)
}

#[test]
fn pooling_length_and_default_prompt_come_from_the_sidecars() {
    let flags =
        json!({ "pooling_mode_cls_token": false, "pooling_mode_mean_tokens": true, "include_prompt": true });
    let files = Sidecars {
        transformer: json!({ "max_seq_length": 256, "do_lower_case": true }),
        tokenizer: json!({ "model_max_length": 128 }),
        model: json!({ "prompts": { "query": "query: " }, "default_prompt_name": "query" }),
        ..sidecars(&["Transformer", "Pooling", "Normalize"], flags)
    };
    let encoder = imported(bert(&json!({})), &files).unwrap();
    assert_eq!(encoder.pooling, Pooling::Mean);
    let expected = EncoderSpec {
        task: ModelTask::Embedding,
        width: 384,
        max_tokens: 256,
        is_normalized: true,
        has_sigmoid: false,
        has_segments: true,
        lowercase: true,
        prefix: "query: ".into(),
        asks_yes_no: false,
    };
    assert_eq!(encoder.spec, expected);
}

#[test]
fn xlm_roberta_counts_positions_from_behind_its_padding() {
    let config = json!({
        "model_type": "xlm-roberta", "max_position_embeddings": 8194, "pad_token_id": 1, "type_vocab_size": 1,
    });
    let files = Sidecars { tokenizer: json!({ "model_max_length": 1e30 }), ..pooled("cls") };
    let EncoderConfig { bidirectional, pooling, spec, .. } = imported(bert(&config), &files).unwrap();
    let table = bidirectional.unwrap().position_table.unwrap();
    assert_eq!((table.first, pooling), (2, Pooling::Cls));
    assert_eq!(spec.max_tokens, 8192);
    assert!(!spec.has_segments && !spec.is_normalized);
}

#[test]
fn reranker_has_a_sigmoid_unless_its_files_name_the_identity() {
    let identity = "torch.nn.modules.linear.Identity";
    let spec = |config: Value, model: Value| {
        let files = Sidecars { model, ..Sidecars::default() };
        imported(config, &files).unwrap().spec
    };
    let usual = spec(reranker(), Value::Null);
    assert_eq!((usual.task, usual.width), (ModelTask::Rerank, 1));
    assert!(usual.has_sigmoid);
    assert!(!spec(reranker(), json!({ "activation_fn": identity })).has_sigmoid);
    for (key, value) in [
        ("sbert_ce_default_activation_function", json!(identity)),
        ("sentence_transformers", json!({ "activation_fn": identity })),
    ] {
        let mut config = reranker();
        config[key] = value;
        assert!(!spec(config, Value::Null).has_sigmoid, "{key}");
    }
}

#[test]
fn modules_make_qwen3_an_embedder_only_with_pooling() {
    for pooling in [json!({ "pooling_mode_lasttoken": true }), Value::Null] {
        let encoder = imported(qwen3(), &sidecars(&["Transformer", "Pooling"], pooling)).unwrap();
        assert_eq!((encoder.bidirectional, encoder.pooling), (None, Pooling::Last));
    }
    for modules in [&[][..], &["Transformer", "LogitScore"]] {
        assert_eq!(fold(qwen3(), &sidecars(modules, Value::Null)), Ok(None));
    }
    assert_eq!(parse(qwen3().to_string().as_bytes()).unwrap().1, None);
}

#[test]
fn unsupported_sidecars_are_refused_by_name() {
    let both = json!({ "pooling_mode_cls_token": true, "pooling_mode_mean_tokens": true });
    let without_prompt = Sidecars {
        model: json!({ "prompts": { "q": "query: " }, "default_prompt_name": "q" }),
        ..sidecars(&["Pooling"], json!({ "include_prompt": false }))
    };
    for (files, word) in [
        (sidecars(&["Pooling", "LayerNorm"], Value::Null), "`LayerNorm`"),
        (sidecars(&["Pooling", "Normalize", "Dense"], Value::Null), "right after"),
        (sidecars(&["Pooling", "Dense"], json!({ "pooling_mode": "cls" })), "config.json is missing"),
        (with_dense(json!({ "activation_function": "torch.nn.ReLU" })), "`ReLU`"),
        (with_dense(json!({ "use_residual": true })), "use_residual"),
        (with_dense(json!({ "out_features": 0 })), "out_features"),
        (sidecars(&["Pooling"], Value::Null), "1_Pooling/config.json"),
        (sidecars(&["Pooling"], both), "cls_token+mean_tokens"),
        (pooled("max"), "`max`"),
        (without_prompt, "include_prompt"),
        (Sidecars::default(), "modules.json"),
    ] {
        let error = imported(bert(&json!({})), &files).unwrap_err();
        assert!(error.contains(word), "{error}");
    }
}

#[test]
fn a_conversion_without_its_pooling_is_refused_unless_its_family_has_only_one() {
    let files = sidecars(&["Transformer", "Pooling"], Value::Null);
    for family in ["modernbert", "nomic_bert"] {
        let config = bert(&json!({ "model_type": family, "classifier_pooling": "mean" }));
        assert!(fold(config, &files).unwrap_err().contains("1_Pooling/config.json"), "{family}");
    }
    assert!(fold(qwen3(), &files).is_ok());
}

#[test]
fn unsupported_or_contradictory_config_is_refused_by_name() {
    for (extra, word) in [
        (json!({ "position_embedding_type": "alibi" }), "alibi"),
        (json!({ "hidden_act": "relu" }), "relu"),
        (json!({ "is_decoder": true }), "is_decoder"),
        (json!({ "architectures": ["BertForQuestionAnswering"] }), "Question"),
        (json!({ "architectures": ["BertForSequenceClassification"] }), "2 labels"),
        (json!({ "hidden_size": 385 }), "multiple"),
        (json!({ "hidden_size": 12288 }), "12288 numbers"),
        (json!({ "num_attention_heads": 0 }), "num_attention_heads"),
        (json!({ "max_position_embeddings": 2 }), "2 tokens"),
        (json!({ "type_vocab_size": 0 }), "type_vocab_size"),
        (json!({ "layer_norm_eps": 0 }), "layer_norm_eps"),
        (json!({ "model_type": "distilbert" }), "`distilbert`"),
        (json!({ "model_type": "qwen2", "rms_norm_eps": 1e-6 }), "`qwen2`"),
    ] {
        let error = imported(bert(&extra), &pooled("mean")).unwrap_err();
        assert!(error.contains(word), "{extra}: {error}");
    }
}

#[test]
fn tensors_that_the_engine_would_ignore_are_not_taken() {
    let takes = |config: Value, name: &str| imported(config, &pooled("mean")).unwrap().takes(name, 6);
    assert_eq!(takes(bert(&json!({})), "encoder.layer.5.output.dense.scales"), Some(true));
    assert_eq!(takes(reranker(), "classifier.out_proj.bias"), Some(true));
    for name in [
        "encoder.layer.6.output.dense.weight",
        "encoder.layer.0.attention.self.distance_embedding.weight",
        "encoder.relative_attention_bias.weight",
        "classifier.weight",
        "dense.0.weight",
        "pooler.dense.lora_a",
    ] {
        assert_eq!(takes(bert(&json!({})), name), Some(false), "{name}");
    }
}

#[test]
fn older_releases_find_no_pooling_in_a_model_with_dense_modules() {
    let files = with_dense(json!({ "out_features": 128 }));
    let folded = fold(bert(&json!({})), &files).unwrap().unwrap();
    assert_eq!(folded[SECTION]["pooling"], Value::Null);
    let encoder = imported(bert(&json!({})), &files).unwrap();
    assert_eq!((encoder.pooling, encoder.spec.width), (Pooling::Cls, 128));
}

#[test]
fn named_prompts_leave_the_template_of_a_model_that_older_releases_run() {
    let files = Sidecars { model: json!({ "prompts": { "query": "query: " } }), ..pooled("mean") };
    for (model_type, has_prompts) in [("bert", false), ("mpnet", true)] {
        let encoder = imported(bert(&json!({ "model_type": model_type })), &files).unwrap();
        let template = encoder.as_template();
        assert_eq!(template != encoder.spec.as_template(), has_prompts, "{template}");
        assert_eq!(EncoderSpec::of_template(&template), Some(encoder.spec));
    }
}

#[test]
fn nomic_is_read_from_the_keys_of_its_makers() {
    let config = json!({
        "model_type": "nomic_bert", "activation_function": "swiglu", "n_embd": 768, "n_head": 12, "n_inner": 3072,
        "n_layer": 12, "n_positions": 8192, "layer_norm_epsilon": 1e-6, "rotary_emb_base": 2000,
        "rotary_emb_fraction": 1.0, "rotary_scaling_factor": 2, "scale_attn_weights": true, "vocab_size": 30528,
    });
    let config = bert_shape(config.to_string().as_bytes()).unwrap().unwrap();
    assert_eq!((config.num_hidden_layers, config.head_dim, config.context), (12, 64, 2048));
    assert_eq!((config.rope_theta, config.rms_norm_eps), (2000.0, 1e-6));
}

#[test]
fn modernbert_is_read_from_the_keys_of_older_releases() {
    let config = bert(&json!({
        "model_type": "modernbert", "global_attn_every_n_layers": 3, "global_rope_theta": 80_000.0,
        "local_attention": 128, "local_rope_theta": 20_000.0, "position_embedding_type": "absolute",
    }));
    let config = bert_shape(config.to_string().as_bytes()).unwrap().unwrap();
    let has_window = [0, 1, 2, 3].map(|layer| config.layer_kind(layer).window().is_some());
    assert_eq!(has_window, [false, true, true, false]);
    let window = config.window().unwrap();
    assert_eq!((window.tokens, window.rope_theta, config.rope_theta), (128, Some(20_000.0), 80_000.0));
}

#[test]
fn keys_that_would_change_the_vectors_are_refused_before_the_download() {
    for (model_type, key, value) in [
        ("nomic_bert", "moe_every_n_layers", json!(2)),
        ("nomic_bert", "prenorm", json!(true)),
        ("nomic_bert", "rotary_emb_fraction", json!(0.5)),
        ("nomic_bert", "activation_function", json!("gelu")),
        ("modernbert", "classifier_pooling", json!("max")),
        ("modernbert", "attention_multiplier", json!(0.5)),
        ("mpnet", "relative_attention_num_buckets", json!(64)),
        ("gemma3_text", "attn_logit_softcapping", json!(50.0)),
    ] {
        let mut config = bert(&json!({ "model_type": model_type }));
        if model_type == "gemma3_text" {
            config["use_bidirectional_attention"] = true.into();
        }
        crate::preflight::of_config(config.to_string().as_bytes()).unwrap();
        config[key] = value;
        let refusal = crate::preflight::of_config(config.to_string().as_bytes()).unwrap_err();
        assert!(refusal.contains(key), "{key}: {refusal}");
    }
}
