//! The stages of a shared prefill, which live as long as the stream of their answer.
//!
//! They start when the answer's engine asks for them, and are stopped together: when one fails, and when the answer has
//! its first token. The engine takes a failure as a cache miss, so none reaches the client.

#[cfg(test)]
mod tests;

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Energy, Failure, FinishReason, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Events, GrantedStream};

/// Longest wait for the accounting of stages that were stopped. It delays only an answer that ends sooner.
const ACCOUNTING_WAIT: Duration = Duration::from_secs(1);
/// [`Energy::source`] of readings that are no measurements.
const SCRIPTED: &str = "scripted";

/// A node, and the request for its stage. Nothing is sent before the future is polled.
pub type StageGrant = (NodeId, BoxFuture<'static, Result<GrantedStream, Failure>>);

/// The course of a shared prefill.
#[derive(Debug, Clone, PartialEq)]
pub enum StageEvent {
    Started,
    /// A stage was refused, or ended before its work was done. At most once.
    Failed(NodeId, Failure),
}

pub struct Stages {
    planned: Vec<StageGrant>,
    running: FuturesUnordered<BoxFuture<'static, StageEnd>>,
    stop: watch::Sender<bool>,
    /// Time at which stopped stages are dropped without their accounting.
    deadline: Option<Instant>,
    observer: Box<dyn FnMut(StageEvent) + Send>,
    costs: Vec<Cost>,
    /// The answer's own energy and `Finished`, held until the stages have reported.
    energy: Option<Energy>,
    finished: Option<GenerationEvent>,
}

struct StageEnd {
    node: NodeId,
    cost: Option<Cost>,
    failure: Option<Failure>,
}

struct Cost {
    step_share_ms: f64,
    energy: Option<Energy>,
}

impl Stages {
    pub fn new(planned: Vec<StageGrant>, observer: impl FnMut(StageEvent) + Send + 'static) -> Self {
        Self {
            planned,
            running: FuturesUnordered::new(),
            stop: watch::Sender::new(false),
            deadline: None,
            observer: Box::new(observer),
            costs: Vec::new(),
            energy: None,
            finished: None,
        }
    }

    /// The next event of the answer, with the stages' costs in its energy and accounting. Cancel-safe.
    pub(super) async fn next(&mut self, answer: &mut Events) -> Option<GenerationEvent> {
        loop {
            if self.finished.is_some() && self.running.is_empty() {
                return self.next_held();
            }
            let deadline = self.deadline.filter(|_| !self.running.is_empty());
            tokio::select! {
                biased;
                Some(end) = self.running.next() => self.on_end(end),
                () = sleep_until(deadline) => self.running.clear(),
                event = answer.next(), if self.finished.is_none() => {
                    if let Some(event) = self.on_event(event?) {
                        return Some(event);
                    }
                }
            }
        }
    }

    /// Returns the event if it is passed on now.
    fn on_event(&mut self, event: GenerationEvent) -> Option<GenerationEvent> {
        match event {
            GenerationEvent::AwaitsStages => self.start(),
            GenerationEvent::Energy(energy) => self.energy = energy.plausible(),
            GenerationEvent::Finished { .. } => {
                self.stop();
                self.finished = Some(event);
            }
            GenerationEvent::Chunk(_) => {
                self.stop();
                return Some(event);
            }
            _ => return Some(event),
        }
        None
    }

    fn start(&mut self) {
        if self.planned.is_empty() {
            return;
        }
        (self.observer)(StageEvent::Started);
        for grant in self.planned.drain(..) {
            self.running.push(Box::pin(run(grant, self.stop.subscribe())));
        }
    }

    fn stop(&mut self) {
        if self.deadline.is_none() {
            self.planned.clear();
            self.stop.send_replace(true);
            self.deadline = Some(Instant::now() + ACCOUNTING_WAIT);
        }
    }

    fn on_end(&mut self, end: StageEnd) {
        self.costs.extend(end.cost);
        if let Some(failure) = end.failure.filter(|_| self.deadline.is_none()) {
            (self.observer)(StageEvent::Failed(end.node, failure));
            self.stop();
        }
    }

    /// The sum of the energies, then `Finished`.
    fn next_held(&mut self) -> Option<GenerationEvent> {
        for cost in self.costs.drain(..) {
            if let Some(GenerationEvent::Finished { accounting, .. }) = &mut self.finished {
                accounting.step_share_ms += cost.step_share_ms;
            }
            // Without one machine's reading the sum is unknown.
            let both = self.energy.take().zip(cost.energy);
            self.energy = both.map(|(sum, more)| Energy {
                joules: sum.joules + more.joules,
                source: if more.source == SCRIPTED { more.source } else { sum.source },
            });
        }
        let energy = self.energy.take().map(GenerationEvent::Energy);
        energy.or_else(|| self.finished.take())
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Asks for a stage, and reads it to its end.
async fn run((node, grant): StageGrant, mut stop: watch::Receiver<bool>) -> StageEnd {
    let end = |cost, failure| StageEnd { node, cost, failure };
    let mut stream = tokio::select! {
        biased;
        _ = stop.changed() => return end(None, None),
        granted = grant => match granted {
            Ok(stream) => stream,
            Err(failure) => return end(None, Some(failure)),
        },
    };
    let (mut energy, mut is_stopped) = (None, false);
    loop {
        let event = tokio::select! {
            biased;
            event = stream.events.next() => event,
            _ = stop.changed(), if !is_stopped => {
                is_stopped = true;
                stream.stop();
                continue;
            }
        };
        match event {
            None => return end(None, Some(Failure::NodeLost)),
            Some(GenerationEvent::Failed(failure)) => return end(None, Some(failure)),
            Some(GenerationEvent::Energy(reported)) => energy = reported.plausible(),
            Some(GenerationEvent::Finished { reason, accounting }) => {
                stream.finish();
                let step_share_ms = accounting.step_share_ms;
                let has_worked = step_share_ms.is_finite() && step_share_ms > 0.0;
                let cost = has_worked.then_some(Cost { step_share_ms, energy });
                let failure = (reason == FinishReason::Cancelled)
                    .then(|| Failure::internal("the engine gave the stage up"));
                return end(cost, failure);
            }
            Some(_) => {}
        }
    }
}
