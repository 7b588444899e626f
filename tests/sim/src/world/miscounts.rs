//! Compares the cluster's count of key usage with what the nodes took.

use std::collections::BTreeMap;

use pomona_common::policy::spending::IngressId;
use pomona_decide::{ClusterState, Command, apply_proposal};

use crate::quotas::{Quota, counted, record, tokens};
use crate::world::World;

impl World {
    /// Finds usage that was counted twice or lost, after all faults are over and all nodes had time to report.
    /// Coordinators' clocks may have been off by a day, which resets the daily count, so the right clock is used.
    pub(crate) fn miscounts(&self, agreed: &ClusterState) -> Vec<String> {
        let (mut state, now_s) = (ClusterState::default(), self.now_s());
        // What was ever told, each batch once.
        let mut reported = BTreeMap::new();
        for (index, proposal) in self.log.entries.iter().enumerate() {
            let mut proposal = proposal.clone();
            if let Command::ChargeKeys { charges, now_s: proposed_s } = &mut proposal.command {
                // Rebase times from the leader's clock to now.
                for one in charges.iter_mut().flat_map(|(_, batch)| &mut batch.spent) {
                    one.at_s = (one.at_s + now_s).saturating_sub(*proposed_s);
                }
                *proposed_s = now_s;
                let batches = charges.iter().map(|(entry, batch)| {
                    let number = (*entry, batch.instance, batch.number);
                    (number, tokens(batch))
                });
                reported.extend(batches);
            }
            apply_proposal(&mut state, index as u64 + 1, &proposal);
        }
        let of_node = |quota: &Quota| {
            let Quota { node, taken, lost, .. } = *quota;
            let its = reported.iter().filter(|((entry, ..), _)| *entry == IngressId::Node(node));
            let (reported, is) = (its.map(|(_, tokens)| tokens).sum(), counted(&state, node, now_s));
            let by_their_clocks = counted(agreed, node, now_s);
            let holds = (taken - lost..=taken).contains(&is) && is.max(by_their_clocks) <= reported;
            let name = &record(node).name;
            (!holds).then(|| {
                format!(
                    "key {name}: {is} tokens are counted, {reported} told, {taken} taken, {lost} of them lost"
                )
            })
        };
        self.nodes.iter().filter_map(|node| of_node(&node.quota)).collect()
    }
}
