//! The invariant that no work queues at one rack or rented Mac while another that may take it is idle. It is written
//! from the manual, with the reports and the open requests alone, and not with the router.

use std::time::Duration;

use pomona_common::request::context_fit::ContextFit;
use pomona_common::{NodeId, Request};
use pomona_decide::RequestScope;
use pomona_routing::PrefixHashes;

use super::{Connected, Coordinator};

/// Cached tokens of its own for which a conversation may wait.
const CONVERSATION_TOKENS: u32 = 1024;

impl Coordinator {
    /// The idle Mac that a request has passed over for the queue of `target`.
    pub fn idle_beside_queue(
        &self,
        target: NodeId,
        request: &Request,
        now: u64,
        now_s: u64,
    ) -> Option<NodeId> {
        // Other routers promise nothing, and a request that was refused or has failed avoids nodes.
        let is_products = self.router.is_none() && self.by_load.is_none();
        if !is_products
            || !self.answers.is_first_try(request.id.bits() as u64)
            || self.state.is_personal(target)
        {
            return None;
        }

        let open = self.in_flight();
        let (_, report) = self.sessions.get(&target)?.report.as_ref()?;
        let slots = report.engine.as_ref()?.knobs.class(request.class).max_slots;
        let rivals = open.iter().filter(|(node, kind)| *node == target && kind.class == request.class);
        if rivals.count() <= slots as usize {
            return None;
        }

        let hits = self.affinity.hits(request.class, &PrefixHashes::of(request), Duration::from_millis(now));
        if hits.get(&target).is_some_and(|hit| hit.own >= CONVERSATION_TOKENS) {
            return None;
        }

        let unasked = self.sessions.iter().filter(|(id, _)| open.iter().all(|(node, _)| node != *id));
        let mut idle =
            unasked.filter(|(id, connected)| self.has_contact(**id, now) && is_idle(connected, request));
        idle.find(|(id, connected)| self.may_take(**id, connected, request, now_s)).map(|(id, _)| *id)
    }

    fn may_take(&self, id: NodeId, connected: &Connected, request: &Request, now_s: u64) -> bool {
        let (state, model) = (&self.state, &request.model);
        !state.is_personal(id)
            && connected.facts.illness.is_none()
            && state.rank_for(RequestScope::of(request), id, connected.audience).is_some()
            && !state.availability(id, now_s).is_draining()
            && !state.sheds(id)
            && !state.is_stopped_on(model, id)
            && !state.gates.relocates(id, model, now_s)
            && ContextFit::of(request, connected.capacity.context(model)) == ContextFit::Whole
    }
}

/// Whether a node has reported the request's model, slots for its class, and no work.
fn is_idle(connected: &Connected, request: &Request) -> bool {
    let engine = connected.report.as_ref().and_then(|(_, report)| report.engine.as_ref());
    engine.is_some_and(|engine| {
        engine.models.contains_key(&request.model)
            && engine.knobs.class(request.class).max_slots > 0
            && engine.classes.values().all(|class| class.running + class.waiting == 0)
    })
}
