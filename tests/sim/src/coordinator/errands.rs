//! Requests that a coordinator makes for no client: stages and standby copies, as `coordinator/src/dispatch/`.

use std::collections::BTreeMap;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{FinishReason, NodeId, Request};
use pomona_decide::dispatch::RequestKind;
use pomona_routing::standby::{CopyOutcome, CopyQueue};

use crate::wire::Wire;

/// Numbers of errands lie above those of answers.
const FIRST_NUMBER: u64 = 1 << 48;

/// A message for a node.
pub(super) type Order = (NodeId, Wire);

/// The stages that an answer's engine may ask for, the decoder's own last.
pub(super) type StageRequests = Vec<(NodeId, Request)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Errand {
    Stage { answer: u64, kind: RequestKind },
    Copy { holder: NodeId },
}

#[derive(Default)]
pub(super) struct Errands {
    pub(super) offered: BTreeMap<u64, StageRequests>,
    pub(super) copies: CopyQueue,
    running: BTreeMap<u64, (NodeId, Errand)>,
    started: u64,
}

impl Errands {
    pub(super) fn is_errand(number: u64) -> bool {
        number >= FIRST_NUMBER
    }

    /// The node of each running stage.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = (NodeId, RequestKind)> {
        self.running.values().filter_map(|(node, errand)| match errand {
            Errand::Stage { kind, .. } => Some((*node, *kind)),
            Errand::Copy { .. } => None,
        })
    }

    /// Starts an answer's stages, unless a helper has become `busy` since the plan.
    pub(super) fn start_stages(&mut self, answer: u64, busy: &[NodeId]) -> Vec<Order> {
        let stages = self.offered.remove(&answer).unwrap_or_default();
        let mut helpers = stages.iter().rev().skip(1);
        if helpers.any(|(node, _)| busy.contains(node)) {
            return Vec::new();
        }
        let start = |(node, request): (NodeId, Request)| {
            let kind = RequestKind::of(&request);
            self.start(node, request, Errand::Stage { answer, kind })
        };
        stages.into_iter().map(start).collect()
    }

    pub(super) fn end_stages(&mut self, answer: u64) -> Vec<Order> {
        self.offered.remove(&answer);
        let mut cancels = Vec::new();
        self.running.retain(|number, (node, errand)| {
            let ends = matches!(*errand, Errand::Stage { answer: own, .. } if own == answer);
            cancels.extend(ends.then_some((*node, Wire::Cancel(*number))));
            !ends
        });
        cancels
    }

    pub(super) fn start_copy(&mut self, target: NodeId, request: Request, holder: NodeId) -> Order {
        self.start(target, request, Errand::Copy { holder })
    }

    pub(super) fn on_event(&mut self, number: u64, event: &GenerationEvent) -> Vec<Order> {
        match event {
            GenerationEvent::Finished { reason: FinishReason::Stop, .. } => {
                self.end(number, CopyOutcome::Done)
            }
            GenerationEvent::Finished { .. } | GenerationEvent::Failed(_) => {
                self.end(number, CopyOutcome::Pending)
            }
            _ => Vec::new(),
        }
    }

    /// Ends the errands at a node whose session has ended.
    pub(super) fn lose(&mut self, lost: NodeId) -> Vec<Order> {
        let at_it = self.running.iter().filter(|(_, (node, _))| *node == lost);
        let numbers: Vec<u64> = at_it.map(|(number, _)| *number).collect();
        let end = |number| self.end(number, CopyOutcome::Pending);
        numbers.into_iter().flat_map(end).collect()
    }

    fn start(&mut self, node: NodeId, request: Request, errand: Errand) -> Order {
        self.started += 1;
        let number = FIRST_NUMBER + self.started;
        self.running.insert(number, (node, errand));
        (node, Wire::Open(number, Box::new(request)))
    }

    /// A simulated stage ends by itself only if it fails.
    fn end(&mut self, number: u64, outcome: CopyOutcome) -> Vec<Order> {
        match self.running.remove(&number) {
            Some((_, Errand::Stage { answer, .. })) => return self.end_stages(answer),
            Some((_, Errand::Copy { holder })) => self.copies.finish(holder, outcome),
            None => {}
        }
        Vec::new()
    }
}
