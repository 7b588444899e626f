//! Starts an answer, and fails it over from target to target.

use std::time::Duration;

use pomona_api::{GenerationStream, StopSignal, stop_pair};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{AnswerSource, Class, Failure, Request, Seek, limits};
use pomona_routing::{FailoverStream, Handover, Next};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Instrument;

use crate::crashes::Crashes;
use crate::granted_stream::GrantedStream;
use crate::migration::{Found, Grant, Migration, Search, should_migrate};
use crate::retry::{Refused, max_backoff, retry};
use crate::targets::Targets;

/// Longest wait for a model that is about to be loaded.
const MODEL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest search for another target after one is lost, before or after the grant.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(12);
/// The same for batch. It is longer than a node has to be calm before the ladder lets it take batch again: that may be
/// the only one with the model.
const BATCH_FAILOVER_TIMEOUT: Duration = Duration::from_mins(5);
/// Longest back-off while a person waits in the middle of an answer.
const FAILOVER_BACKOFF: Duration = Duration::from_millis(200);
/// Wait between two searches for a better target.
const MIGRATION_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a job's line looks for a faster node. A free slot there idles for at most that long.
const REBALANCE_INTERVAL: Duration = Duration::from_millis(200);

/// Starts an answer for another ingress, which holds the request itself when all targets are full.
///
/// # Errors
/// Every target refused.
pub async fn generate<T: Targets>(targets: &T, request: &Request) -> Result<GenerationStream, Failure> {
    let began = Instant::now();
    retry(max_backoff(request.class), || start(targets, request, began, None)).await
}

/// Makes one attempt to start an answer, which then fails over by itself. Only the client's endpoint has `crashes`.
pub(crate) async fn start<T: Targets>(
    targets: &T,
    request: &Request,
    began: Instant,
    crashes: Option<&Crashes>,
) -> Result<GenerationStream, Refused> {
    let (target, stream) = match targets.select(request, &[]).await {
        Ok(grant) => grant,
        Err(failure) => return Err(wait_or_refuse(targets, request, failure, began).await),
    };
    let node = stream.node;
    let (client, events) = mpsc::channel(limits::STREAM_EVENTS);
    let (stop_handle, stop_signal) = stop_pair();
    let forwarder = Forwarder {
        failover: FailoverStream::new(targets.as_sent_to(target, request), target, node),
        crashes: crashes.map(|crashes| (crashes.clone(), request.clone())),
        handover: Handover::default(),
        stream,
        client,
    };
    #[expect(clippy::disallowed_methods, reason = "ends with either end of the stream")]
    tokio::spawn(forwarder.run(targets.clone(), stop_signal).in_current_span());
    Ok(GenerationStream { source: AnswerSource::Node(node), events, stop_handle })
}

/// Lets a new request wait for a target that may only have stalled, or for a model that a plan could still load.
async fn wait_or_refuse<T: Targets>(
    targets: &T,
    request: &Request,
    failure: Failure,
    began: Instant,
) -> Refused {
    if request.seek != Seek::Any {
        return Refused::Final(failure);
    }

    let lacks_model = matches!(failure, Failure::ModelNotLoaded { .. }) && !failure.is_unplanned();
    if failure == Failure::NodeLost || (lacks_model && targets.awaits_silent_target()) {
        return Refused::until(failure, began + FAILOVER_TIMEOUT);
    }

    let deadline = began + MODEL_TIMEOUT;
    if lacks_model && Instant::now() < deadline && targets.expects_model(request).await {
        return Refused::RetryUntil(deadline);
    }
    Refused::Final(failure)
}

/// Forwards the events of one answer. Dropping it cancels the answer at its target.
struct Forwarder<T: Targets> {
    failover: FailoverStream<T::Target>,
    /// With the request as it was admitted. A target may have got another version.
    crashes: Option<(Crashes, Request)>,
    handover: Handover,
    stream: GrantedStream,
    client: mpsc::Sender<GenerationEvent>,
}

impl<T: Targets> Forwarder<T> {
    async fn run(mut self, targets: T, mut stop_signal: StopSignal) {
        let targets = &targets;
        // The current target goes on during a search; repeated tokens are dropped.
        let mut search: Option<Search<'_, T>> = None;
        let mut migration = Migration::Shed;
        let asked = Instant::now();
        let mut not_before = asked;
        let mut next_rebalance = asked + REBALANCE_INTERVAL;
        let mut is_stopped = false;
        loop {
            let held_until = search.as_ref().and_then(|search| search.held_until);
            let may_leave_parking = self.failover.is_behind_model() && !is_stopped;
            let has_returned = self.failover.has_returned();
            let may_rebalance = search.is_none() && !is_stopped && self.is_movable_line();
            let next = tokio::select! {
                // Events come before a search's result.
                biased;
                () = self.client.closed() => return,
                // After a stop string the answer stays where it is, until its accounting has come.
                () = stop_signal.stopped() => {
                    is_stopped = true;
                    search = None;
                    self.stream.stop();
                    continue;
                }
                event = next_event(&mut self.stream, held_until) => self.on_event(targets, event),
                found = Search::outcome(&mut search) => {
                    search = None;
                    not_before = Instant::now() + self.on_found(targets, found, migration);
                    continue;
                }
                () = targets.finds_place(self.failover.target(), self.failover.rest(), has_returned), if may_leave_parking => {
                    self.failover.leave_parking()
                }
                // The target is late or silent, sheds work or is drained: look for a better one while it goes on.
                reason = should_migrate(targets, &self.failover, asked, not_before), if search.is_none() && !is_stopped => {
                    migration = reason;
                    let request = self.request_to_leave(reason);
                    search = Some(Search::start(targets, request, self.failover.target()));
                    continue;
                }
                () = tokio::time::sleep_until(next_rebalance.max(not_before)), if may_rebalance => {
                    (migration, search) = (Migration::Slow, self.search_faster(targets));
                    next_rebalance = Instant::now() + REBALANCE_INTERVAL;
                    continue;
                }
            };
            match next {
                Next::Wait => {}
                Next::Pass(event) => {
                    // The late event is here: moving now would cost more.
                    if matches!(migration, Migration::Late | Migration::Silent(_)) {
                        search = None;
                    }
                    if !self.pass(event) {
                        return;
                    }
                }
                Next::Last(event) => return self.finish(targets, event),
                // Only the accounting is missing.
                Next::Move if is_stopped => return,
                Next::Move => {
                    search = None;
                    if !self.fail_over(targets).await {
                        return;
                    }
                }
            }
        }
    }

    fn request_to_leave(&self, reason: Migration) -> Request {
        let rest = self.failover.rest();
        match reason {
            Migration::Silent(kill_in) => Handover::rescue(rest, self.stream.node, kill_in),
            Migration::Late | Migration::Shed | Migration::Slow => self.handover.next_request(rest),
        }
    }

    /// Passes an event to the client. Returns false if the answer is over.
    fn pass(&self, event: GenerationEvent) -> bool {
        // The last free slot is kept for the end.
        if self.client.capacity() <= 1 {
            let _ = self.client.try_send(GenerationEvent::Failed(Failure::SlowReader));
            return false;
        }
        self.client.try_send(event).is_ok()
    }

    /// A parked line has its own search, whose longer interval would begin anew at each look for a faster node.
    fn is_movable_line(&self) -> bool {
        self.failover.rest().hints.is_job_line
            && self.failover.may_migrate()
            && !self.failover.is_behind_model()
    }

    fn search_faster<'a>(&self, targets: &'a T) -> Option<Search<'a, T>> {
        let (target, line) = (self.failover.target(), self.failover.rest());
        targets.faster_node(target, line)?;
        Some(Search::start_faster(targets, line.clone(), target))
    }

    /// Continues on another target after the current one is lost. Returns false if the answer is over.
    async fn fail_over(&mut self, targets: &T) -> bool {
        let found = tokio::select! {
            found = find_replacement(targets, &self.failover) => found,
            () = self.client.closed() => return false,
        };
        match found {
            Ok(grant) => {
                self.switch_to(targets, grant);
                true
            }
            Err(failure) => {
                let _ = self.client.try_send(GenerationEvent::Failed(failure));
                false
            }
        }
    }

    /// Returns the wait before the next search.
    fn on_found(&mut self, targets: &T, found: Found<T>, reason: Migration) -> Duration {
        match found {
            Found::Target(grant) => {
                self.failover.migrate();
                if matches!(reason, Migration::Silent(_)) {
                    self.failover.leave_silence();
                }
                self.switch_to(targets, grant);
            }
            Found::Warmed(warm_up) => {
                tracing::info!(
                    node = %warm_up.node, request = %self.failover.rest().id,
                    peer_tokens = warm_up.reuse.peer_tokens, "warmed up another target"
                );
                self.handover.on_warmed(warm_up);
                return Duration::ZERO;
            }
            Found::WarmUpFailed => self.handover.on_failed(),
            Found::Nothing => self.handover.on_refused(),
            Found::Overtaken => return Duration::ZERO,
        }
        MIGRATION_INTERVAL
    }

    fn on_event(&mut self, targets: &T, event: Option<GenerationEvent>) -> Next {
        if let Some(event) = &event {
            self.failover.note_parking(event);
        }

        match event {
            // A coordinator has moved the answer to another of its nodes.
            Some(GenerationEvent::GrantedBy(node)) if T::tries_others(self.failover.target()) => {
                let from = std::mem::replace(&mut self.stream.node, node);
                targets.moved(self.failover.rest(), from, node);
                self.failover.forwarded_to(node);
                Next::Wait
            }
            // The target has tried others. A request that crashes engines must not do so at every target.
            Some(
                event @ GenerationEvent::Failed(
                    Failure::EngineLost
                    | Failure::ContextExceeded { .. }
                    | Failure::GpuLimited(_)
                    | Failure::StepFailed { .. },
                ),
            ) if T::tries_others(self.failover.target()) => Next::Last(event),
            // The request has a slot, but may still move before its first token.
            Some(event @ GenerationEvent::Granted) => {
                self.notify(event);
                Next::Wait
            }
            // Unread events signal progress as well, and the buffer is kept for tokens.
            Some(event @ (GenerationEvent::Progress | GenerationEvent::Prefill { .. })) => {
                if self.client.capacity() == self.client.max_capacity() {
                    let _ = self.client.try_send(event);
                }
                Next::Wait
            }
            Some(event) => self.failover.on_event(event),
            None => self.failover.on_lost(),
        }
    }

    fn switch_to(&mut self, targets: &T, (target, stream): Grant<T>) {
        let rest = self.failover.rest();
        tracing::info!(
            from = %self.stream.node, to = %stream.node, ?target, request = %rest.id,
            tokens = rest.resume.len(), "request continues on another target"
        );
        targets.moved(rest, self.stream.node, stream.node);
        self.failover.failed_over(target, stream.node);
        let handover = std::mem::take(&mut self.handover);
        self.failover.warmed_up(handover.reuse_at(stream.node));
        self.notify(GenerationEvent::GrantedBy(stream.node));
        self.stream = stream;
    }

    /// Sends an event that the client can do without, unless it would take the slot of the last one.
    fn notify(&self, event: GenerationEvent) {
        if self.client.capacity() > 1 {
            let _ = self.client.try_send(event);
        }
    }

    /// Tells the targets and the client that the answer has ended.
    fn finish(mut self, targets: &T, last: GenerationEvent) {
        let last = match &self.crashes {
            Some((crashes, request)) => crashes.on_end(request, self.stream.node, last),
            None => last,
        };
        let mut reuse = None;
        if let GenerationEvent::Finished { accounting, .. } = &last {
            if self.failover.is_whole(accounting) {
                targets.ended(self.failover.rest(), accounting);
            }
            targets.answered(self.failover.rest(), self.stream.node);
            reuse = self.failover.reuse(accounting);
        }
        // The details were held back, because only the last target's count.
        let details = [
            self.failover.cycle_tokens().map(|cycle_tokens| GenerationEvent::Looped { cycle_tokens }),
            reuse.map(GenerationEvent::Reuse),
            self.failover.energy().map(GenerationEvent::Energy),
        ];
        for event in details.into_iter().flatten() {
            self.notify(event);
        }
        // Fails when the client is gone as well.
        let _ = self.client.try_send(last);
        self.stream.finish();
    }
}

/// The next event of a stream, but not before `held_until`. Cancel-safe.
async fn next_event(stream: &mut GrantedStream, held_until: Option<Instant>) -> Option<GenerationEvent> {
    if let Some(held_until) = held_until {
        tokio::time::sleep_until(held_until).await;
    }
    stream.next().await
}

/// Finds another target for an answer, or the same one again when no other accepts and it is back in time.
async fn find_replacement<T: Targets>(
    targets: &T,
    failover: &FailoverStream<T::Target>,
) -> Result<Grant<T>, Failure> {
    let (timeout, backoff) = match failover.rest().class {
        Class::Batch => (BATCH_FAILOVER_TIMEOUT, max_backoff(Class::Batch)),
        Class::Interactive | Class::Background => (FAILOVER_TIMEOUT, FAILOVER_BACKOFF),
    };
    let deadline = Instant::now() + timeout;
    // A job sets such a line aside itself. Here it would keep the job's other lines from the smaller nodes.
    let room_deadline =
        if failover.rest().hints.is_job_line { Instant::now() + FAILOVER_TIMEOUT } else { deadline };
    let attempt = || async {
        let selected = targets.select(failover.rest(), failover.failed()).await;
        selected.map_err(|failure| match failure {
            // No other node has the model or room for the prompt, and the failed one is not coming back.
            Failure::ModelNotLoaded { .. } | Failure::ContextExceeded { .. } | Failure::GpuLimited(_)
                if failover.step_failure().is_some() =>
            {
                Refused::Final(failure)
            }
            _ if failure.refuses_length() && failover.was_too_small() => Refused::Final(failure),
            // The answer had room on the lost node. A context error would make an agent shorten a healthy conversation.
            _ if failure.refuses_length() => Refused::until(Failure::NodeLost, room_deadline),
            failure => Refused::until(failure, deadline),
        })
    };
    let found = retry(backoff, attempt).await;
    found.map_err(|refusal| failover.step_failure().cloned().unwrap_or(refusal))
}

#[cfg(test)]
mod handover_tests;
#[cfg(test)]
mod line_tests;
#[cfg(test)]
mod step_failure_tests;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pomona_common::{ClassReason, NodeId, ShedLevel};
    use tokio::sync::Semaphore;

    use super::*;

    const EXCEEDED: Failure = Failure::ContextExceeded { tokens: 900, context: 800 };

    /// Targets that all refuse the prompt as too long.
    #[derive(Clone)]
    struct SmallTargets(Arc<Semaphore>);

    impl Targets for SmallTargets {
        type Target = u8;

        async fn select(&self, _: &Request, _: &[u8]) -> Result<(u8, GrantedStream), Failure> {
            Err(EXCEEDED)
        }

        fn tries_others(_: u8) -> bool {
            false
        }

        async fn sheds(&self, _: u8, _: ShedLevel) {
            std::future::pending().await
        }

        fn migrations(&self) -> &Semaphore {
            &self.0
        }
    }

    /// The failure and the duration of the search after targets left an answer for these reasons.
    async fn search_after(failures: &[Failure]) -> (Option<Failure>, Duration) {
        search_for(Request::new("m".parse().unwrap()), failures).await
    }

    async fn search_for(request: Request, failures: &[Failure]) -> (Option<Failure>, Duration) {
        let mut failover = FailoverStream::new(request, 0, NodeId::from_bits(0));
        for failure in failures {
            assert_eq!(failover.on_event(GenerationEvent::Failed(failure.clone())), Next::Move);
        }
        let (targets, began) = (SmallTargets(crate::migration_permits()), Instant::now());
        let found = find_replacement(&targets, &failover).await;
        (found.err(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn prompt_over_the_target_context_is_rejected_immediately() {
        for failures in [&[EXCEEDED][..], &[Failure::NodeLost, EXCEEDED]] {
            assert_eq!(search_after(failures).await, (Some(EXCEEDED), Duration::ZERO));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_prompt_that_fitted_a_lost_node_gets_no_context_error() {
        for failures in [&[Failure::NodeLost][..], &[EXCEEDED, Failure::NodeLost]] {
            assert_eq!(search_after(failures).await, (Some(Failure::NodeLost), FAILOVER_TIMEOUT));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_line_that_fits_no_remaining_node_soon_returns_to_its_job() {
        for (class_reason, is_job_line, timeout) in [
            (ClassReason::Endpoint, true, FAILOVER_TIMEOUT),
            (ClassReason::Endpoint, false, BATCH_FAILOVER_TIMEOUT),
            (ClassReason::Header, false, BATCH_FAILOVER_TIMEOUT),
        ] {
            let mut request =
                Request { class: Class::Batch, class_reason, ..Request::new("m".parse().unwrap()) };
            request.hints.is_job_line = is_job_line;
            let found = search_for(request, &[Failure::NodeLost]).await;
            assert_eq!(found, (Some(Failure::NodeLost), timeout));
        }
    }
}
