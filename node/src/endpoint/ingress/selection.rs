//! Asks a request's targets in turn until one grants it. `pomona_node_decide::attempts` decides their order.

use std::time::Duration;

use pomona_common::{Failure, NodeId, Request, Seek};
use pomona_dispatch::{GrantedStream, Targets, fails_everywhere};
use pomona_link::Session;
use pomona_node_decide::offload::Location;
use pomona_node_decide::{Attempt, IngressTarget, LocalModel};

use super::Ingress;
use super::refusals::Refusals;
use crate::machine::offload::EntryGuard;

/// Rounds through the coordinators for one request, while they restart in turn.
const COORDINATOR_ROUNDS: usize = 3;
/// Timeout of a coordinator, which asks up to three nodes first. Lost connections are noticed sooner.
const GRANT_TIMEOUT: Duration = Duration::from_secs(16);

/// Time that other nodes have to start a request that would be late here, before it starts here anyway. Its delay is
/// longer.
const FASTER_NODE_TIMEOUT: Duration = Duration::from_millis(300);

/// The same for a request that leaves a busy node. An agent's prompt is hundreds of kilobytes, and travels twice. One
/// whose images take longer starts here, and moves while it runs.
const OFFLOAD_TIMEOUT: Duration = Duration::from_secs(2);

type Grant = (IngressTarget, GrantedStream);

/// Finds the target for a request; those in `avoid` are asked last.
pub(super) async fn select(
    ingress: &Ingress,
    request: &Request,
    avoid: &[IngressTarget],
) -> Result<Grant, Failure> {
    // Of the answers that are to leave this machine, the shorter ones get the free slots elsewhere.
    let is_search = request.seek.is_optional() && request.seek.node().is_none();
    if is_search && !ingress.offload.wait_for_shorter(request).await {
        return Err(ingress.not_answered(request));
    }
    ingress.load_if_alone(request).await?;

    let (entry, here) = ingress.register(request);
    let was_tried_here = avoid.contains(&IngressTarget::Here);
    let mut selection =
        Selection { ingress, request, avoid, entry, here, was_tried_here, refusals: Refusals::default() };
    let mut grant = selection.ask_in_rounds().await?;
    // A machine's own request needs no majority of the coordinators.
    if grant.is_none() && selection.refusals.lack_verdict() && ingress.load_without_plan(request).await? {
        grant = selection.ask_only_here().await?;
    }

    let Selection { entry, refusals, .. } = selection;
    match grant {
        Some((target, stream)) => {
            let other = ingress.share.count(request).filter(|_| target == IngressTarget::Here);
            Ok((target, stream.holding((entry, other))))
        }
        None => {
            entry.locate(Location::Pending);
            Err(refusals.into_failure().unwrap_or_else(|| ingress.not_answered(request)))
        }
    }
}

/// One request on its way through its targets. The `ask_` methods return `None` if none grants it, and fail if none ever
/// would.
struct Selection<'a> {
    ingress: &'a Ingress,
    request: &'a Request,
    avoid: &'a [IngressTarget],
    /// Tells the offload rules where the request is.
    entry: EntryGuard,
    here: LocalModel,
    was_tried_here: bool,
    refusals: Refusals,
}

impl Selection<'_> {
    /// Asks all targets, and again if only lost coordinators were in the way.
    async fn ask_in_rounds(&mut self) -> Result<Option<Grant>, Failure> {
        for _ in 0..COORDINATOR_ROUNDS {
            let before = self.ingress.coordinators.session_ids();
            if let Some(grant) = self.ask_in_order().await? {
                return Ok(Some(grant));
            }
            // A dead coordinator takes seconds to time out, and another may be back by then.
            let now = self.ingress.coordinators.session_ids();
            let has_new_session = now.into_iter().any(|id| !before.contains(&id));
            if !self.refusals.are_only_losses() || !has_new_session {
                break;
            }
        }
        Ok(None)
    }

    /// Asks the engine that has begun to load the model without a plan. Earlier refusals no longer count.
    async fn ask_only_here(&mut self) -> Result<Option<Grant>, Failure> {
        self.here = LocalModel::Expected;
        self.refusals = Refusals::default();
        self.refusals.note_search(Seek::Any);
        self.ask_in_order().await
    }

    async fn ask_in_order(&mut self) -> Result<Option<Grant>, Failure> {
        let request = self.request;
        // While the current target keeps generating, only look for a better one.
        let is_migration = request.seek != Seek::Any;
        for Attempt { target, seek, why } in self.ingress.attempts(request.class, self.here, self.avoid) {
            // A try offers a new request to other nodes, and delays its start here.
            let is_try = !is_migration && seek == Seek::Better;
            let seek = if is_migration { request.seek } else { seek };
            if (is_migration && self.avoid.contains(&target)) || self.refusals.rules_out(target, seek) {
                continue;
            }
            tracing::debug!(?target, why, "asked");
            let answer = self.send(target, seek, is_try).await;
            self.was_tried_here |= target == IngressTarget::Here;
            match answer {
                Some(Ok(stream)) => {
                    let is_accepted = self.accept(target, stream.node, seek);
                    if is_accepted {
                        return Ok(Some((target, stream)));
                    }
                }
                Some(Err(failure)) if fails_everywhere(&failure) => return Err(failure),
                Some(Err(_)) if is_try => self.refusals.note_search(seek),
                Some(Err(failure)) => self.refusals.note(target, seek, failure),
                None => {}
            }
        }
        Ok(None)
    }

    /// Decides whether a node's grant is used, and records the request's new place.
    fn accept(&mut self, target: IngressTarget, node: NodeId, seek: Seek) -> bool {
        let is_here = node == self.ingress.id;
        // No node is better than this one, which generates it or will.
        if seek.is_optional() && is_here {
            self.refusals.note_search(seek);
            return false;
        }
        // During a warm-up the answer stays where it is.
        if !self.request.task.is_warm_up() {
            self.ingress.kv_sources.note(&self.request_for(target), node);
            self.entry.locate(if is_here { Location::Local } else { Location::Remote(node) });
        }
        true
    }

    /// An answer that has a target keeps its version of the model.
    fn request_for(&self, target: IngressTarget) -> Request {
        let is_new = self.request.seek == Seek::Any && self.avoid.is_empty();
        if is_new { self.ingress.as_sent_to(target, self.request) } else { self.request.clone() }
    }

    /// Sends the request to one target; `None` if its session has ended.
    async fn send(
        &self,
        target: IngressTarget,
        seek: Seek,
        is_try: bool,
    ) -> Option<Result<GrantedStream, Failure>> {
        let is_here = target == IngressTarget::Here;
        self.entry.locate(if is_here { Location::Local } else { Location::Pending });
        let mut request = Request { seek, ..self.request_for(target) };
        request.hints.can_go_elsewhere = is_here && !self.avoid.contains(&target);
        request.hints.was_tried_at_ingress = self.was_tried_here && !is_here;
        if seek == Seek::Better {
            request.hints.finish_within_ms = self.finish_within_ms();
        }
        request.hints.kv_source = self.ingress.kv_sources.best(&request, is_here.then_some(self.ingress.id));
        match target {
            IngressTarget::Here => Some(self.send_to_engine(request).await),
            IngressTarget::Coordinator(number) => {
                let session = self.ingress.coordinators.session(number)?;
                let answer = self.send_to_coordinator(&session, request, is_try).await;
                Some(answer.map_err(|failure| self.ingress.retriable_if_listed(failure, &self.request.model)))
            }
        }
    }

    async fn send_to_engine(&self, request: Request) -> Result<GrantedStream, Failure> {
        let answer = self.ingress.generate_here(request).await?;
        Ok(GrantedStream::here(self.ingress.id, answer.events, answer.stop_handle))
    }

    async fn send_to_coordinator(
        &self,
        session: &Session,
        mut request: Request,
        is_try: bool,
    ) -> Result<GrantedStream, Failure> {
        if request.hints.finish_within_ms.is_some() {
            // The estimate of its time elsewhere needs the length of the KV that can be fetched.
            let source = request.hints.kv_source;
            request.hints.kv_source_tokens =
                source.map(|node| self.ingress.kv_sources.tokens_at(&request, node));
        }
        let id = self.ingress.id;
        if !is_try {
            return pomona_dispatch::ask(session, id, request, GRANT_TIMEOUT).await;
        }
        let timeout = if self.here == LocalModel::Busy { OFFLOAD_TIMEOUT } else { FASTER_NODE_TIMEOUT };
        pomona_dispatch::ask_within(session, id, request, timeout).await
    }

    /// The bound on the request's time elsewhere: its owner's, or a slow engine's own time. None holds on a drained node or a silent engine, nor for a
    /// prompt that is late.
    fn finish_within_ms(&self) -> Option<u32> {
        let own_time =
            self.ingress.time_while_slow(self.request).and_then(|time| time.as_millis().try_into().ok());
        let within = self.entry.finish_within_ms().or(own_time)?;
        let is_drained = self.ingress.instructions.borrow().is_draining;
        let is_silent = self.request.hints.prefill_within_ms.is_some();
        if is_drained || is_silent || self.ingress.here(self.request) == LocalModel::Late {
            return None;
        }
        Some(within)
    }
}
