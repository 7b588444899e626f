//! The sequences that wait on this node for an engine, a load, or their model's turn.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::policy::callers::{DISPLACED, displaced_entry};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, Failure, ModelName, Request, limits};

use super::Sequences;
use crate::supervisor::models::Models;
use crate::supervisor::process::EngineProcess;

impl Sequences {
    /// Makes room for a request among the parked ones, or returns its refusal. Less urgent requests do not count.
    pub(in crate::supervisor) fn make_room(&mut self, new: &Request) -> Option<Failure> {
        if self.parked(|request| request.urgency() <= new.urgency()).len() < limits::QUEUE.capacity {
            return None;
        }
        self.crowd.note_refusal(new);

        let refusal = |detail: &str| Failure::Overloaded { detail: detail.into(), retry_after_s: 5 };
        let peers = self.parked(|request| request.urgency() == new.urgency()).into_iter();
        let waiting: Vec<_> =
            peers.map(|sequence| (sequence, self.active[&sequence].request.queue_claim())).collect();
        let displaced = displaced_entry(&waiting, new.queue_claim());
        let Some(displaced) = displaced.and_then(|sequence| self.active.remove(&sequence)) else {
            return Some(refusal("this node's queue is full of requests that wait for their models"));
        };

        displaced.notify(GenerationEvent::Failed(refusal(DISPLACED)));
        None
    }

    /// Submits the sequences that wait for a model.
    pub(in crate::supervisor) fn resume_parked(
        &mut self,
        model: &ModelName,
        models: &mut Models,
        engine: &EngineProcess,
    ) {
        let parked = self.parked(|request| request.model == *model);
        self.submit_suspects_first(parked, models, Some(engine));
    }

    /// Fails the sequences that wait for a model that could not be loaded: they go elsewhere.
    pub(in crate::supervisor) fn fail_parked(&mut self, model: &ModelName, reason: &str) {
        for sequence in self.parked(|request| request.model == *model) {
            self.fail_without_model(sequence, reason);
        }
    }

    /// Fails the sequences that wait for a model outside the target, unless they await its place: they go elsewhere.
    pub(in crate::supervisor) fn fail_unwanted(&mut self, target: &BTreeSet<ModelName>) {
        for sequence in self.parked(|request| !target.contains(&request.model) && !request.hints.awaits_place)
        {
            self.fail_without_model(sequence, "it is no longer placed on this node");
        }
    }

    /// Tells the clients of parked sequences what they wait for, and fails those that wait in vain.
    pub(in crate::supervisor) fn review_parked(&mut self, models: &Models) {
        let stored = models.stored_models();
        let mut failed = Vec::new();
        for (sequence, active) in self.active.iter_mut().filter(|(_, active)| active.is_parked()) {
            let model = active.request.model.clone();
            let behind = models.turns().in_the_way(&model);
            active.announce_parking(behind);

            // A coordinator looks for a place only while another model is in the way, which a drain may have unloaded.
            let may_get_place = behind.is_some() && stored.iter().any(|record| record.name == model);
            if !models.turns().admits(&model) && !may_get_place {
                failed.push((*sequence, "it is not placed on this node"));
            } else if active.is_parked_longer_than(limits::QUEUE.wait) {
                // The watchdog bounds a load, a deadline the drain before it, and the client's timeout a turn's wait.
                if models.is_changing(&model) {
                    active.park()
                } else {
                    failed.push((*sequence, "the engine did not restart in time"))
                }
            }
        }

        for (sequence, detail) in failed {
            self.fail_without_model(sequence, detail);
        }
    }

    pub(super) fn parked_counts(&self) -> BTreeMap<(ModelName, Class), u32> {
        let mut counts = BTreeMap::new();
        for active in self.active.values().filter(|active| active.is_parked()) {
            *counts.entry((active.request.model.clone(), active.request.class)).or_default() += 1;
        }
        counts
    }

    pub(super) fn fail_without_model(&mut self, sequence: u64, detail: &str) {
        if let Some(active) = self.active.remove(&sequence) {
            active.notify(GenerationEvent::Failed(Failure::not_loaded(&active.request.model, detail)));
        }
    }

    fn parked(&self, accepts: impl Fn(&Request) -> bool) -> Vec<u64> {
        let parked = self.active.iter().filter(|(_, active)| active.is_parked() && accepts(&active.request));
        parked.map(|(sequence, _)| *sequence).collect()
    }
}
