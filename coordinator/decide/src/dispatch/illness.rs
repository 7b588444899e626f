//! Decides what a node's illness means for a request, and where a request may go from a silent engine.

use std::time::Duration;

use pomona_common::protocol::illness::Symptom;
use pomona_common::{Request, Seek, limits};
use pomona_routing::{Candidate, Drawback, Drawbacks, Effect, Health, PrefixHit, Purpose, Work};

use super::cluster::{Cluster, NodeSnapshot};

/// Most uncached tokens of a slow node's trial. A person waits for it, perhaps ten times as long as usual.
const MAX_SLOW_TRIAL_TOKENS: u32 = 4096;

impl Cluster<'_> {
    /// The drawbacks for which a node is asked last, and its place among its kind.
    pub(super) fn fitness(
        &self,
        request: &Request,
        node: &NodeSnapshot,
        hit: PrefixHit,
    ) -> (Drawbacks, Health) {
        let all = self.drawbacks(node, &request.model);
        let having = |effect| all.with_effect(effect, Purpose::Request(request.class));
        let (last, is_last_of_kind) = (having(Effect::Last), !having(Effect::LastOfKind).is_empty());

        if request.hints.lost_on.contains(&node.id) {
            return (last.with(Drawback::Failing), Health::Well);
        }

        let is_new = request.seek == Seek::Any && request.resume.is_empty();
        // The report that withdraws the wish comes up to a second after the trial's start.
        let may_be_trial = is_new && node.in_flight.total() == 0;
        let is_short = request.length().saturating_sub(hit.tokens) <= MAX_SLOW_TRIAL_TOKENS;
        let has_conversation = hit.own as usize >= limits::KV_TRANSFER_TOKENS;

        match node.illness.map(|illness| (illness.symptom, illness.wants_trial && may_be_trial)) {
            Some((Symptom::Failing, true)) => (last.without(Drawback::Failing), Health::OnTrial),
            Some((Symptom::Slow { .. }, true)) if is_short => (last, Health::OnTrial),
            // The turn joins its cache, and leaves again at once if a prefill elsewhere is quicker than the wait.
            Some((Symptom::Silent { .. }, _)) if is_new && has_conversation => {
                (last.without(Drawback::Silent), Health::Well)
            }
            _ => (last, if is_last_of_kind { Health::Slow } else { Health::Well }),
        }
    }

    /// Keeps the candidates that prefill a request before the silent engine that it leaves is killed.
    pub(super) fn keep_quicker_than_kill(&self, request: &Request, candidates: &mut Vec<Candidate>) {
        let Some(kill_in_ms) = request.hints.prefill_within_ms else {
            return;
        };

        let prefill = Work { answer: 0, ..Work::of(request) };
        let fastest = prefill.fastest(self.nodes.iter().filter_map(|node| node.speed));
        candidates.retain(|candidate| {
            let time = prefill.least_time(candidate.speed, &fastest, candidate.warm.tokens, 0);
            time <= Duration::from_millis(kill_in_ms.into())
        });
    }
}
