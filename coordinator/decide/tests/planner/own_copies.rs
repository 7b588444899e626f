//! Copies that a node requests for itself, and those that it prunes.

use std::assert_matches;

use pomona_decide::planner::{
    Kept, PRUNE_ACTION, Rejected, admit_own_copy, claim_detail, latest_claim, spare_copy,
};
use pomona_decide::{AuditRecord, Audited};

use super::*;

use MachineRole::{Laptop, Rack};

/// Node 1 is a rack machine with a model of 4 GiB; node 2 is a laptop.
fn pair(laptop_stores: &[usize]) -> World {
    let mut world = World::new(&[4]);
    world.add(1, Rack, 64, [0]);
    world.add(2, Laptop, 16, laptop_stores.iter().copied());
    world
}

fn laptop(world: &mut World) -> &mut NodeInventory {
    world.inventory.get_mut(&node(2)).unwrap()
}

fn admitted(change: impl FnOnce(&mut World)) -> Result<(), Rejected> {
    let mut world = pair(&[]);
    change(&mut world);
    admit_own_copy(&world.state, &world.inventory, (node(2), &record(0, 4)), 0, NOW_S)
}

fn spare(world: &World, i: usize, claim: u64) -> Result<BTreeSet<NodeId>, Kept> {
    spare_copy(&world.state, &world.inventory, (node(i), &name(0)), claim, world.now_s)
}

fn claim(world: &mut World, i: usize) -> u64 {
    let record = AuditRecord {
        by: "ada".into(),
        action: PRUNE_ACTION.into(),
        subject: name(0).to_string(),
        detail: claim_detail(&world.state, node(i)),
        at_s: NOW_S,
    };
    let command = Command::NoOp;
    apply(&mut world.state, &Command::Audited(Box::new(Audited { record, command })));
    latest_claim(&world.state, node(i), &name(0)).unwrap()
}

/// Coordinators of every version find a claim by the audit record's action and the start of its detail.
#[test]
fn a_claim_keeps_its_released_action_and_detail() {
    let world = pair(&[0]);
    let id = node(1);
    assert_eq!(PRUNE_ACTION, "model.prune");
    assert_eq!(claim_detail(&world.state, id), format!("{id} ({})", world.state.node_name(id)));
}

#[test]
fn an_own_copy_respects_pools_disk_and_memory() {
    assert_eq!(admitted(|_| {}), Ok(()));
    assert_eq!(admitted(|world| laptop(world).removed = [name(0)].into()), Ok(()));
    let racks = ModelPolicy { pools: [Rack].into(), ..ModelPolicy::default() };
    assert_eq!(admitted(|world| world.policy(0, racks)), Err(Rejected::OtherPool(Laptop)));
    let full = admitted(|world| laptop(world).disk_free = Some(6 * GIB));
    assert_matches!(full, Err(Rejected::NoDisk { .. }));
    let small = admitted(|world| laptop(world).memory_total = Some(6 * GIB));
    assert_matches!(small, Err(Rejected::TooLarge { .. }));
    let alone = admitted(|world| world.inventory.retain(|id, _| *id == node(2)));
    assert_eq!(alone, Err(Rejected::NotStored));
}

#[test]
fn a_copy_is_spare_only_if_it_is_unused_and_another_machine_keeps_the_same() {
    let verdict = |change: &dyn Fn(&mut World)| {
        let mut world = pair(&[0]);
        change(&mut world);
        spare(&world, 2, u64::MAX)
    };
    assert_eq!(verdict(&|_| {}), Ok([node(1)].into()));
    assert_eq!(verdict(&|world| laptop(world).loaded = [name(0)].into()), Err(Kept::Loaded));
    let pinned = ModelPolicy { pins: [node(2)].into(), ..ModelPolicy::default() };
    assert_eq!(verdict(&|world| world.policy(0, pinned.clone())), Err(Kept::Pinned));
    let away = verdict(&|world| world.inventory.retain(|id, _| *id == node(2)));
    let differs = verdict(&|world| laptop(world).stored[0].digests.weights = "other".into());
    let departs = verdict(&|world| {
        let drain = Availability::Draining { until_s: NOW_S + 60 };
        world.state.placement.availability.insert(node(1), drain);
    });
    for verdict in [away, differs, departs] {
        assert_eq!(verdict, Err(Kept::LastCopy));
    }
}

#[test]
fn of_two_simultaneous_prunes_only_the_first_claim_deletes() {
    let mut world = pair(&[0]);
    let (first, second) = (claim(&mut world, 2), claim(&mut world, 1));
    assert_eq!(spare(&world, 2, first), Ok([node(1)].into()));
    assert_eq!(spare(&world, 1, second), Err(Kept::LastCopy));
    world.now_s += 3600;
    assert!(spare(&world, 1, u64::MAX).is_ok(), "claims expire");
}

#[test]
fn a_copy_that_failed_to_load_does_not_make_another_spare() {
    let mut world = pair(&[0]);
    laptop(&mut world).failed = [name(0)].into();
    assert_eq!(spare(&world, 1, u64::MAX), Err(Kept::LastCopy));
    assert_eq!(spare(&world, 2, u64::MAX), Ok([node(1)].into()));
}
