//! What a coordinator makes of its nodes' events: it learns where KV is, starts stages, and orders standby copies.

use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, NodeId, Request};
use pomona_routing::PrefixHashes;
use pomona_routing::standby::{CopyOutcome, NoCopy, Turn};

use super::errands::{Errands, Order};
use super::{Coordinator, Effect, REPORT_LAG_MS};

impl Coordinator {
    pub(super) fn on_event(
        &mut self,
        node: NodeId,
        number: u64,
        event: GenerationEvent,
        now: u64,
    ) -> Vec<Effect> {
        if Errands::is_errand(number) {
            return sent(self.errands.on_event(number, &event));
        }
        if let Some(router) = &mut self.router {
            router.on_event(number, &event, now);
        }
        let at = Duration::from_millis(now);
        let mut effects = Vec::new();
        match (&event, self.answers.asked(number)) {
            (GenerationEvent::Granted, Some(asked)) => self.affinity.note(&PrefixHashes::of(asked), node, at),
            (GenerationEvent::AwaitsStages, Some(_)) => {
                let busy: Vec<NodeId> = self
                    .in_flight()
                    .into_iter()
                    .filter(|(_, kind)| kind.class != Class::Batch)
                    .map(|(node, _)| node)
                    .collect();
                return sent(self.errands.start_stages(number, &busy));
            }
            (GenerationEvent::Chunk(_), Some(_)) => effects = sent(self.errands.end_stages(number)),
            (GenerationEvent::Finished { accounting, .. }, Some(asked)) => {
                let is_whole = self.answers.is_whole(number, accounting);
                if let Some(by_load) = self.by_load.as_mut().filter(|_| is_whole) {
                    by_load.note(asked, accounting, at);
                }
                if asked.class != Class::Batch {
                    self.ends.retain(|(ended, _)| now < ended + REPORT_LAG_MS);
                    self.ends.push((now, node));
                }
                let (turn, ingress) = (asked.clone(), self.asked_by.get(&number).copied());
                self.queue_copy(turn, node, ingress, now);
            }
            _ => {}
        }
        let next = self.answers.on_event(node, node, number, event, now);
        effects.extend(self.follow(next, now));
        effects
    }

    /// Queues the standby copy of a turn. A `holder` that is its own `ingress` has asked for it.
    pub(super) fn queue_copy(&mut self, request: Request, holder: NodeId, ingress: Option<NodeId>, now: u64) {
        let turn = Turn { request, holder, ingress, is_asked: ingress == Some(holder) };
        if self.router.is_none() && self.by_load.is_none() && self.state.refuses_copy(&turn).is_none() {
            self.errands.copies.push(turn, Duration::from_millis(now));
        }
    }

    pub(super) fn start_copies(&mut self, now: u64, now_s: u64) -> Vec<Effect> {
        let mut orders = Vec::new();
        while let Some(copy) = self.errands.copies.next(Duration::from_millis(now)) {
            let turn = &copy.turn;
            let targets =
                self.with_view(now, now_s, |_, view| view.snapshot(&turn.request).standby_targets(turn));
            let outcome = match targets.as_deref() {
                Ok([target, ..]) => {
                    orders.push(self.errands.start_copy(*target, copy.request(), turn.holder));
                    continue;
                }
                Err(NoCopy::HolderAbsent | NoCopy::NoTarget) => CopyOutcome::Pending,
                _ => CopyOutcome::Done,
            };
            self.errands.copies.finish(turn.holder, outcome);
        }
        sent(orders)
    }
}

pub(super) fn sent(orders: Vec<Order>) -> Vec<Effect> {
    let send = |(node, wire)| Effect::Send(node, wire);
    orders.into_iter().map(send).collect()
}
