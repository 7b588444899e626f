//! Describes how a sequence uses the prefix cache, depending on its request's task (generation, embedding and so on).

use pomona_common::{CacheScope, ModelName, Request, Task};

use crate::image_span::ImageSpan;
use crate::kv_cache::Prompt;

/// How a sequence uses the prefix cache. The default suits an ordinary generation request.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Caching {
    /// Only sequences with the same scope share prefixes.
    pub scope: CacheScope,
    /// Lengths of the prompt's prefixes that later prompts are expected to share, such as the system prompt. See
    /// [`pomona_common::Hints::boundaries`].
    pub boundaries: Vec<u32>,
    /// See [`pomona_common::Hints::is_first_turn`].
    pub is_first_turn: bool,
    /// See [`pomona_common::Hints::has_long_question`].
    pub has_long_question: bool,
    /// The images of the prompt, in order.
    pub images: Vec<ImageSpan>,
    /// Whether every position of the prompt is computed, even if it is cached.
    pub computes_whole_prompt: bool,
    pub follow_up: FollowUp,
    /// See [`pomona_common::Hints::stays_off_disk`].
    pub stays_off_disk: bool,
}

/// Whether a later prompt will continue a sequence, and so whether its KV is worth keeping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FollowUp {
    /// A later prompt may continue the sequence. The scheduler decides whether to keep the KV, based on the sequence's
    /// priority class and the prefix that it shares with other prompts.
    #[default]
    Possible,
    /// The sequence is a warm-up request, which runs only to put its KV in the prefix cache.
    Certain,
    /// The sequence is the start of a prompt that may come, and runs only while the engine is idle.
    Expected,
    /// The sequence is not part of a conversation, so its KV is dropped.
    Never,
}

impl Caching {
    /// Derives the cache settings from a request's task and hints.
    pub fn of(request: &Request) -> Self {
        let follow_up = match request.task {
            Task::Generate | Task::Score => FollowUp::Possible,
            Task::WarmUp { .. } => FollowUp::Certain,
            Task::Prewarm => FollowUp::Expected,
            // An embedding request packs several inputs into one prompt, so no other prompt can reuse its KV.
            Task::Encode(_) | Task::Forward(_) | Task::Canary | Task::Copy { .. } | Task::Stage(_) => {
                FollowUp::Never
            }
        };
        let span = |image| ImageSpan::of(image, &request.prompt);
        Self {
            scope: request.cache_scope(),
            boundaries: request.hints.boundaries.clone(),
            is_first_turn: request.hints.is_first_turn,
            has_long_question: request.hints.has_long_question,
            images: request.images.iter().map(span).collect(),
            computes_whole_prompt: !request.task.reads_cache(),
            follow_up,
            stays_off_disk: request.hints.stays_off_disk,
        }
    }

    pub(crate) fn is_one_off(&self) -> bool {
        self.follow_up == FollowUp::Never
    }

    pub(crate) fn is_prewarm(&self) -> bool {
        self.follow_up == FollowUp::Expected
    }

    pub(crate) fn prompt<'a>(&'a self, model: &'a ModelName, tokens: &'a [u32]) -> Prompt<'a> {
        Prompt {
            model,
            scope: self.scope,
            tokens,
            boundaries: &self.boundaries,
            has_long_question: self.has_long_question,
            images: &self.images,
            reads_cache: !self.computes_whole_prompt,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pomona_common::Encoding;

    use super::*;

    #[test]
    fn the_task_decides_what_is_read_and_kept() {
        let encoding = Arc::new(Encoding { inputs: Vec::new() });
        for (task, computes_whole_prompt, follow_up) in [
            (Task::Generate, false, FollowUp::Possible),
            (Task::Score, true, FollowUp::Possible),
            (Task::Encode(encoding), true, FollowUp::Never),
            (Task::WarmUp { max_tokens: 100 }, false, FollowUp::Certain),
            (Task::Prewarm, false, FollowUp::Expected),
            (Task::Canary, false, FollowUp::Never),
        ] {
            let request = Request { task, ..Request::new("m".parse().unwrap()) };
            let expected = Caching { computes_whole_prompt, follow_up, ..Caching::default() };
            assert_eq!(Caching::of(&request), expected, "{}", request.task.name());
        }
    }
}
