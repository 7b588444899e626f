//! Checks what a further model's weights leave of the other models' contexts.

use pomona_common::ModelRecord;
use pomona_common::machine::capacity::MemoryBudget;

use super::Site;
use crate::planner::Planning;

/// Context length, in tokens, that a coding agent needs. A model that has not been requested is not loaded if it would
/// reduce another model's context below this length.
const AGENT_CONTEXT: u32 = 100_000;
/// Encoder models are exempt from the context-length check as long as the remaining KV budget is at least this many
/// times the size of their weights.
const KV_PER_ENCODER_BYTE: u64 = 10;
/// A single long sequence cannot use one part in this many of the KV budget: the engine reserves some of the budget for
/// short requests, and each sequence also has a fixed-size overhead.
const BUDGET_MARGIN_DIVISOR: u64 = 8;

impl Site<'_> {
    /// Whether this model's weights would shrink the KV budget so far that another model on the node could not hold
    /// `AGENT_CONTEXT` tokens (or its full context, if that is shorter).
    pub(crate) fn shortens_context(&self, model: &ModelRecord, victims: &[&ModelRecord]) -> bool {
        let need = self.need(model);
        if need == 0 || !self.node.has_automatic_budget || self.node.memory_total.is_none() {
            return false;
        }

        let added = if self.holds.contains(&model.name) { 0 } else { need };
        let left = self.kv_budget_after(added, self.need_of_all(victims));
        let others = || self.held().filter(|held| held.name != model.name && !victims.contains(held));
        // Small encoder models are exempt, since they take little of the KV budget.
        if !model.task().is_chat() {
            let encoders = others().filter(|held| !held.task().is_chat());
            let bytes = encoders.map(|held| self.need(held)).fold(need, u64::saturating_add);
            if bytes <= left / KV_PER_ENCODER_BYTE {
                return false;
            }
        }

        others()
            .any(|held| held.kv_bytes_per_token.saturating_mul(held.context.min(AGENT_CONTEXT).into()) > left)
    }

    /// The KV budget after `added` bytes of weights are loaded and `freed` bytes are unloaded.
    fn kv_budget_after(&self, added: u64, freed: u64) -> u64 {
        let weights = self.planned.saturating_add(added).saturating_sub(freed);
        match self.node.memory_total.filter(|_| self.node.has_automatic_budget) {
            Some(total) => MemoryBudget::for_machine(total, self.node.gpu(), weights).kv,
            None => self.node.kv_budget,
        }
    }
}

impl<'a> Planning<'a> {
    /// Whether loading `added` and evicting `victims` would reduce the context length advertised to clients for any
    /// model. The advertised length is the largest that any node offers.
    pub(crate) fn shortens_offered_context(
        &self,
        site: &Site<'a>,
        added: &ModelRecord,
        victims: &[&ModelRecord],
    ) -> bool {
        let budget_before = site.kv_budget_after(0, 0);
        let budget_after = site.kv_budget_after(site.need(added), site.need_of_all(victims));

        site.held().any(|held| {
            let Some(&tokens) = site.node.contexts.get(&held.name) else {
                return false;
            };
            let bytes = held.kv_bytes_per_token.saturating_mul(tokens.into());
            let suffices = |budget: u64| {
                budget >= budget_before
                    || (tokens >= held.context && bytes <= budget - budget / BUDGET_MARGIN_DIVISOR)
            };

            let stays_here = suffices(budget_after) && victims.iter().all(|victim| victim.name != held.name);
            // Reported context lengths ignore planned loads, so check the planned KV budget too.
            let stays_elsewhere = self.other_shared_replicas(site, &held.name).any(|other| {
                other.node.contexts.get(&held.name) >= Some(&tokens) && suffices(other.kv_budget_after(0, 0))
            });
            !stays_here && !stays_elsewhere
        })
    }
}
