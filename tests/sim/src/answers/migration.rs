//! Moves an answer while its target still generates it, as `common/dispatch/src/migration.rs`.

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, NodeId, Request, Reuse, Seek, ShedLevel, limits};
use pomona_routing::{FailoverStream, Handover, WarmUp};

use super::{Answer, Effect, MAX_MIGRATIONS, Stage, Targets};

/// Pause before the next search for a better target, in milliseconds.
const MIGRATION_INTERVAL_MS: u64 = 2_000;

/// A target that is asked to take over, or to warm up for that.
#[derive(Clone, Copy)]
pub(super) struct Search<P> {
    pub(super) place: P,
    at: u64,
    /// Whether its only reason is a late first token.
    is_late: bool,
    is_rescue: bool,
    /// For a warm-up: the tokens of the answer that it covers.
    warm_up: Option<usize>,
    /// The node that has granted the warm-up.
    node: Option<NodeId>,
}

impl<P: Copy + Eq> Answer<P> {
    /// Asks a better target to take over if this one sheds the answer, is silent, starts it late, or is slow at a
    /// job's line.
    pub(super) fn look_for_better(
        &mut self,
        number: u64,
        source: P,
        places: &impl Targets<P>,
        asking: &mut usize,
        now: u64,
    ) -> Vec<Effect<P>> {
        let is_batch = self.request.class == Class::Batch;
        let has_begun = self.relay.as_ref().is_some_and(FailoverStream::has_begun);
        let is_shed = match (is_batch, has_begun) {
            (true, true) => places.shed_level(source) >= ShedLevel::MoveRunning,
            (true, false) => places.shed_level(source) >= ShedLevel::MoveQueued,
            (false, _) => places.offloads(source, number),
        };
        if let Some(search) = self.better {
            let is_wanted = is_shed || (is_batch && places.shed_level(source) >= ShedLevel::MoveQueued);
            let goes_on = match search.node {
                Some(_) => is_wanted && now < search.at + limits::WARM_UP_WAIT.as_millis() as u64,
                None => now < search.at + places.grant(Seek::Any),
            };
            if goes_on {
                return Vec::new();
            }
            self.handover.on_refused();
            self.end_search(now);
            return vec![Effect::Cancel(search.place, number)];
        }
        let is_due = now >= self.stays_until && (!is_batch || *asking < MAX_MIGRATIONS);
        let Some(relay) = self.relay.as_ref().filter(|relay| is_due && relay.may_migrate()) else {
            return Vec::new();
        };
        if !is_shed && let Some((place, node)) = places.faster(relay.rest(), source) {
            let sent = Request { seek: Seek::At(node), ..places.prepare(relay.rest(), place, &[source]) };
            self.better =
                Some(Search { place, at: now, is_late: false, is_rescue: false, warm_up: None, node: None });
            *asking += 1;
            places.chosen(place, &sent);
            return vec![Effect::Open(place, number, Box::new(sent))];
        }
        let is_late = !is_batch && relay.is_silent() && places.comes_late(number);
        let next = match places.silence(source).filter(|_| relay.may_leave_silence()) {
            Some((node, kill_in)) => Handover::rescue(relay.rest(), node, kill_in),
            None if is_shed || is_late => self.handover.next_request(relay.rest()),
            None => return Vec::new(),
        };
        let Some(place) = places.better(&next, source) else {
            self.handover.on_refused();
            return Vec::new();
        };
        self.better = Some(Search {
            place,
            at: now,
            is_late: is_late && !is_shed,
            is_rescue: next.hints.prefill_within_ms.is_some(),
            warm_up: next.task.is_warm_up().then_some(next.resume.len()),
            node: None,
        });
        *asking += usize::from(is_batch);
        let sent = Request { seek: next.seek, ..places.prepare(&next, place, &[source]) };
        vec![Effect::Open(place, number, Box::new(sent))]
    }

    /// Handles an event from the target of its search; `node` has sent or granted it.
    pub(super) fn on_found(
        &mut self,
        number: u64,
        source: P,
        (node, event): (NodeId, &GenerationEvent),
        now: u64,
    ) -> Vec<Effect<P>> {
        let (Some(search), Some(relay)) = (&mut self.better, &mut self.relay) else {
            return Vec::new();
        };
        let place = search.place;
        let mut effects = Vec::new();
        match (search.warm_up, event) {
            (_, GenerationEvent::Failed(_)) if search.node.is_some() => self.handover.on_failed(),
            (_, GenerationEvent::Failed(_)) => self.handover.on_refused(),
            (Some(tokens), GenerationEvent::Finished { .. }) => {
                let (node, reuse) = (search.node.unwrap_or(node), Reuse::default());
                self.handover.on_warmed(WarmUp { node, tokens, reuse });
                self.better = None;
                return effects;
            }
            (Some(_), _) => {
                search.node.get_or_insert(node);
                return effects;
            }
            // The late token is here.
            (None, _) if search.is_late && relay.has_begun() => effects.push(Effect::Cancel(place, number)),
            (None, _) => {
                // The new target has granted it: now leave the old one.
                relay.migrate();
                if search.is_rescue {
                    relay.leave_silence();
                }
                relay.failed_over(place, node);
                (self.stage, self.maker) = (Stage::Revision(place), Some(node));
                self.handover = Default::default();
                effects.push(Effect::Cancel(source, number));
            }
        }
        self.end_search(now);
        effects
    }

    fn end_search(&mut self, now: u64) {
        self.better = None;
        self.stays_until = now + MIGRATION_INTERVAL_MS;
    }
}
