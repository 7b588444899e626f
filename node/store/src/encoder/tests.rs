//! Configurations in the shapes that the hub has.

use super::modules::{Sidecars, fold};
use super::tensors::is_of_bert;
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
    Sidecars {
        modules: modules.iter().map(module).collect(),
        pooling,
        ..Sidecars::default()
    }
}

fn pooled(mode: &str) -> Sidecars {
    sidecars(&["Transformer", "Pooling"], json!({ "pooling_mode": mode }))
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
    let files = Sidecars {
        tokenizer: json!({ "model_max_length": 1e30 }),
        ..pooled("cls")
    };
    let EncoderConfig {
        bert, pooling, spec, ..
    } = imported(bert(&config), &files).unwrap();
    assert_eq!((bert.unwrap().first_position, pooling), (2, Pooling::Cls));
    assert_eq!(spec.max_tokens, 8192);
    assert!(!spec.has_segments && !spec.is_normalized);
}

#[test]
fn reranker_has_a_sigmoid_unless_its_files_name_the_identity() {
    let identity = "torch.nn.modules.linear.Identity";
    let spec = |config: Value, model: Value| {
        let files = Sidecars {
            model,
            ..Sidecars::default()
        };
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
        assert_eq!((encoder.bert, encoder.pooling), (None, Pooling::Last));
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
        (sidecars(&["Pooling", "Dense"], Value::Null), "`Dense`"),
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
fn unsupported_or_contradictory_config_is_refused_by_name() {
    for (extra, word) in [
        (json!({ "position_embedding_type": "alibi" }), "alibi"),
        (json!({ "hidden_act": "relu" }), "relu"),
        (json!({ "is_decoder": true }), "is_decoder"),
        (
            json!({ "architectures": ["BertForQuestionAnswering"] }),
            "Question",
        ),
        (
            json!({ "architectures": ["BertForSequenceClassification"] }),
            "2 labels",
        ),
        (json!({ "hidden_size": 385 }), "multiple"),
        (json!({ "hidden_size": 12288 }), "12288 numbers"),
        (json!({ "num_attention_heads": 0 }), "num_attention_heads"),
        (json!({ "max_position_embeddings": 2 }), "2 tokens"),
        (json!({ "type_vocab_size": 0 }), "type_vocab_size"),
        (json!({ "layer_norm_eps": 0 }), "layer_norm_eps"),
        (json!({ "model_type": "modernbert" }), "`modernbert`"),
        (json!({ "model_type": "qwen2", "rms_norm_eps": 1e-6 }), "`qwen2`"),
    ] {
        let error = imported(bert(&extra), &pooled("mean")).unwrap_err();
        assert!(error.contains(word), "{extra}: {error}");
    }
}

#[test]
fn tensors_that_the_engine_would_ignore_are_not_of_bert() {
    assert!(is_of_bert("encoder.layer.5.output.dense.scales", 6, false));
    assert!(is_of_bert("classifier.out_proj.bias", 6, true));
    for name in [
        "encoder.layer.6.output.dense.weight",
        "encoder.layer.0.attention.self.distance_embedding.weight",
        "classifier.weight",
        "pooler.dense.lora_a",
    ] {
        assert!(!is_of_bert(name, 6, false), "{name}");
    }
}
