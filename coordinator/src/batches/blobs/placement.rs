//! Pure decisions: which machine gets a copy, which copy is restored, and which is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::protocol::blobs::StoredBlob;
use pomona_common::{BlobRef, Holder, MachineRole, NodeId, limits};
use pomona_decide::{ClusterState, NodeRecord};

/// The blobs of each holder.
pub(super) type Listings = BTreeMap<Holder, BTreeMap<BlobRef, StoredBlob>>;

/// Suitability for a copy, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// It needs the blob anyway when it becomes the leader.
    Coordinator,
    Rack,
    Laptop,
    Draining,
    /// A node whose machine became a coordinator: it may have older copies, but gets no new ones.
    BesideCoordinator,
}

/// A process of the team's own that may have blobs.
#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) holder: Holder,
    pub(super) name: String,
    /// The holder that stands for its machine.
    machine: Holder,
    rank: Rank,
    /// False for a laptop's node: its owner could read other people's files. Its older copies stay readable.
    takes_copies: bool,
}

/// All possible holders, the most suitable first. Rented machines never are.
pub(super) fn members(state: &ClusterState) -> Vec<Member> {
    let mut members = Vec::new();
    // Without an address it has never run.
    for (number, record) in state.coordinators.iter().filter(|(_, record)| record.address.is_some()) {
        let holder = Holder::Coordinator(*number);
        members.push(Member {
            holder,
            name: record.name.clone(),
            machine: holder,
            rank: if record.laptop { Rank::Laptop } else { Rank::Coordinator },
            takes_copies: true,
        });
    }
    members.extend(state.nodes.iter().filter_map(|(id, record)| node_member(state, *id, record)));
    members.sort_by_key(|member| (member.rank, member.holder));
    members
}

fn node_member(state: &ClusterState, id: NodeId, record: &NodeRecord) -> Option<Member> {
    let beside = state.coordinator_beside(id);
    let rank = match record.role {
        MachineRole::Rented => return None,
        _ if beside.is_some() && record.key.is_none() => return None,
        // A node that awaits approval for the first time has no blobs; one that came back late may.
        _ if !record.approved && !state.late.contains(&id) => return None,
        _ if beside.is_some() => Rank::BesideCoordinator,
        _ if state.placement.availability(id).is_draining() => Rank::Draining,
        MachineRole::Rack => Rank::Rack,
        MachineRole::Laptop => Rank::Laptop,
    };
    Some(Member {
        holder: Holder::Node(id),
        name: record.name.clone(),
        machine: beside.map_or(Holder::Node(id), Holder::Coordinator),
        rank,
        takes_copies: record.role != MachineRole::Laptop,
    })
}

/// The members that may get a second copy of what the coordinator `own` has, in the order to ask them.
pub(super) fn targets(members: &[Member], own: Holder) -> Vec<&Member> {
    let is_other_machine = |member: &&Member| member.holder != own && member.holder == member.machine;
    members.iter().filter(|member| member.takes_copies).filter(is_other_machine).collect()
}

/// What the leader knows of the copies.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The latest listing of each holder, even of one that is absent now.
    pub(super) listings: Listings,
    /// Time since the listing, for the holders that did not answer in this round.
    pub(super) absent_for: BTreeMap<Holder, Duration>,
}

impl Survey {
    fn has(&self, holder: Holder, blob: BlobRef) -> bool {
        self.listings.get(&holder).is_some_and(|blobs| blobs.contains_key(&blob))
    }

    /// Counts the machines that had a blob when they were last listed.
    pub(super) fn machines_with(&self, blob: BlobRef, members: &[Member]) -> usize {
        let holding = members.iter().filter(|member| self.has(member.holder, blob));
        holding.map(|member| member.machine).collect::<BTreeSet<_>>().len()
    }

    pub(super) fn is_present(&self, holder: Holder) -> bool {
        self.listings.contains_key(&holder) && !self.absent_for.contains_key(&holder)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Repair {
    pub(super) step: RepairStep,
    pub(super) reason: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RepairStep {
    /// The leader takes a copy itself.
    Fetch,
    /// The leader sends its copy to the first of these that takes it.
    Send(Vec<Holder>),
}

/// The next step for a blob that is on fewer than two machines; `None` if it needs none, or none is possible now.
pub(super) fn repair(blob: BlobRef, own: Holder, members: &[Member], survey: &Survey) -> Option<Repair> {
    let is_long_absent = |member: &&Member| {
        let absent_for = survey.absent_for.get(&member.holder);
        absent_for.is_some_and(|time| *time >= limits::BLOB_HOLDER_ABSENCE)
    };
    let holding = members.iter().filter(|member| survey.has(member.holder, blob));
    let (gone, counted): (Vec<&Member>, Vec<&Member>) = holding.partition(is_long_absent);
    let machines: BTreeSet<Holder> = counted.iter().map(|member| member.machine).collect();
    if machines.len() >= 2 || !counted.iter().any(|member| survey.is_present(member.holder)) {
        return None;
    }
    let step = if survey.has(own, blob) {
        let mut present: Vec<_> = targets(members, own).iter().map(|member| member.holder).collect();
        present.retain(|holder| survey.is_present(*holder));
        (!present.is_empty()).then_some(RepairStep::Send(present))?
    } else {
        RepairStep::Fetch
    };
    let reason =
        if gone.is_empty() { "only one machine has it" } else { "its other holder has been absent for long" };
    Some(Repair { step, reason })
}

/// The blobs that are in use. The pins were read after the listings, and the state after the pins. So a listed blob
/// whose proposal was under way is in one of the two.
#[derive(Debug, Default)]
pub(super) struct InUse {
    pub(super) named: BTreeSet<BlobRef>,
    pub(super) pinned: BTreeSet<BlobRef>,
    /// Whether every coordinator has reported its pins.
    pub(super) has_all_pins: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Named,
    /// A coordinator is about to propose it, or a silent one might be.
    Pending,
    Unused,
}

pub(super) fn fate(stored: &StoredBlob, in_use: &InUse) -> Fate {
    let may_be_pinned = !in_use.has_all_pins && stored.age_s < limits::BLOB_GRACE.as_secs();
    if in_use.named.contains(&stored.blob) {
        Fate::Named
    } else if may_be_pinned || in_use.pinned.contains(&stored.blob) {
        Fate::Pending
    } else {
        Fate::Unused
    }
}

/// Whether a holder has a blob of the state that is in no other listing.
pub(super) fn has_last_copy(holder: Holder, state: &ClusterState, listings: &Listings) -> bool {
    state.batches.blobs().any(|blob| {
        let holding = listings.iter().filter(|(_, blobs)| blobs.contains_key(blob));
        holding.map(|(holder, _)| *holder).eq([holder])
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::{BlobDigest, KeyPrint};
    use pomona_decide::{Availability, CoordinatorRecord};

    use super::*;

    const KEY: KeyPrint = KeyPrint([1; 32]);
    const OWN: Holder = Holder::Coordinator(1);
    const STORED: StoredBlob =
        StoredBlob { blob: BlobRef { digest: BlobDigest([7; 32]), bytes: 9 }, generation: 1, age_s: 0 };

    fn node(id: u128) -> Holder {
        Holder::Node(NodeId::from_bits(id))
    }

    fn add_coordinator(state: &mut ClusterState, number: u64, joined_as: Option<u128>) {
        let record = CoordinatorRecord {
            address: Some(([127, 0, 0, 1], 1).into()),
            joined_as: joined_as.map(|id| (NodeId::from_bits(id), KEY)),
            ..CoordinatorRecord::default()
        };
        state.coordinators.insert(number, record);
    }

    /// The founder with its own node 100, and nodes that joined.
    fn cluster(joined: &[(u128, MachineRole)]) -> ClusterState {
        let mut state = ClusterState::default();
        add_coordinator(&mut state, 1, None);
        for (id, role) in joined.iter().copied().chain([(100, MachineRole::Rack)]) {
            let record =
                NodeRecord { role, approved: true, key: (id != 100).then_some(KEY), ..NodeRecord::default() };
            state.nodes.insert(NodeId::from_bits(id), record);
        }
        state
    }

    fn order(state: &ClusterState, own: Holder) -> Vec<Holder> {
        targets(&members(state), own).iter().map(|member| member.holder).collect::<Vec<_>>()
    }

    #[test]
    fn a_blob_goes_to_another_own_machine_that_stays_awake() {
        use MachineRole::{Laptop, Rack, Rented};
        assert_eq!(order(&cluster(&[(1, Rented), (2, Laptop)]), OWN), []);
        let mut state = cluster(&[(1, Rack), (2, Laptop), (3, Rented), (4, Rack), (5, Rack), (6, Rack)]);
        let draining = Availability::Draining { until_s: 1 };
        state.placement.availability.insert(NodeId::from_bits(1), draining);
        state.nodes.get_mut(&NodeId::from_bits(6)).unwrap().approved = false;
        add_coordinator(&mut state, 2, Some(5));
        let second = Holder::Coordinator(2);
        assert_eq!(order(&state, OWN), [second, node(4), node(1)]);
        state.coordinators.remove(&1);
        assert_eq!(order(&state, second), [node(4), node(100), node(1)]);
    }

    #[test]
    fn a_blob_is_repaired_after_a_removal_or_a_long_absence() {
        let state = cluster(&[(1, MachineRole::Rack), (2, MachineRole::Rack)]);
        let (short, long) = (Duration::from_secs(5), limits::BLOB_HOLDER_ABSENCE);
        let send = |holders: &[Holder]| Some(RepairStep::Send(holders.to_vec()));
        for (holding, absent, expected) in [
            (vec![OWN, node(2)], vec![], None),
            (vec![node(1), node(2)], vec![], None),
            (vec![OWN], vec![], send(&[node(1), node(2)])),
            (vec![OWN, node(9)], vec![], send(&[node(1), node(2)])),
            (vec![OWN, node(1)], vec![(node(1), short)], None),
            (vec![OWN, node(1)], vec![(node(1), long)], send(&[node(2)])),
            (vec![OWN], vec![(node(1), short), (node(2), short)], None),
            (vec![node(2)], vec![], Some(RepairStep::Fetch)),
            (vec![node(2)], vec![(node(2), short)], None),
            (vec![], vec![], None),
        ] {
            let mut survey = Survey::default();
            for holder in [OWN, node(1), node(2), node(9)] {
                let blobs = holding.contains(&holder).then_some((STORED.blob, STORED));
                survey.listings.insert(holder, blobs.into_iter().collect());
            }
            survey.absent_for.extend(absent.iter().copied());
            let step = repair(STORED.blob, OWN, &members(&state), &survey).map(|repair| repair.step);
            assert_eq!(step, expected, "{holding:?} {absent:?}");
        }
    }

    #[test]
    fn an_older_copy_on_a_laptop_is_still_fetched_and_counted() {
        let members = members(&cluster(&[(1, MachineRole::Laptop)]));
        let mut survey = Survey::default();
        survey.listings.insert(OWN, BTreeMap::new());
        survey.listings.insert(node(1), [(STORED.blob, STORED)].into());

        assert_eq!(repair(STORED.blob, OWN, &members, &survey).unwrap().step, RepairStep::Fetch);
        assert_eq!(survey.machines_with(STORED.blob, &members), 1);
    }

    #[test]
    fn a_blob_is_unused_only_if_no_coordinator_can_still_propose_it() {
        let old_s = limits::BLOB_GRACE.as_secs();
        for (is_named, is_pinned, has_all_pins, age_s, expected) in [
            (true, false, true, old_s, Fate::Named),
            (false, true, true, old_s, Fate::Pending),
            (false, false, true, 0, Fate::Unused),
            (false, false, false, old_s - 1, Fate::Pending),
            (false, false, false, old_s, Fate::Unused),
        ] {
            let in_use = InUse {
                named: is_named.then_some(STORED.blob).into_iter().collect(),
                pinned: is_pinned.then_some(STORED.blob).into_iter().collect(),
                has_all_pins,
            };
            assert_eq!(fate(&StoredBlob { age_s, ..STORED }, &in_use), expected, "{in_use:?} {age_s}");
        }
    }
}
