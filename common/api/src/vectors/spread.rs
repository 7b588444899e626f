//! Runs the parts of a request, several at once, so that routing spreads them over the machines.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use pomona_common::protocol::stall::StallDetector;
use pomona_common::{
    Accounting, AnswerPlace, Class, Energy, Failure, GenerationEvent, Request, Task, Vectors, limits,
};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::parts::Part;
use super::window::Window;
use crate::backend::{Backend, GenerationStream, NO_CLOUD_FOR_VECTORS};
use crate::pipeline::answers::REFUSAL_DELAY;
use crate::pipeline::answers::deadline::Deadline;
use crate::telemetry::usage::Tally;

/// Longest pause before a refused part is sent again, whatever the refusal suggests.
const MAX_RETRY_PAUSE_S: u32 = 5;

/// What all parts of a request share.
#[derive(Clone)]
pub(super) struct PartTemplate {
    pub(super) request: Request,
    /// Whether the batch class is only a guess, and the key allows background work.
    pub(super) may_be_background: bool,
}

pub(super) struct Spread<'a, B> {
    backend: &'a B,
    template: PartTemplate,
    parts: &'a [Part],
    width: u32,
    /// When the request began, or its latest part finished.
    last_progress: Mutex<Instant>,
    window: Mutex<Window>,
    /// Signals that a machine has accepted a part, which may widen the window.
    accepted: Notify,
}

struct FinishedPart {
    number: usize,
    vectors: Vectors,
    accounting: Accounting,
    energy: Option<Energy>,
}

impl<'a, B: Backend> Spread<'a, B> {
    pub(super) fn new(backend: &'a B, template: PartTemplate, parts: &'a [Part], width: u32) -> Self {
        Self {
            backend,
            window: Mutex::new(Window::new(template.request.class)),
            accepted: Notify::new(),
            template,
            parts,
            width,
            last_progress: Mutex::new(Instant::now()),
        }
    }

    /// Returns when a target has accepted the part, with the class in which it runs.
    pub(super) async fn start(&self, number: usize) -> Result<(GenerationStream, Class), Failure> {
        let part = &self.parts[number];
        loop {
            let mut request = Request {
                choice: number as u32,
                prompt: part.prompt.clone(),
                task: Task::Encode(part.encoding.clone()),
                ..self.template.request.clone()
            };
            request.hints.place = if number > 0 { AnswerPlace::Later } else { AnswerPlace::First };

            match self.send(request).await {
                Ok((stream, class)) => {
                    self.window.lock().note_accepted(stream.source.node());
                    self.accepted.notify_one();
                    return Ok((stream, class));
                }
                Err(failure) => self.wait_to_retry(failure).await?,
            }
        }
    }

    async fn send(&self, request: Request) -> Result<(GenerationStream, Class), Failure> {
        if self.template.may_be_background {
            return Box::pin(self.backend.start_guessed_batch(request)).await;
        }

        let class = request.class;
        Ok((Box::pin(self.backend.generate(request, Err(NO_CLOUD_FOR_VECTORS))).await?, class))
    }

    /// One row for each input, in the request's order. `first` is the started part 0. An error cancels all parts.
    pub(super) async fn run(&self, first: GenerationStream, tally: &Tally) -> Result<Vec<Vec<f32>>, Failure> {
        let inputs: usize = self.parts.iter().map(|part| part.indices.len()).sum();
        let mut rows = vec![Vec::new(); inputs];
        let mut running = FuturesUnordered::new();
        running.push(self.run_part(0, Some(first)));
        let mut waiting = 1..self.parts.len();
        loop {
            let room = self.window.lock().size() - running.len();
            for number in waiting.by_ref().take(room) {
                running.push(self.run_part(number, None));
            }
            let finished = tokio::select! {
                finished = running.next() => finished,
                () = self.accepted.notified() => continue,
            };
            let Some(finished) = finished else {
                return Ok(rows);
            };
            let finished = finished?;
            *self.last_progress.lock() = Instant::now();
            let part = &self.parts[finished.number];
            let accounting = Accounting { prompt_tokens: part.tokens(), ..finished.accounting };
            tally.finished_part(accounting, finished.energy);
            for (index, row) in part.indices.iter().zip(finished.vectors.rows()) {
                rows[*index] = row.to_vec();
            }
        }
    }

    async fn run_part(
        &self,
        number: usize,
        mut started: Option<GenerationStream>,
    ) -> Result<FinishedPart, Failure> {
        let began = Instant::now();
        loop {
            let stream = match started.take() {
                Some(stream) => stream,
                None => self.start(number).await?.0,
            };
            match self.receive(number, stream).await {
                Ok(finished) => {
                    let queue_ms = finished.accounting.queue_ms;
                    self.window.lock().note_finished(began.elapsed(), queue_ms);
                    return Ok(finished);
                }
                Err(failure) => self.wait_to_retry(failure).await?,
            }
        }
    }

    async fn receive(&self, number: usize, mut stream: GenerationStream) -> Result<FinishedPart, Failure> {
        let (part, class) = (&self.parts[number], self.template.request.class);
        let detector = StallDetector::new(self.backend.timeouts(), class, part.tokens());
        let queue_wait = self.backend.slo(class).queue_bound().wait + REFUSAL_DELAY;
        let mut deadline = Deadline::new(std::iter::once(detector), queue_wait);
        let (mut vectors, mut energy): (Option<Vectors>, _) = (None, None);
        loop {
            let event = timeout_at(deadline.at(), stream.events.recv()).await;
            let event = event.map_err(|_| deadline.failure(&self.template.request.model))?;
            let event = event.ok_or(Failure::NodeLost)?;
            deadline.observe(0, &event);
            match event {
                GenerationEvent::Vectors(received) => vectors = Some(received),
                GenerationEvent::Energy(used) => energy = Some(used),
                GenerationEvent::Failed(failure) => return Err(failure),
                GenerationEvent::Finished { accounting, .. } => {
                    let vectors = vectors.filter(|vectors| vectors.width == self.width);
                    let vectors = vectors.filter(|vectors| vectors.is_valid_for(&part.encoding));
                    let vectors =
                        vectors.ok_or_else(|| Failure::internal("the engine returned no valid vectors"))?;
                    return Ok(FinishedPart { number, vectors, accounting, energy });
                }
                _ => {}
            }
        }
    }

    /// Pauses after a full queue, or returns the failure. A request of one part loses no work, so it gets its 429 at
    /// once. Lost nodes and engines are the backend's to retry.
    async fn wait_to_retry(&self, failure: Failure) -> Result<(), Failure> {
        let stalled_for = self.last_progress.lock().elapsed();
        match failure {
            Failure::Overloaded { retry_after_s, .. }
                if self.parts.len() > 1 && stalled_for < limits::PART_RETRY_WAIT =>
            {
                let pause_s = retry_after_s.clamp(1, MAX_RETRY_PAUSE_S);
                sleep(Duration::from_secs(pause_s.into())).await;
                Ok(())
            }
            failure => Err(failure),
        }
    }
}
