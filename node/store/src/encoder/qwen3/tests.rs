//! The signs that tell Qwen3's three kinds of models apart.

use pomona_common::ModelTask::{self, Chat, Embedding, Rerank};

use super::*;
use crate::encoder::{EncoderConfig, parse};

struct Model {
    config: Value,
    files: Sidecars,
    tokenizer: Value,
    template: String,
    provenance: Provenance,
}

/// A chat model, as `mlx_lm convert` writes it.
fn model(source: &str, name: &str) -> Model {
    Model {
        config: json!({
            "model_type": "qwen3", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1,
            "num_attention_heads": 1, "vocab_size": 320, "rms_norm_eps": 1e-6, "max_position_embeddings": 4096,
            "tie_word_embeddings": false,
        }),
        files: Sidecars {
            tokenizer: json!({ "eos_token": "<|im_end|>", "model_max_length": 512 }),
            ..Sidecars::default()
        },
        tokenizer: json!({
            "added_tokens": [{ "id": 9, "content": END_OF_TEXT }],
            "post_processor": { "type": "ByteLevel" },
            "model": { "vocab": { "no": 2, "yes": 7 } },
        }),
        template: "{% set last_query_index = 0 %}".to_owned(),
        provenance: Provenance { sources: vec![source.to_owned()], name: name.to_owned() },
    }
}

impl Model {
    fn appending(mut self) -> Self {
        self.tokenizer["post_processor"] =
            json!({ "type": "Sequence", "processors": [{ "type": "ByteLevel" }, appending(9)] });
        self
    }

    fn with_vocab(mut self, vocab: u64) -> Self {
        self.config["vocab_size"] = vocab.into();
        self
    }

    fn with_eos(mut self, eos: &str) -> Self {
        self.files.tokenizer["eos_token"] = eos.into();
        self
    }

    fn with_template(mut self, template: &str) -> Self {
        self.template = template.to_owned();
        self
    }

    fn with_logit_score(mut self) -> Self {
        self.files.modules = json!([{ "type": "base.Transformer" }, { "type": "modules.LogitScore" }]);
        self
    }

    fn recognize(&self) -> Result<Option<Recognized>, String> {
        let candidate = Candidate {
            config: &self.config,
            files: &self.files,
            tokenizer: &self.tokenizer,
            template: &self.template,
            provenance: &self.provenance,
        };
        candidate.recognize()
    }

    fn encoder(&self) -> Option<EncoderConfig> {
        let config = self.recognize().unwrap()?.config;
        assert!(!is_candidate(&config), "recognised once");
        parse(config.to_string().as_bytes()).unwrap().1
    }

    fn task(&self) -> ModelTask {
        self.encoder().map_or(Chat, |encoder| encoder.spec.task)
    }
}

#[test]
fn task_follows_the_files_and_the_source_before_the_given_name() {
    let plain = || model("mlx_model", "m");
    let embedder = || model("Qwen/Qwen3-Embedding-4B", "m");
    let cases = [
        (plain(), Chat),
        (plain().with_vocab(151_669), Chat),
        (plain().appending().with_eos(END_OF_TEXT), Chat),
        (embedder(), Chat),
        (model("Qwen3-8B", "Qwen3-Embedding").with_vocab(151_669), Chat),
        (model("Qwen3-8B", "Qwen3-Reranker").with_vocab(CHAT_VOCAB), Chat),
        (model("Qwen3-4B-listwise-rerank", "reranker"), Chat),
        (plain().appending(), Embedding),
        (plain().appending().with_eos(END_OF_TEXT).with_vocab(151_665), Embedding),
        (embedder().appending().with_eos(END_OF_TEXT), Embedding),
        (embedder().with_vocab(151_665), Embedding),
        (model("mlx_model", "Qwen3-Reranker").appending(), Embedding),
        (model("mlx-community/Qwen3-Reranker-0.6B-4bit", "m"), Rerank),
        (model("qwen3_reranker_8b", "m").appending(), Rerank),
        (model("mlx_model", "qwen3-reranker"), Rerank),
        (plain().with_template(RERANKER_QUESTION), Rerank),
        (plain().with_logit_score(), Rerank),
    ];
    for (index, (model, task)) in cases.iter().enumerate() {
        assert_eq!(model.task(), *task, "case {index}");
    }
}

#[test]
fn converted_embedder_has_the_settings_and_the_last_token_of_the_original() {
    let recent = model("m", "m").appending();
    let EncoderConfig { pooling, spec, .. } = recent.encoder().unwrap();
    assert_eq!((pooling, spec.is_normalized, spec.max_tokens), (Pooling::Last, true, 512));
    assert_eq!(recent.recognize().unwrap().unwrap().tokenizer, None);

    let first = model("Qwen3-Embedding-0.6B", "m").with_vocab(151_669);
    let tokenizer = first.recognize().unwrap().unwrap().tokenizer.unwrap();
    assert_eq!(tokenizer["post_processor"]["special_tokens"][END_OF_TEXT]["ids"], json!([9]));
    assert_eq!(tokenizer["model"], first.tokenizer["model"]);
}

#[test]
fn reranker_keeps_its_head_and_gives_a_probability() {
    let mut reranker = model("Qwen3-Reranker", "m");
    let config = reranker.recognize().unwrap().unwrap().config;
    let (decoder, encoder) = parse(config.to_string().as_bytes()).unwrap();
    let EncoderConfig { yes_no, spec, .. } = encoder.unwrap();
    assert_eq!((decoder.tie_word_embeddings, yes_no), (Some(false), Some([7, 2])));
    assert_eq!((spec.width, spec.prefix.as_str()), (1, DEFAULT_INSTRUCTION));

    reranker.files.model =
        json!({ "activation_fn": "Identity", "default_prompt_name": "q", "prompts": { "q": "Find code" } });
    let spec = reranker.encoder().unwrap().spec;
    assert!(spec.has_sigmoid && spec.asks_yes_no);
    assert_eq!(spec.prefix, "Find code");
}

#[test]
fn reranker_that_would_be_scored_wrongly_is_refused() {
    let other = model("m", "m").with_logit_score().with_template("{% if role == 'query' %}");
    assert!(other.recognize().unwrap_err().contains("another prompt"));

    let mut wordless = model("Qwen3-Reranker", "m");
    wordless.tokenizer["model"]["vocab"] = json!({ "no": 2 });
    assert!(wordless.recognize().unwrap_err().contains("`yes`"));

    let small = model("Qwen3-Reranker", "m").with_vocab(7);
    let config = small.recognize().unwrap().unwrap().config;
    assert!(parse(config.to_string().as_bytes()).unwrap_err().contains("`yes` and `no`"));
}
