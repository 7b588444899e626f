//! Sequences that clients of this node wait for: with the engine, or parked until it can take them.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_api::StopSignal;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, ClassReason, Failure, Generation, ModelName, limits};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

pub(super) struct Active {
    pub(super) generation: Generation,
    pub(super) events: mpsc::Sender<GenerationEvent>,
    pub(super) granted: bool,
    pub(super) answered: bool,
    /// Only the last event is still needed.
    pub(super) is_stopped: bool,
    /// Ends the fetch of its KV when the sequence ends.
    pub(super) kv_fetch: Option<DropGuard>,
    restarts: u32,
    /// When it was parked, while it is.
    parked: Option<Instant>,
    /// With the engine, since then.
    submitted: Option<Instant>,
    watcher: AbortHandle,
}

impl Active {
    /// Accepts the sequence, whenever the engine can take it.
    pub(super) fn grant(&mut self) {
        if !self.granted {
            self.granted = true;
            let _ = self.events.try_send(GenerationEvent::Granted);
        }
    }

    /// Drops further events: the client has missed some, so its stream must not end normally.
    pub(super) fn tells_nobody(&mut self) {
        (self.events, _) = mpsc::channel(1);
    }

    /// Parks it for another attempt after a failed step, unless it has answered or failed too often. Routers do not
    /// fail over before the first token, because they rely on this retry. Requests to adopted servers are not repeated.
    pub(super) fn retry(&mut self) -> bool {
        self.restarts += 1;
        let retries = !self.answered && self.generation.text.is_none() && self.restarts <= limits::RETRIES;
        if retries {
            self.parked = Some(Instant::now());
        }
        retries
    }

    pub(super) fn has_unread_events(&self) -> bool {
        self.events.capacity() < self.events.max_capacity()
    }

    /// Marks it as handed to the engine.
    pub(super) fn is_submitted(&mut self) {
        self.parked = None;
        self.submitted = Some(Instant::now());
    }

    /// Time that the engine has had it without a token.
    pub(super) fn waited_in_vain(&self) -> Option<Duration> {
        let submitted = self.submitted.filter(|_| !self.answered && self.parked.is_none());
        submitted.map(|submitted| submitted.elapsed())
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        // The watcher holds a sender: without this the stream would never end.
        self.watcher.abort();
    }
}

#[derive(Default)]
pub(super) struct Sequences {
    active: BTreeMap<u64, Active>,
    last: u64,
    /// Tasks that watch for clients that disconnect or stop, one per sequence; they end with it.
    watchers: JoinSet<u64>,
}

impl Sequences {
    /// Returns an unused sequence number.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Adds a sequence, parked; `None` if too many are.
    pub(super) fn add(
        &mut self,
        mut generation: Generation,
        events: &mpsc::Sender<GenerationEvent>,
        mut stop_signal: StopSignal,
    ) -> Option<u64> {
        // Less urgent classes do not count.
        let is_ahead =
            |active: &&Active| active.parked.is_some() && active.generation.class <= generation.class;
        if self.active.values().filter(is_ahead).count() >= limits::QUEUE.capacity {
            return None;
        }
        if generation.class_reason == ClassReason::Canary {
            // Only the node's own requests are not counted.
            generation.class_reason = ClassReason::Default;
        }
        let sequence = self.next_number();
        let watched = events.clone();
        let watcher = self.watchers.spawn(async move {
            tokio::select! {
                () = watched.closed() => {}
                () = stop_signal.stopped() => {}
            }
            sequence
        });
        let active = Active {
            generation,
            events: events.clone(),
            granted: false,
            answered: false,
            is_stopped: false,
            kv_fetch: None,
            restarts: 0,
            parked: Some(Instant::now()),
            submitted: None,
            watcher,
        };
        self.active.insert(sequence, active);
        Some(sequence)
    }

    pub(super) fn get_mut(&mut self, sequence: u64) -> Option<&mut Active> {
        self.active.get_mut(&sequence)
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<Active> {
        self.active.remove(&sequence)
    }

    pub(super) fn len(&self) -> usize {
        self.active.len()
    }

    /// Whether the engine has a sequence that `is_its` accepts.
    pub(super) fn any_with_engine(&self, is_its: impl Fn(&Generation) -> bool) -> bool {
        let mut active = self.active.values();
        active.any(|active| active.parked.is_none() && is_its(&active.generation))
    }

    /// Restarts the wait of a parked sequence.
    pub(super) fn park_again(&mut self, sequence: u64) {
        if let Some(active) = self.active.get_mut(&sequence) {
            active.parked = Some(Instant::now());
        }
    }

    /// Whether the engine has granted a sequence that has not ended.
    pub(super) fn are_any_answering(&self) -> bool {
        self.active
            .values()
            .any(|active| active.parked.is_none() && active.granted)
    }

    /// Whether another sequence of this class may fetch KV. A long queue of batch gets only half of the sockets, so
    /// that an agent's conversation can still move here.
    pub(super) fn may_fetch_kv(&self, class: Class) -> bool {
        let holds = |active: &&Active| active.generation.class == Class::Batch && active.kv_fetch.is_some();
        class != Class::Batch || self.active.values().filter(holds).count() < limits::KV_PENDING_TRANSFERS / 2
    }

    /// Ends a sequence with an error.
    pub(super) fn fail(&mut self, sequence: u64, failure: Failure) {
        if let Some(active) = self.active.remove(&sequence) {
            let _ = active.events.try_send(GenerationEvent::Failed(failure));
        }
    }

    /// Parked sequences whose model `is_its` accepts.
    pub(super) fn parked(&self, is_its: impl Fn(&ModelName) -> bool) -> Vec<u64> {
        let parked = self.active.iter().filter(|(_, active)| active.parked.is_some());
        parked
            .filter(|(_, active)| is_its(&active.generation.model))
            .map(|(sequence, _)| *sequence)
            .collect()
    }

    /// Sequences that have been parked for longer than `wait`, with their models.
    pub(super) fn parked_longer_than(&self, wait: Duration) -> Vec<(u64, ModelName)> {
        let is_over = |active: &Active| active.parked.is_some_and(|since| since.elapsed() > wait);
        let over = self.active.iter().filter(|(_, active)| is_over(active));
        over.map(|(sequence, active)| (*sequence, active.generation.model.clone()))
            .collect()
    }

    /// Parks sequences for the next engine. Returns those that fail instead: they had answered already, or have lost
    /// too many engines.
    pub(super) fn park_all(&mut self) -> Vec<u64> {
        let now = Instant::now();
        let mut lost = Vec::new();
        for (sequence, active) in &mut self.active {
            active.restarts += 1;
            if active.answered || active.restarts > limits::RETRIES {
                lost.push(*sequence);
            } else {
                active.parked.get_or_insert(now);
                active.grant();
            }
        }
        lost
    }

    /// The next sequence whose client disconnected or stopped it; pending while there is none. Cancel-safe.
    pub(super) async fn next_stopped(&mut self) -> u64 {
        loop {
            match self.watchers.join_next().await {
                Some(Ok(sequence)) => return sequence,
                // The watcher was aborted.
                Some(Err(_)) => {}
                None => std::future::pending().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_api::stop_pair;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn batch_leaves_sockets_for_the_kv_of_other_classes() -> Result<(), Box<dyn std::error::Error>> {
        let (events, _receiver) = mpsc::channel(1);
        let mut sequences = Sequences::default();
        for _ in 0..limits::KV_PENDING_TRANSFERS / 2 {
            assert!(sequences.may_fetch_kv(Class::Batch));
            let generation = Generation {
                class: Class::Batch,
                ..Generation::canary("m".parse()?)
            };
            let added = sequences.add(generation, &events, stop_pair().1);
            let active = added
                .and_then(|sequence| sequences.get_mut(sequence))
                .ok_or("not added")?;
            active.is_submitted();
            active.kv_fetch = Some(CancellationToken::new().drop_guard());
        }
        assert!(!sequences.may_fetch_kv(Class::Batch));
        assert!(sequences.may_fetch_kv(Class::Interactive));
        Ok(())
    }

    #[tokio::test]
    async fn a_failed_step_is_retried_a_bounded_number_of_times_and_only_before_the_first_token()
    -> Result<(), Box<dyn std::error::Error>> {
        let (events, _receiver) = mpsc::channel(1);
        let mut sequences = Sequences::default();
        for (answered, expected) in [(false, limits::RETRIES as usize), (true, 0)] {
            let (_stop_handle, stop_signal) = stop_pair();
            let added = sequences.add(Generation::canary("m".parse()?), &events, stop_signal);
            let active = added
                .and_then(|sequence| sequences.get_mut(sequence))
                .ok_or("not added")?;
            active.answered = answered;
            assert_eq!((0..10).filter(|_| active.retry()).count(), expected);
        }
        Ok(())
    }
}
