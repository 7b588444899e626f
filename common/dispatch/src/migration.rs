//! Looks for a better target while the current one generates: the shell around `pomona_routing`'s `Handover`.

use std::pin::Pin;
use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, FinishReason, Request, Reuse, Seek, ShedLevel, limits};
use pomona_routing::{FailoverStream, WarmUp};
use tokio::time::Instant;

use crate::granted_stream::GrantedStream;
use crate::targets::Targets;

/// Longest time for which the source's tokens are held back while a warmed node is asked to take over.
const SWITCH_HOLD: Duration = Duration::from_secs(1);
/// Interval between checks that a warm-up is still needed, and time for which its reason has to be absent.
const REASON_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type Grant<T> = (<T as Targets>::Target, GrantedStream);

/// Reason for leaving a target that still generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Migration {
    /// The first token is late.
    Late,
    /// The target's engine is silent, and is killed after that time.
    Silent(Duration),
    /// The target sheds work, or is drained.
    Shed,
    /// A faster node has a free slot for a job's line.
    Slow,
}

/// Result of a search.
pub(crate) enum Found<T: Targets> {
    /// This target has granted the rest of the answer.
    Target(Grant<T>),
    Warmed(WarmUp),
    WarmUpFailed,
    /// No target took the request, or the reason to move is gone.
    Nothing,
    /// Other lines have taken the faster node's free slots.
    Overtaken,
}

/// A running search for a better target, or a warm-up there. Dropping it cancels either.
pub(crate) struct Search<'a, T: Targets> {
    future: Pin<Box<dyn Future<Output = Found<T>> + Send + 'a>>,
    /// Until then the source's events wait, so that the target continues exactly what the client has. It would have to
    /// generate later tokens again, and might round them differently.
    pub(crate) held_until: Option<Instant>,
}

impl<'a, T: Targets> Search<'a, T> {
    pub(crate) fn start(targets: &'a T, request: Request, current: T::Target) -> Self {
        let is_switch = matches!(request.seek, Seek::At(_)) && !request.task.is_warm_up();
        Self {
            held_until: is_switch.then(|| Instant::now() + SWITCH_HOLD),
            future: Box::pin(find_better(targets, request, current)),
        }
    }

    /// Moves a job's line without a warm-up, since no client waits for its next token.
    pub(crate) fn start_faster(targets: &'a T, line: Request, current: T::Target) -> Self {
        Self {
            held_until: Some(Instant::now() + SWITCH_HOLD),
            future: Box::pin(find_faster(targets, line, current)),
        }
    }

    /// Waits for the result of a search; for ever without one. Cancel-safe.
    pub(crate) async fn outcome(search: &mut Option<Self>) -> Found<T> {
        match search {
            Some(search) => search.future.as_mut().await,
            None => std::future::pending().await,
        }
    }
}

/// Waits until an answer should leave its current target.
pub(crate) async fn should_migrate<T: Targets>(
    targets: &T,
    failover: &FailoverStream<T::Target>,
    asked: Instant,
    not_before: Instant,
) -> Migration {
    if !failover.may_migrate() {
        return std::future::pending().await;
    }
    tokio::time::sleep_until(not_before).await;
    let (target, rest) = (failover.target(), failover.rest());
    let may_be_late = rest.class != Class::Batch && failover.is_silent();
    // A short context finishes there, or fails over at the drain's deadline with a short pause. A long one stays for
    // its first token: without a running answer, the drained node would unload the model while its KV is fetched.
    let leaves_drain = rest.has_long_context() && !failover.is_silent();
    tokio::select! {
        biased;
        kill_in = targets.falls_silent(target), if failover.may_leave_silence() => Migration::Silent(kill_in),
        () = sheds(targets, target, rest, failover.has_begun()) => Migration::Shed,
        () = targets.drains(target), if leaves_drain => Migration::Shed,
        () = targets.comes_late(target, rest, asked), if may_be_late => Migration::Late,
    }
}

/// Waits until a target wants to be rid of an answer because of its load.
async fn sheds<T: Targets>(targets: &T, target: T::Target, rest: &Request, has_begun: bool) {
    match (rest.class, has_begun) {
        (Class::Batch, true) => targets.sheds(target, ShedLevel::MoveRunning).await,
        (Class::Batch, false) => targets.sheds(target, ShedLevel::MoveQueued).await,
        (Class::Interactive | Class::Background, _) => targets.offloads(target, rest).await,
    }
}

/// Waits until a target neither sheds a long answer nor is drained any more.
async fn recovers<T: Targets>(targets: &T, target: T::Target, rest: &Request) {
    loop {
        tokio::time::sleep(REASON_POLL_INTERVAL).await;
        tokio::select! {
            biased;
            // The lower level, so that an answer that waits for a slot counts too.
            () = sheds(targets, target, rest, false) => {}
            () = targets.drains(target) => {}
            () = tokio::time::sleep(REASON_POLL_INTERVAL) => return,
        }
    }
}

/// Sends a warm-up or the rest of an answer to a better target. The current one goes on meanwhile.
async fn find_better<T: Targets>(targets: &T, request: Request, current: T::Target) -> Found<T> {
    // People wait for other classes, and little is left to do at a warmed node.
    let is_limited = request.class == Class::Batch && request.seek.node().is_none();
    let permit = if is_limited { targets.migrations().try_acquire().ok() } else { None };
    if is_limited && permit.is_none() {
        return Found::Nothing;
    }
    let Ok((target, stream)) = targets.select(&request, &[current]).await else {
        return Found::Nothing;
    };
    if !request.task.is_warm_up() {
        return Found::Target((target, stream));
    }
    tokio::select! {
        biased;
        warmed = warm_up(stream, request.resume.len()) => warmed.map_or(Found::WarmUpFailed, Found::Warmed),
        () = recovers(targets, current, &request) => Found::Nothing,
        () = tokio::time::sleep(limits::WARM_UP_WAIT) => Found::WarmUpFailed,
    }
}

async fn find_faster<T: Targets>(targets: &T, mut line: Request, current: T::Target) -> Found<T> {
    // Lines that decided at the same moment would all leave, so each decides again in its turn.
    let _permit = targets.migrations().acquire().await;
    let Some(node) = targets.faster_node(current, &line) else {
        return Found::Overtaken;
    };

    line.seek = Seek::At(node);
    match targets.select(&line, &[current]).await {
        Ok(grant) => Found::Target(grant),
        Err(_) if targets.faster_node(current, &line).is_none() => Found::Overtaken,
        Err(_) => Found::Nothing,
    }
}

/// Reads a warm-up to its end. Its token, energy and accounting go nowhere.
async fn warm_up(mut stream: GrantedStream, tokens: usize) -> Option<WarmUp> {
    let mut reuse = Reuse::default();
    loop {
        match stream.next().await? {
            GenerationEvent::Reuse(reported) => reuse = reported,
            GenerationEvent::Failed(_)
            | GenerationEvent::Finished { reason: FinishReason::Cancelled, .. } => return None,
            GenerationEvent::Finished { .. } => break,
            _ => {}
        }
    }
    let node = stream.node;
    stream.finish();
    Some(WarmUp { node, tokens, reuse })
}
