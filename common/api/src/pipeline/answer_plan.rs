//! An answer of a request before it starts. A request with many answers starts each when another has ended.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use pomona_common::{Failure, Request, Task, TextRequest};
use tracing::{Instrument, Span};

use crate::backend::{Backend, GenerationStream};

/// An answer that is being started.
pub(crate) type Starting = BoxFuture<'static, Result<GenerationStream, Failure>>;
/// Starts an answer through the request's backend.
pub(crate) type Starter = Box<dyn Fn(AnswerPlan) -> Starting + Send + Sync>;

#[derive(Debug, Clone)]
pub(crate) struct AnswerPlan {
    pub(crate) work: Request,
    /// The prompt for clouds, or why none may answer. All answers to a prompt share it.
    pub(crate) for_clouds: Result<Arc<TextRequest>, &'static str>,
    /// The seed for other programs' servers, if the client has named one.
    pub(crate) seed: Option<u64>,
    pub(crate) is_cache_fill: bool,
    /// Prompt tokens that a key has yet to pay. The answers to one prompt share it, unless it is scored.
    pub(crate) charged_tokens: u32,
}

impl AnswerPlan {
    /// The rest of an answer that has begun, or all of it once more.
    pub(crate) fn again(&self, work: Request) -> Self {
        let for_clouds = Err("a cloud cannot continue a partial response");
        Self { work, for_clouds, is_cache_fill: false, ..self.clone() }
    }

    pub(crate) async fn start<B: Backend>(self, backend: &B) -> Result<GenerationStream, Failure> {
        self.start_either(backend, None).await
    }

    /// With `newer`, only this machine gets the plan's own request.
    pub(crate) async fn start_either<B: Backend>(
        self,
        backend: &B,
        newer: Option<Request>,
    ) -> Result<GenerationStream, Failure> {
        let Self { mut work, for_clouds, seed, .. } = self;
        let choice = work.choice;
        let own_text = |shared: &TextRequest| TextRequest { choice, seed, ..shared.clone() };
        if let Task::Forward(text) = &mut work.task {
            *text = Arc::new(own_text(text));
        }

        if self.is_cache_fill {
            backend.fill_cache(work).await
        } else {
            let text = for_clouds.map(|shared| own_text(&shared));
            let text = text.as_ref().map_err(|why| *why);
            match newer {
                Some(newer) => backend.generate_either(work, newer, text).await,
                None => backend.generate(work, text).await,
            }
        }
    }
}

pub(crate) fn starter<B: Backend>(backend: Arc<B>) -> Starter {
    // The response's body is polled outside the request's span.
    let span = Span::current();
    Box::new(move |plan| {
        let backend = backend.clone();
        Box::pin(async move { plan.start(&*backend).await }.instrument(span.clone()))
    })
}
