//! What the facts say about the machines and keys of a month.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::policy::spending::IngressId;
use pomona_common::{KeyId, MachineRole, NodeId};

use crate::month::Month;
use crate::records::Fact;

/// A loss is named in the reports of its month and the one before.
const LOSS_REACH_S: u64 = 62 * 86_400;

#[derive(Debug, Default)]
pub(crate) struct Context {
    pub(crate) members: BTreeMap<Option<NodeId>, Membership>,
    pub(crate) key_names: BTreeMap<KeyId, String>,
    coordinator_names: BTreeMap<u64, String>,
    /// Kept after the node's removal.
    nodes_of_coordinators: BTreeMap<u64, NodeId>,
    /// Several coordinators may have noted the same one.
    pub(crate) losses: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Membership {
    pub(crate) name: Option<String>,
    pub(crate) role: Option<MachineRole>,
    pub(crate) joined_s: Option<u64>,
    pub(crate) left_s: Option<u64>,
}

impl Context {
    /// Later facts replace earlier ones.
    pub(crate) fn of(month: Month, facts: Vec<Fact>) -> Self {
        let start_s = month.seconds().start;
        let reach = start_s..start_s + LOSS_REACH_S;
        let mut context = Self::default();
        let mut unwritten: BTreeMap<String, BTreeMap<u64, u64>> = BTreeMap::new();
        for fact in facts {
            match fact {
                Fact::Key { id, name } => drop(context.key_names.insert(id, name)),
                Fact::Joined { id, name, role, at_s } => {
                    let member = context.members.entry(Some(id)).or_default();
                    (member.name, member.role, member.joined_s) = (Some(name), Some(role), Some(at_s));
                }
                Fact::Left { id, name, at_s } => {
                    let member = context.members.entry(Some(id)).or_default();
                    (member.name, member.left_s) = (Some(name), Some(at_s));
                }
                Fact::Coordinator { number, name, node } => {
                    context.coordinator_names.insert(number, name);
                    context.nodes_of_coordinators.extend(node.map(|node| (number, node)));
                }
                Fact::Gap { name, at_s } if reach.contains(&at_s) => {
                    context.losses.insert(format!("{name} deleted unread records"));
                }
                Fact::RemovedUnread { name, at_s } if reach.contains(&at_s) => {
                    context.losses.insert(format!("{name} was removed while offline"));
                }
                Fact::Unwritten { name, day_s, records } if month.seconds().contains(&day_s) => {
                    let count = unwritten.entry(name).or_default().entry(day_s).or_default();
                    *count = records.max(*count);
                }
                Fact::Full { day_s } if month.seconds().contains(&day_s) => {
                    context.losses.insert("a full ledger refused records of batch jobs".to_owned());
                }
                Fact::Late { name, month: late } if late == month => {
                    context
                        .losses
                        .insert(format!("{name} delivered records after the month was reduced to its sums"));
                }
                Fact::Gap { .. }
                | Fact::RemovedUnread { .. }
                | Fact::Unwritten { .. }
                | Fact::Full { .. }
                | Fact::Late { .. }
                | Fact::Ticket(_) => {}
            }
        }
        for (name, days) in unwritten {
            let records = days.into_values().fold(0, u64::saturating_add);
            context
                .losses
                .insert(format!("{name} could not write {records} of its records (full or failing disk)"));
        }
        context
    }

    /// Both endpoints of one machine give the same id.
    pub(crate) fn machine_of(&self, ingress: IngressId) -> IngressId {
        match ingress {
            IngressId::Coordinator(number) => {
                self.nodes_of_coordinators.get(&number).map_or(ingress, |node| IngressId::Node(*node))
            }
            IngressId::Node(_) => ingress,
        }
    }

    /// Known only for nodes.
    pub(crate) fn joined_s(&self, machine: IngressId) -> Option<u64> {
        match machine {
            IngressId::Node(id) => self.members.get(&Some(id))?.joined_s,
            IngressId::Coordinator(_) => None,
        }
    }

    pub(crate) fn name_of(&self, machine: IngressId) -> Option<String> {
        let name = match machine {
            IngressId::Node(id) => self.members.get(&Some(id))?.name.clone(),
            IngressId::Coordinator(number) => self.coordinator_names.get(&number).cloned(),
        };
        name.filter(|name| !name.is_empty())
    }
}
