//! Holds requests that find no free slot, for as long as the list of their class says. The endpoint that the client
//! called does so: it retries the whole list, and notices at once when the client leaves.

use std::cmp::Reverse;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_api::{CallerPermit, CallerSemaphore, GenerationStream};
use pomona_common::{CallerId, Failure, Fallback, PerClass, Request, limits};
use tokio::time::Instant;

use crate::crashes::Crashes;
use crate::failover::start;
use crate::retry::{Refused, fails_everywhere, max_backoff, retry};
use crate::targets::Targets;

/// Slots for requests held at one endpoint, by class and for editors: batch and scripts must not crowd out the rest.
#[derive(Debug)]
pub struct Waiting {
    of_class: PerClass<CallerSemaphore>,
    of_editors: CallerSemaphore,
    crashes: Crashes,
}

impl Default for Waiting {
    fn default() -> Self {
        let slots = || CallerSemaphore::new(limits::QUEUE.capacity);
        Self { of_class: PerClass::from_fn(|_| slots()), of_editors: slots(), crashes: Crashes::default() }
    }
}

impl Waiting {
    /// Asks machines, then the clouds of the list if no machine answers, and retries while they are at capacity.
    /// `clouds` asks the clouds, or says why none may be asked.
    ///
    /// # Errors
    /// The machines' last refusal with a retry time, else their only one, and why no cloud answers either. Or the prompt
    /// has crashed engines.
    pub async fn generate<C>(
        &self,
        targets: &impl Targets,
        request: &Request,
        list: &Fallback,
        clouds: Result<impl Fn() -> C, &'static str>,
    ) -> Result<GenerationStream, Failure>
    where
        C: Future<Output = Result<GenerationStream, Failure>>,
    {
        let (began, mut request) = (Instant::now(), request.clone());
        request.hints.lost_on = self.crashes.admit(&request)?;
        let request = &request;
        let machines = || start(targets, request, began, Some(&self.crashes));
        self.hold_or_spill(request, list, machines, clouds).await
    }

    async fn hold_or_spill<M, C>(
        &self,
        request: &Request,
        list: &Fallback,
        machines: impl Fn() -> M,
        clouds: Result<impl Fn() -> C, &'static str>,
    ) -> Result<GenerationStream, Failure>
    where
        M: Future<Output = Result<GenerationStream, Refused>>,
        C: Future<Output = Result<GenerationStream, Failure>>,
    {
        let has_clouds = list.clouds().next().is_some();
        let clouds = Clouds { ask: clouds, refusal: OnceLock::new() };
        let attempt = || async {
            match machines().await {
                Err(Refused::Final(failure)) if failure.may_spill() && has_clouds => {
                    clouds.ask_after(failure).await.map_err(Refused::Final)
                }
                answered => answered,
            }
        };
        let hold = if request.is_surplus() { Duration::ZERO } else { list.hold() };
        self.hold(request, hold, attempt).await
    }

    /// Retries while all targets are at capacity, for at most `hold`.
    async fn hold<F>(
        &self,
        request: &Request,
        hold: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<GenerationStream, Failure>
    where
        F: Future<Output = Result<GenerationStream, Refused>>,
    {
        let held = Mutex::new(Held {
            slots: if request.is_editors() { &self.of_editors } else { &self.of_class[request.class] },
            caller: request.caller(),
            deadline: Instant::now() + hold,
            permit: None,
            overloaded: None,
        });
        let attempt = || async {
            let outcome = attempt().await;
            outcome.map_err(|refused| held.lock().on_refusal(refused))
        };
        retry(max_backoff(request.class), attempt).await
    }
}

/// The clouds of one request's list.
struct Clouds<F> {
    /// Asks them, or says why none may be asked.
    ask: Result<F, &'static str>,
    /// The reason of clouds that got the request. They are not asked again: each time may cost money.
    refusal: OnceLock<String>,
}

impl<F, C> Clouds<F>
where
    F: Fn() -> C,
    C: Future<Output = Result<GenerationStream, Failure>>,
{
    /// Asks the clouds after the machines' failure. If they refuse too, their reason is added to it.
    async fn ask_after(&self, failure: Failure) -> Result<GenerationStream, Failure> {
        let ask = match (&self.ask, self.refusal.get()) {
            (Err(why), _) => return Err(failure.and_no_cloud(why)),
            (Ok(_), Some(why)) => return Err(failure.and_no_cloud(why)),
            (Ok(ask), None) => ask,
        };
        match ask().await {
            Err(Failure::NoCloud { detail, asked }) => {
                if asked {
                    let _ = self.refusal.set(detail.clone());
                }
                Err(failure.and_no_cloud(&detail))
            }
            Err(Failure::Overloaded { detail, retry_after_s }) => {
                Err(failure.and_full_clouds(&detail, retry_after_s))
            }
            answered => answered,
        }
    }
}

/// State of one request between its attempts.
struct Held<'a> {
    slots: &'a CallerSemaphore,
    caller: CallerId,
    deadline: Instant,
    permit: Option<CallerPermit>,
    /// The last refusal for lack of capacity.
    overloaded: Option<Failure>,
}

impl Held<'_> {
    /// Turns a final refusal for lack of capacity into a retry, while the request may be held.
    fn on_refusal(&mut self, refused: Refused) -> Refused {
        let overloaded = match (refused, &self.overloaded) {
            (Refused::Final(failure @ Failure::Overloaded { .. }), _) => failure,
            // Such as a coordinator that restarts: that passes as well.
            (Refused::Final(failure), Some(earlier)) if !fails_everywhere(&failure) => earlier.clone(),
            (refused, _) => return refused,
        };
        // A request keeps its slot between attempts. Without one it is refused at once.
        self.permit = self.permit.take().or_else(|| self.slots.try_acquire(self.caller));
        if self.permit.is_none() {
            return Refused::Final(overloaded);
        }
        self.overloaded = Some(overloaded.clone());
        Refused::until(overloaded, self.deadline)
    }
}

/// Returns the refusal that helps a client more: the sooner retry time, then the larger usable context.
///
/// An exceeded context makes agents shorten their conversation, so it yields to the loss of a node that may hold the
/// prompt.
pub fn soonest_retry(before: Failure, now: Failure) -> Failure {
    let keeps_before = match (&before, &now) {
        (Failure::Overloaded { retry_after_s: a, .. }, Failure::Overloaded { retry_after_s: b, .. }) => a < b,
        (Failure::Overloaded { .. }, _) => true,
        _ if before.refuses_length() && now.refuses_length() => prospect(&before) > prospect(&now),
        (_, Failure::ModelNotLoaded { .. }) => before.refuses_length(),
        (Failure::NodeLost | Failure::EngineLost, _) => now.refuses_length(),
        _ => false,
    };
    if keeps_before { before } else { now }
}

/// Orders refusals of a length: a wait keeps the conversation whole, and otherwise the larger bound loses less of it.
fn prospect(refusal: &Failure) -> (Option<Reverse<u32>>, u32) {
    match *refusal {
        Failure::GpuLimited(limit) => {
            ((!limit.should_shorten).then_some(Reverse(limit.retry_after_s)), limit.limit)
        }
        Failure::ContextExceeded { context, .. } => (None, context),
        _ => (None, 0),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use pomona_common::failure::GpuRefusal;

    use pomona_common::{Class, ClassReason};

    use super::*;

    fn request(class: Class) -> Request {
        Request { class, ..Request::new("m".parse().unwrap()) }
    }

    fn fill(waiting: &Waiting, class: Class) -> Vec<CallerPermit> {
        let take = |_| waiting.of_class[class].try_acquire(CallerId::default()).unwrap();
        (0..limits::QUEUE.capacity).map(take).collect()
    }

    fn full(retry_after_s: u32) -> Failure {
        Failure::Overloaded { detail: "full".into(), retry_after_s }
    }

    #[tokio::test(start_paused = true)]
    async fn overload_is_retried_until_the_deadline() {
        let (waiting, hold) = (Waiting::default(), Duration::from_secs(10));
        for (class, tries) in [(Class::Interactive, 5..20), (Class::Batch, 5..10)] {
            let asked = Cell::new(0);
            let began = Instant::now();
            let ask = || async {
                asked.set(asked.get() + 1);
                Err(Refused::Final(full(7)))
            };
            let outcome = waiting.hold(&request(class), hold, ask).await;
            assert_eq!(outcome.err(), Some(full(7)));
            assert_eq!(began.elapsed(), hold, "{class}");
            assert!(tries.contains(&asked.get()), "{class}: {}", asked.get());
        }
        // Another failure, and no time, are answered at once.
        let began = Instant::now();
        for (hold, failure) in [(hold, Failure::NodeLost), (Duration::ZERO, full(1))] {
            let outcome = waiting
                .hold(&request(Class::Batch), hold, || async { Err(Refused::Final(failure.clone())) })
                .await;
            assert_eq!(outcome.err(), Some(failure));
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
        // A different failure in between is ignored, and the retry time stays.
        let asked = Cell::new(0);
        let ask = || async {
            asked.set(asked.get() + 1);
            Err(Refused::Final(if asked.get() == 1 { full(7) } else { Failure::NodeLost }))
        };
        let outcome = waiting.hold(&request(Class::Batch), hold, ask).await;
        assert_eq!((outcome.err(), began.elapsed()), (Some(full(7)), hold));
    }

    /// Machines stay full, and the cloud has its reason: asked or not, and only when the list names one.
    #[tokio::test(start_paused = true)]
    async fn tried_cloud_is_not_retried_during_a_hold() -> Result<(), String> {
        let waiting = Waiting::default();
        let no_cloud = |asked| Failure::NoCloud { detail: "HTTP 401".into(), asked };
        for (list, asked, times) in [
            ("rack, cloud:a, pause:3", true, 1..2),
            ("rack, cloud:a, pause:3", false, 3..20),
            ("rack, pause:3", false, 0..1),
        ] {
            let list: Fallback = list.parse()?;
            let count = Cell::new(0);
            let cloud = || async {
                count.set(count.get() + 1);
                Err(no_cloud(asked))
            };
            let machines = || async { Err(Refused::Final(full(7))) };
            let outcome = waiting.hold_or_spill(&request(Class::Batch), &list, machines, Ok(cloud)).await;
            let said = outcome.err().map_or_default(|failure| failure.to_string());
            assert_eq!(said.contains("cloud fallback also failed: HTTP 401"), times.end > 1, "{said}");
            assert!(times.contains(&count.get()), "{list}: {}", count.get());
        }
        Ok(())
    }

    /// No machine has the model, and the cloud's minute is full: its retry time counts.
    #[tokio::test(start_paused = true)]
    async fn hold_waits_for_cloud_capacity() -> Result<(), String> {
        let list: Fallback = "rack, cloud:a, pause:3".parse()?;
        let (waiting, began) = (Waiting::default(), Instant::now());
        let cloud = || async {
            Err(Failure::Overloaded { detail: "cloud:a: rate limit reached".into(), retry_after_s: 12 })
        };
        for (machines, soonest) in
            [(Failure::not_loaded(&"m".parse().unwrap(), "no room"), 12), (full(30), 12), (full(7), 7)]
        {
            let machines = || async { Err(Refused::Final(machines.clone())) };
            let outcome = waiting.hold_or_spill(&request(Class::Batch), &list, machines, Ok(cloud)).await;
            let Err(Failure::Overloaded { detail, retry_after_s }) = outcome else {
                return Err("it is at capacity".into());
            };
            assert_eq!(retry_after_s, soonest);
            assert!(detail.contains("rate limit reached"), "{detail}");
        }
        assert_eq!(began.elapsed(), Duration::from_secs(9));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn held_requests_are_bounded_for_each_class_and_lock_no_other_caller_out() {
        let waiting = Waiting::default();
        let _all = fill(&waiting, Class::Batch);
        let hold = Duration::from_secs(3);
        let colleague = Request { cache_salt: 7, ..request(Class::Batch) };

        for (request, held) in
            [(request(Class::Batch), Duration::ZERO), (request(Class::Interactive), hold), (colleague, hold)]
        {
            let began = Instant::now();
            let outcome = waiting.hold(&request, hold, || async { Err(Refused::Final(full(1))) }).await;
            assert!(outcome.is_err());
            assert_eq!(began.elapsed(), held, "{}", request.class);
        }
    }

    #[test]
    fn the_soonest_retry_time_is_reported() {
        assert_eq!(soonest_retry(full(60), full(5)), full(5));
        assert_eq!(soonest_retry(full(5), full(60)), full(5));
        assert_eq!(soonest_retry(full(5), Failure::NodeLost), full(5));
        assert_eq!(soonest_retry(Failure::NodeLost, full(5)), full(5));
        assert_eq!(soonest_retry(Failure::NodeLost, Failure::EngineLost), Failure::EngineLost);
    }

    #[test]
    fn the_largest_context_is_reported_unless_a_retry_may_help() {
        let exceeded = |context| Failure::ContextExceeded { tokens: 900, context };
        let absent = Failure::not_loaded(&"m".parse().unwrap(), String::new());
        for (preferred, other) in [
            (exceeded(800), exceeded(100)),
            (exceeded(100), absent),
            (full(5), exceeded(800)),
            (Failure::NodeLost, exceeded(800)),
        ] {
            assert_eq!(soonest_retry(preferred.clone(), other.clone()), preferred);
            assert_eq!(soonest_retry(other, preferred.clone()), preferred);
        }
    }

    #[test]
    fn a_wait_for_one_gpu_outranks_the_context_error_of_a_smaller_machine() {
        let limited = |should_shorten| {
            let (tokens, limit, retry_after_s) = (900, 512, 300);
            let refusal = GpuRefusal {
                tokens,
                limit,
                retry_after_s,
                is_first: true,
                should_shorten,
                has_ended_engine: false,
            };
            Failure::GpuLimited(refusal)
        };
        let smaller = Failure::ContextExceeded { tokens: 900, context: 800 };

        for (better, worse) in [
            (limited(false), smaller.clone()),
            (limited(false), limited(true)),
            (smaller, limited(true)),
            (full(1), limited(false)),
            (Failure::NodeLost, limited(true)),
        ] {
            assert_eq!(soonest_retry(better.clone(), worse.clone()), better);
            assert_eq!(soonest_retry(worse, better.clone()), better);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_editor_is_held_however_many_unmarked_requests_are() {
        let waiting = Waiting::default();
        let _all = fill(&waiting, Class::Interactive);
        let (began, hold) = (Instant::now(), Duration::from_secs(3));

        for (class_reason, held) in [(ClassReason::Default, Duration::ZERO), (ClassReason::Endpoint, hold)] {
            let request = Request { class_reason, ..request(Class::Interactive) };
            let outcome = waiting.hold(&request, hold, || async { Err(Refused::Final(full(1))) }).await;
            assert!(outcome.is_err());
            assert_eq!(began.elapsed(), held);
        }
    }
}
