//! Has the start of an agent's next prompt prefilled while its person reads the answer. Templates such as Qwen 3.5's
//! drop a tool loop's reasoning at the next question, which changes the prompt from the last question on.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::future::BoxFuture;
use pomona_common::request::common_prefix;
use pomona_common::{Class, Failure, Hints, NodeId, Request, Sampling, Seek, Task, limits};
use pomona_text::Message;
use tokio::sync::Semaphore;
use tracing::Instrument;

use crate::backend::Backend;
use crate::pipeline::resolve::{Renderer, ResolvedPrompt};
use crate::request::client::is_sub_agent;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::lanes::LANES;

/// Fewest changed tokens that are worth a prewarming. An M4 prefills fewer for a 9B model within three seconds.
const MIN_CHANGED_TOKENS: usize = 512;
/// Most tokens that a template writes between an answer's text and the next question's.
const TURN_MARK_TOKENS: usize = 48;
/// Time limit for rendering a prompt and handing it over.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Bounds the conversations that a process holds for this.
static PREPARING: Semaphore = Semaphore::const_new(limits::PREWARMS);

type Sender = Box<dyn FnOnce(Request, NodeId) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync>;

/// The means to prewarm after one request.
pub(crate) struct Prewarm {
    renderer: Renderer,
    body_bytes: usize,
    send: Sender,
}

/// Whether a person's question may follow the answer, and change a tool loop.
pub(super) fn may_follow(request: &CompletionRequest, class: Class, headers: &HeaderMap) -> bool {
    let has_loop = request.messages().iter().any(|message| !message.tool_calls.is_empty());
    let is_plain_turn =
        request.choices == 1 && request.context.is_empty() && request.final_answer().is_none();
    has_loop && is_plain_turn && class != Class::Batch && !is_sub_agent(headers)
}

impl Prewarm {
    pub(super) fn new<B: Backend>(backend: Arc<B>, renderer: Renderer, body_bytes: usize) -> Self {
        let send: Sender =
            Box::new(move |request, node| Box::pin(async move { backend.prewarm(request, node).await }));
        Self { renderer, body_bytes, send }
    }

    /// Continues in the background, after `node` has answered `work` with this text.
    pub(super) fn start(self, request: &CompletionRequest, work: &Request, answer: String, node: NodeId) {
        let Ok(permit) = PREPARING.try_acquire() else {
            return;
        };
        let Self { renderer, body_bytes, send } = self;
        let (request, work) = (request.clone(), work.clone());

        let run = async move {
            let render = move || next_start(&renderer, request, work, answer);
            match LANES.run((Class::Batch, body_bytes), render).await? {
                Some(next) => send(Request { seek: Seek::At(node), ..next }, node).await,
                None => Ok(()),
            }
        };
        let bounded = async move {
            let _permit = permit;
            if let Ok(Err(failure)) = tokio::time::timeout(TIMEOUT, run).await {
                tracing::debug!(%failure, "the next prompt is not prewarmed");
            }
        };
        #[expect(clippy::disallowed_methods, reason = "outlives its response, and ends within a minute")]
        tokio::spawn(bounded.in_current_span());
    }
}

/// The request for the tokens with which any next question begins. `None` if few of those differ from the prompt of
/// `answered`, or if they do not fit the context.
fn next_start(
    renderer: &Renderer,
    mut request: CompletionRequest,
    answered: Request,
    answer: String,
) -> Option<Request> {
    let answer_tokens = renderer.count_tokens(&answer)?;
    let mut messages = renderer.messages_of(&request).to_vec();
    messages.push(Message::new("assistant", answer));
    // A format and a forced call concern only the answer that has ended.
    (request.output, request.tools.required) = (None, None);
    let with_question = |text: &str| {
        let question = Message::new("user", text);
        renderer.render(&request, &Prompt::Chat(messages.iter().cloned().chain([question]).collect()))
    };

    let ResolvedPrompt { ids, mut images, mut boundaries, .. } = with_question("a")?;
    let unchanged = common_prefix(&ids, &answered.prompt) as usize;
    if answered.prompt.len() - unchanged < MIN_CHANGED_TOKENS {
        return None;
    }
    // The last common token may join the question's first word.
    let end = (common_prefix(&ids, &with_question("b")?.ids) as usize)
        .checked_sub(1)
        .filter(|end| *end > unchanged)?;
    images.retain(|image| image.end as usize <= end);

    // A client may send the answer back in another form, so the last checkpoint lies before it.
    boundaries.retain(|position| *position as usize <= unchanged);
    boundaries.push(end.saturating_sub(answer_tokens + TURN_MARK_TOKENS).max(unchanged) as u32);
    let Hints { origin, ingress, .. } = answered.hints;
    Some(Request {
        task: Task::Prewarm,
        prompt: ids[..end].into(),
        images,
        max_tokens: 1,
        sampling: Sampling::greedy(),
        grammar: None,
        hints: Hints { boundaries, origin, ingress, ..Hints::default() },
        ..answered
    })
}
