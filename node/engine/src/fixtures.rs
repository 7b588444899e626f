//! Tiny models, requests and collected answers. The programs in `tests/` include this file too, so it imports nothing
//! from this crate.
#![allow(dead_code, reason = "each test program uses a part")]

use std::path::{Path, PathBuf};

use pomona_common::protocol::engine::DiskCacheSettings;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{ClassReason, Failure, FinishReason, ModelName, Request, Reuse, Sampling};

/// Tiny models whose caches, moves and drafts are tested only in long runs.
pub(crate) const FURTHER_FAMILIES: &[&str] = &[
    "granite_q4",
    "muse_glimmer_q4",
    "laguna_q4",
    "flint_q4",
    "lfm2_moe_q4",
    "nemotron_q4",
    "ling3_q4",
    "ling2_q4",
    "glm4_moe_lite_q4",
    "bonsai2_q2",
    "qwen4_moe_q4",
];

/// The name under which tests load a model.
pub(crate) fn model_name() -> ModelName {
    "tiny".parse().unwrap()
}

/// The folder of a model that `make_tiny.py` made.
pub(crate) fn tiny_path(tiny: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tiny").join(tiny)
}

/// A copy of a tiny model with a context of 8,192 tokens, in which the rings of its windows wrap.
pub(crate) fn with_long_context(tiny: &str) -> tempfile::TempDir {
    let source = tiny_path(tiny);
    let folder = tempfile::tempdir().unwrap();
    std::fs::copy(source.join("model.safetensors"), folder.path().join("model.safetensors")).unwrap();
    let config = std::fs::read(source.join("config.json")).unwrap();
    let mut config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    config["max_position_embeddings"] = 8192.into();
    if let Some(text) = config.get_mut("text_config") {
        text["max_position_embeddings"] = 8192.into();
    }
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    folder
}

/// A request for 32 tokens whose class is the default, as an agent's is.
pub(crate) fn request(prompt: &[u32], sampling: Sampling) -> Request {
    Request {
        prompt: prompt.into(),
        max_tokens: 32,
        class_reason: ClassReason::Default,
        sampling,
        ..Request::new(model_name())
    }
}

/// The settings that give these salts a disk cache in `folder`, without limits that a test reaches.
pub(crate) fn disk_cache(folder: &Path, scopes: &[u64]) -> DiskCacheSettings {
    DiskCacheSettings {
        folder: folder.display().to_string(),
        secret: [7; 32],
        max_bytes: 1 << 30,
        min_free_bytes: 0,
        max_age_s: 3600,
        daily_write_bytes: 1 << 30,
        scopes: scopes.iter().copied().collect(),
    }
}

/// The sum of a sequence's events.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    /// With those that it was resumed from.
    pub(crate) tokens: Vec<u32>,
    pub(crate) logprobs: Vec<f32>,
    pub(crate) reuse: Reuse,
    pub(crate) cached: u32,
    pub(crate) completion_tokens: u32,
    pub(crate) finish_reason: Option<FinishReason>,
    /// The cause of a step that failed twice.
    pub(crate) failure: Option<String>,
}

impl Answer {
    /// The answer to a request before its first event.
    pub(crate) fn begin(request: &Request) -> Self {
        Self { tokens: request.resume.clone(), ..Self::default() }
    }

    /// Adds an event. Panics at a gap between chunks, and at any failure but that of a step.
    pub(crate) fn note(&mut self, event: GenerationEvent) {
        match event {
            GenerationEvent::Chunk(chunk) => {
                assert_eq!(chunk.position as usize, self.tokens.len());
                self.tokens.extend(chunk.tokens);
                self.logprobs.extend(chunk.logprobs.iter().map(|token| token.logprob));
            }
            GenerationEvent::Reuse(reuse) => self.reuse = reuse,
            GenerationEvent::Finished { reason, accounting } => {
                self.cached = accounting.cached_tokens;
                self.completion_tokens = accounting.completion_tokens;
                self.finish_reason = Some(reason);
            }
            GenerationEvent::Failed(Failure::StepFailed { detail }) => self.failure = Some(detail),
            GenerationEvent::Failed(failure) => panic!("{failure:?}"),
            _ => {}
        }
    }

    pub(crate) fn assert_equals(&self, want: &Self, case: &str) {
        assert_eq!((&self.tokens, &self.failure), (&want.tokens, &None), "{case}");
        assert_eq!(self.logprobs.len(), want.logprobs.len(), "{case}");
        let mut logprobs = self.logprobs.iter().zip(&want.logprobs);
        assert!(logprobs.all(|(a, b)| (a - b).abs() < 2e-3), "{case}: {self:?}, {want:?}");
    }

    pub(crate) fn has_right_and_wrong_drafts(&self) -> bool {
        (1..self.reuse.drafted_tokens).contains(&self.reuse.accepted_tokens)
    }
}

/// The biases and penalties of a position, token by token, as the reference for those of the device.
pub(crate) fn apply_penalties(logits: &mut [f32], sampling: &Sampling, prompt: &[u32], answer: &[u32]) {
    for (token, logit) in (0..).zip(logits) {
        let biases = sampling.logit_bias.iter().filter(|(biased, _)| *biased == token);
        *logit += biases.map(|(_, bias)| bias).sum::<f32>();

        let count = answer.iter().filter(|other| **other == token).count();
        if count > 0 || prompt.contains(&token) {
            let penalty = sampling.repetition_penalty;
            *logit = if *logit > 0.0 { *logit / penalty } else { *logit * penalty };
        }
        if count > 0 {
            *logit -= sampling.presence_penalty + sampling.frequency_penalty * count as f32;
        }
    }
}
