//! The parts of requests up to 0.3.0. Their fields and variants are positional, and never change.

use std::sync::Arc;

use pomona_common::{
    Class, ClassReason, Encoding, Failure, Hints, KeyId, ModelDigests, ModelName, NodeId, Pools, Request,
    RequestId, Sampling, Seek, Task, TextPrompt, TextRequest,
};
use serde::{Deserialize, Serialize};

use crate::error::{WireError, too_old_for_task, unreadable};

#[derive(Serialize, Deserialize)]
pub(super) struct Generation {
    id: RequestId,
    choice: u32,
    model: ModelName,
    digests: ModelDigests,
    class: Class,
    class_reason: ClassReason,
    prompt: Arc<[u32]>,
    resume: Vec<u32>,
    max_tokens: u32,
    stop_tokens: Vec<u32>,
    #[serde(with = "SamplingShape")]
    sampling: Sampling,
    cache_salt: u64,
}

/// A part of a request that is sent beside its generation.
#[derive(Serialize, Deserialize)]
pub(super) enum Extension {
    Pools(Pools),
    Text(Box<Text>),
    Better,
    Grammar(Arc<str>),
    /// The body of the `Text` before it, and whether it is needed.
    Body(Arc<str>, bool),
    ScoresPrompt,
    Boundaries(Vec<u32>),
    Encoding(Arc<Encoding>),
    KvSource(NodeId),
    /// Refines the `Better` before it.
    Seek(SeekShape),
}

#[derive(Serialize, Deserialize)]
pub(super) enum SeekShape {
    Any,
    Better,
    WarmUp { max_tokens: u32, node: Option<NodeId> },
    At(NodeId),
}

/// A text request without its body.
#[derive(Serialize, Deserialize)]
pub(super) struct Text(#[serde(with = "TextShape")] pub(super) TextRequest);

#[derive(Serialize, Deserialize)]
#[serde(remote = "TextRequest")]
struct TextShape {
    request: RequestId,
    choice: u32,
    model: ModelName,
    digests: ModelDigests,
    class: Class,
    key: Option<KeyId>,
    pools: Pools,
    prompt: TextPrompt,
    prompt_tokens: u32,
    max_tokens: u32,
    stops: Vec<String>,
    temperature: f32,
    top_p: f32,
    presence_penalty: f32,
    frequency_penalty: f32,
    seed: Option<u64>,
    #[serde(skip)]
    body: Option<Arc<str>>,
    #[serde(skip)]
    needs_body: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Sampling")]
struct SamplingShape {
    temperature: f32,
    top_p: f32,
    top_k: u32,
    min_p: f32,
    repetition_penalty: f32,
    presence_penalty: f32,
    frequency_penalty: f32,
    logit_bias: Vec<(u32, f32)>,
    seed: u64,
    top_logprobs: Option<u32>,
}

impl Generation {
    /// The part of a request that every release knows.
    ///
    /// # Errors
    /// The request has a need that no release knows.
    pub(super) fn of(request: &Request) -> Result<Self, WireError> {
        // Without `..` and `_`, so that a new field or task does not compile until it is decided here.
        let Request {
            id,
            choice,
            model,
            digests,
            class,
            class_reason,
            task,
            prompt,
            images,
            resume,
            max_tokens,
            stop_tokens,
            sampling,
            cache_salt,
            grammar: _,
            pools: _,
            seek: _,
            hints: _,
        } = request.clone();
        if !images.is_empty() {
            return Err(WireError::refused(Failure::too_old_for_images(&model, &[])));
        }
        match task {
            Task::Generate | Task::Score | Task::Encode(_) | Task::Forward(_) => {}
            Task::WarmUp { .. } | Task::Canary => {}
            Task::Copy { .. } | Task::Stage(_) => {
                return Err(WireError::refused(too_old_for_task(&model, &task)));
            }
        }
        Ok(Self {
            id,
            choice,
            model,
            digests,
            class,
            class_reason,
            prompt,
            resume,
            max_tokens,
            stop_tokens,
            sampling,
            cache_salt,
        })
    }

    /// Joins a generation and the parts beside it.
    ///
    /// # Errors
    /// The parts contradict each other.
    pub(super) fn into_request(self, extensions: Vec<Extension>) -> Result<Request, WireError> {
        let mut request = Request {
            task: self.implied_task(),
            id: self.id,
            choice: self.choice,
            digests: self.digests,
            class: self.class,
            class_reason: self.class_reason,
            prompt: self.prompt,
            resume: self.resume,
            max_tokens: self.max_tokens,
            // Releases express `ignore_eos` only as a lack of stop tokens.
            hints: Hints { loop_guard: !self.stop_tokens.is_empty(), ..Hints::default() },
            stop_tokens: self.stop_tokens,
            sampling: self.sampling,
            cache_salt: self.cache_salt,
            ..Request::new(self.model)
        };
        for extension in extensions {
            extend(&mut request, extension)?;
        }
        request.limit_hints();
        Ok(request)
    }

    /// The task unless an extension names one.
    fn implied_task(&self) -> Task {
        if self.class_reason == ClassReason::Canary {
            return Task::Canary;
        }
        // A coordinator or node of 0.3.0 or older passes a warm-up on as a begun answer with one token left.
        let max_tokens = self.max_tokens;
        if !self.resume.is_empty() && max_tokens as usize == self.resume.len() + 1 {
            return Task::WarmUp { max_tokens };
        }
        Task::Generate
    }
}

fn extend(request: &mut Request, extension: Extension) -> Result<(), WireError> {
    match (extension, &mut request.task) {
        (Extension::Text(_), Task::Encode(_)) | (Extension::Encoding(_), Task::Forward(_)) => {
            return Err(WireError::refused(unreadable("it has both text and an encoding")));
        }
        (Extension::Text(text), task) => *task = Task::Forward(Arc::new(text.0)),
        (Extension::Body(body, is_needed), Task::Forward(text)) => {
            let text = Arc::make_mut(text);
            text.body = Some(body);
            text.needs_body = is_needed;
        }
        (Extension::Body(..), _) | (Extension::ScoresPrompt, Task::Forward(_) | Task::Encode(_)) => {}
        (Extension::ScoresPrompt, task) => *task = Task::Score,
        (Extension::Encoding(encoding), task) => *task = Task::Encode(encoding),
        (Extension::Better, _) => set_seek(request, SeekShape::Better),
        (Extension::Seek(seek), _) => set_seek(request, seek),
        (Extension::Pools(pools), _) => request.pools = pools,
        (Extension::Grammar(grammar), _) => request.grammar = Some(grammar),
        (Extension::Boundaries(boundaries), _) => request.hints.boundaries = boundaries,
        (Extension::KvSource(node), _) => request.hints.kv_source = Some(node),
    }
    Ok(())
}

fn set_seek(request: &mut Request, seek: SeekShape) {
    // A request that seeks a target says itself whether it is a warm-up.
    if request.task.is_warm_up() {
        request.task = Task::Generate;
    }
    request.seek = match seek {
        SeekShape::Any => Seek::Any,
        SeekShape::Better => Seek::Better,
        SeekShape::At(node) => Seek::At(node),
        SeekShape::WarmUp { max_tokens, node } => {
            if request.task == Task::Generate {
                request.task = Task::WarmUp { max_tokens };
            }
            node.map_or(Seek::Better, Seek::At)
        }
    };
}
