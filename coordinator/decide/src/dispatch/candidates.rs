//! Describes nodes as candidates for the router.

use std::collections::BTreeMap;

use pomona_common::machine::report::EngineReport;
use pomona_common::policy::knobs::GUARANTEED_UNMARKED_SLOTS;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{Class, NodeId, Request, Task};
use pomona_routing::{Candidate, Drawback, PrefixHit, PromptMemory, hold_back_laptops};

use super::cluster::{Cluster, NodeSnapshot};
use super::in_flight::InFlightRequests;
use super::people::{sequences, sequences_but_batch, slowdown_beside_people};
use crate::batch_slots::batch_slots;
use crate::fallback::RequestScope;

/// Cached prefixes of the request's prompt, from [`Affinity::hits`](pomona_routing::Affinity::hits).
type Hits = BTreeMap<NodeId, PrefixHit>;

impl Cluster<'_> {
    /// Nodes that have the model loaded, and that the request may use.
    pub fn candidates(&self, request: &Request, hits: &BTreeMap<NodeId, PrefixHit>) -> Vec<Candidate> {
        // A warm-up asks for one token, but the answer that follows it has to fit.
        if let Task::WarmUp { max_tokens } = request.task {
            let answer = Request { max_tokens, ..request.clone() };
            return self.loaded(&answer, hits);
        }
        self.loaded(request, hits)
    }

    /// Nodes that are planned to have the model, loaded or not. One that restarts its engine keeps the request until
    /// the model is back.
    pub fn planned(&self, request: &Request) -> Vec<Candidate> {
        let state = self.state;
        let mut candidates = Vec::new();
        for node in &self.nodes {
            if state.is_planned_on(&request.model, node.id)
                && let Some(rank) = self.rank(request, node)
            {
                let (drawbacks, health) = self.fitness(request, node, PrefixHit::default());
                candidates.push(Candidate {
                    node: node.id,
                    line: node.report_age.line,
                    // A planned node may not have reported yet.
                    drawbacks: drawbacks.without(Drawback::Late),
                    health,
                    queued: 0,
                    in_flight: 0,
                    rivals: 0,
                    slowdown: 1,
                    rank,
                    follows_rack: false,
                    is_personal: state.is_personal(node.id),
                    slots: 0,
                    full: false,
                    has_just_filled: false,
                    warm: PrefixHit::default(),
                    speed: None,
                    context: ContextFit::of(request, None),
                });
            }
        }
        candidates
    }

    fn loaded(&self, request: &Request, hits: &Hits) -> Vec<Candidate> {
        let record = self.state.catalogue.get(&request.model);
        let memory = PromptMemory::of(request, record.map_or(0, |record| record.kv_bytes_per_token));
        let mut candidates: Vec<Candidate> =
            self.nodes.iter().filter_map(|node| self.candidate(request, memory, hits, node)).collect();

        hold_back_laptops(&mut candidates);
        candidates
    }

    fn candidate(
        &self,
        request: &Request,
        memory: PromptMemory,
        hits: &Hits,
        node: &NodeSnapshot,
    ) -> Option<Candidate> {
        let state = self.state;
        let rank = self.rank(request, node)?;
        let engine = node.report.as_ref()?.engine.as_ref()?;
        let loaded = engine.models.get(&request.model)?;
        let of_model = loaded.running.saturating_add(loaded.waiting);
        let open = open_slots(request, engine);
        let is_unmarked = request.class == Class::Interactive && request.has_default_class();
        let slots = if is_unmarked { open.min(GUARANTEED_UNMARKED_SLOTS) } else { open };
        let (reported, taken) = ahead_of(request, engine, node);
        let shed_level = state.shedding(node.id).shed_level;

        let hit = hits.get(&node.id);
        let cached = hit.map_or(0, |hit| hit.tokens);
        let lacks_memory = |ahead| memory.behind(ahead).would_wait(engine, node.context, cached);
        let full = taken >= slots || lacks_memory(requests_ahead(request, engine, &node.in_flight));

        let rivals = rivals(engine, node);
        let has_people = rivals > 0 || node.has_had_people;
        let (drawbacks, health) = self.fitness(request, node, hit.copied().unwrap_or_default());

        let candidate = Candidate {
            node: node.id,
            line: node.report_age.line,
            drawbacks,
            health,
            queued: node.in_flight.estimate_total(of_model),
            in_flight: node.in_flight.total(),
            rivals,
            slowdown: if has_people { slowdown_beside_people(engine) } else { 1 },
            rank,
            follows_rack: state.follows_rack(request.class, node.id),
            is_personal: state.is_personal(node.id),
            slots,
            full,
            has_just_filled: full && reported < open && !lacks_memory(0),
            warm: Candidate::warmth(hit, request.class, shed_level, reported >= slots, slots),
            speed: node.speed,
            context: ContextFit::of(request, node.context),
        };
        if request.task.encoding().is_some() {
            return Some(candidate.for_encoding(request.class, reported.saturating_sub(of_model)));
        }
        Some(candidate)
    }

    /// A node's position in the fallback list; `None` if it must not be asked.
    pub(crate) fn rank(&self, request: &Request, node: &NodeSnapshot) -> Option<usize> {
        if node.is_outdated {
            return None;
        }
        self.state.rank_for(RequestScope::of(request), node.id, node.audience)
    }
}

/// Slots of its class that a request may take.
fn open_slots(request: &Request, engine: &EngineReport) -> u32 {
    match request.class {
        Class::Interactive if request.has_default_class() => unmarked_slots(engine),
        Class::Batch => batch_slots(engine),
        class => engine.knobs.class(class).max_slots,
    }
}

fn unmarked_slots(engine: &EngineReport) -> u32 {
    engine.knobs.interactive.max_slots - engine.knobs.editor_slots()
}

/// The sequences that come before a request: by the node's report, and now. Surplus answers yield to all but their like,
/// and leave the editors' slots free anyway.
fn ahead_of(request: &Request, engine: &EngineReport, node: &NodeSnapshot) -> (u32, u32) {
    let (reported, taken) =
        (reported_sequences(request, engine), taken_slots(request, engine, &node.in_flight));
    if request.is_surplus() || request.is_editors() {
        return (reported, taken);
    }
    let yielding = node.in_flight.estimate_surplus(request.class, node.surplus_answers);
    (reported.saturating_sub(node.surplus_answers), taken.saturating_sub(yielding))
}

/// Reported sequences of the request's class that come before it, of all models.
fn reported_sequences(request: &Request, engine: &EngineReport) -> u32 {
    let class = engine.classes.get(&request.class);
    // An editor passes the queue.
    let reported =
        class.map_or(0, |class| class.running + if request.is_editors() { 0 } else { class.waiting });
    // The report may still count the warm-up that has just ended.
    reported.saturating_sub(request.seek.node().is_some().into())
}

/// Sequences of the request's class that come before it now.
fn taken_slots(request: &Request, engine: &EngineReport, in_flight: &InFlightRequests) -> u32 {
    let reported = reported_sequences(request, engine);
    if !request.is_editors() {
        return in_flight.estimate(request.class, reported);
    }

    // A burst of unmarked requests leaves the editors' slots free.
    let all = in_flight.estimate(request.class, sequences(engine, request.class));
    all.min(reported.max(unmarked_slots(engine)).saturating_add(in_flight.new_editors()))
}

/// Sequences other than batch, by the report or by this coordinator's newer count.
fn rivals(engine: &EngineReport, node: &NodeSnapshot) -> u32 {
    // After a quick tool call, an agent's previous turn would be its rival.
    let running = sequences_but_batch(engine).saturating_sub(node.just_ended);
    running.max(node.in_flight.but_batch())
}

/// Requests that hold no memory by the node's last report, and get theirs first. Batch gives its memory up.
fn requests_ahead(request: &Request, engine: &EngineReport, in_flight: &InFlightRequests) -> u32 {
    if request.class == Class::Batch {
        return 0;
    }

    let unreported = in_flight.but_batch().saturating_sub(sequences_but_batch(engine));
    // A handover has to start at once.
    let queue = engine.classes.get(&request.class).filter(|_| request.seek.is_optional());
    unreported.saturating_add(queue.map_or(0, |class| class.waiting))
}
