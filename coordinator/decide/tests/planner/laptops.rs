//! Macs on battery, with dormant models, without their disk, or with a failed self-test.

use pomona_common::machine::conditions::Supply;

use super::*;

use MachineRole::{Laptop, Rack};

impl World {
    fn reported(&mut self, i: usize) -> &mut NodeInventory {
        self.inventory.get_mut(&node(i)).unwrap()
    }
}

fn with_replicas(count: u32) -> ModelPolicy {
    ModelPolicy { replicas: Replicas::Count(count), ..ModelPolicy::default() }
}

#[test]
fn a_laptop_on_battery_is_the_source_of_automatic_copies_only_within_its_lan() {
    for (supply, far, is_copied) in [
        (Supply::Battery, None, true),
        (Supply::Battery, Some(1), false),
        (Supply::Battery, Some(2), false),
        (Supply::Mains, Some(2), true),
    ] {
        let mut world = World::new(&[4]);
        world.add(1, Rack, 64, []);
        world.add(2, Laptop, 64, [0]);
        world.reported(2).serves = true;
        world.reported(2).supply = Some(supply);
        far.into_iter().for_each(|i| world.reported(i).is_far = true);
        world.policy(0, with_replicas(2));

        world.settle();
        assert_eq!(world.holders(0).contains(&1), is_copied, "{supply:?}, far: {far:?}");
    }
}

#[test]
fn a_laptop_gets_its_replica_on_mains_and_a_mini_also_on_a_ups() {
    let mut world = World::new(&[4]);
    world.add(1, Rack, 64, [0]);
    world.add(2, Laptop, 64, []);
    world.add(3, Rack, 64, []);
    world.reported(1).serves = true;
    [2, 3].into_iter().for_each(|i| world.reported(i).supply = Some(Supply::Battery));
    world.policy(0, with_replicas(3));
    world.settle();
    assert_eq!(world.holders(0), [1, 3]);

    world.reported(2).supply = Some(Supply::Mains);
    world.settle();
    assert_eq!(world.holders(0), [1, 2, 3]);
}

#[test]
fn a_dormant_model_keeps_its_place_and_its_claim_to_the_free_memory() {
    for (is_dormant, holders_of_second) in [(false, vec![1]), (true, Vec::new())] {
        let mut world = World::new(&[10, 10]);
        world.add(1, Laptop, 64, [0]);
        world.settle();

        let laptop = world.stores_also(1, 1);
        laptop.memory_available = Some(15 << 30);
        laptop.dormant.extend(is_dormant.then(|| name(0)));
        world.step();
        assert_eq!((world.holders(0), world.holders(1)), (vec![1], holders_of_second));
    }
}

#[test]
fn the_only_replica_leaves_a_node_that_has_lost_its_disk() {
    let mut world = World::new(&[4]);
    world.add(1, Rack, 64, [0]);
    world.policy(0, with_replicas(1));
    world.settle();
    world.add(2, Rack, 64, [0]);
    world.settle();
    assert_eq!(world.holders(0), [1]);

    let first = world.reported(1);
    (first.lacks_folder, first.stored, first.loaded) = (true, Vec::new(), BTreeSet::new());
    world.settle();
    assert_eq!(world.holders(0), [2]);
}

#[test]
fn a_mini_that_computes_wrongly_hands_its_model_on() {
    let mut world = World::new(&[4]);
    world.add(1, Rack, 64, [0]);
    world.policy(0, with_replicas(1));
    world.settle();
    world.add(2, Rack, 64, [0]);
    world.settle();
    assert_eq!(world.holders(0), [1]);

    let first = world.reported(1);
    (first.computes_wrongly, first.loaded) = (true, BTreeSet::new());
    world.settle();
    assert_eq!(world.holders(0), [2]);
}

#[test]
fn a_counted_replica_moves_on_if_its_laptop_is_unplugged_before_the_weights_arrive() {
    for (supply, is_moved) in [(Supply::Battery, true), (Supply::Mains, false)] {
        let mut world = World::new(&[4]);
        world.add(1, Rack, 64, [0]);
        world.reported(1).serves = true;
        world.settle();
        world.add(2, Laptop, 64, []);
        world.policy(0, with_replicas(2));
        world.step();
        assert_eq!(world.holders(0), [1, 2]);

        world.add(3, Rack, 64, [0]);
        let laptop = world.reported(2);
        (laptop.supply, laptop.stored, laptop.loaded) = (Some(supply), Vec::new(), BTreeSet::new());
        world.step();
        assert_eq!(world.holders(0).contains(&3), is_moved, "{supply:?}");
    }
}

#[test]
fn a_model_that_only_an_absent_disk_may_have_is_a_last_copy() {
    let mut world = World::new(&[4, 4]);
    world.add(1, Rack, 64, [0, 1]);
    world.add(2, Rack, 64, [1]);
    world.settle();

    let first = world.reported(1);
    (first.lacks_folder, first.stored, first.loaded) = (true, Vec::new(), BTreeSet::new());
    world.settle();
    let on = |i| pomona_decide::planner::last_copies_on(&world.state, &world.inventory, node(i), world.now_s);
    assert_eq!(on(1).into_iter().map(|copy| copy.model).collect::<Vec<_>>(), [name(0)]);
    assert_eq!(on(2).into_iter().map(|copy| copy.model).collect::<Vec<_>>(), [name(1)]);
}

#[test]
fn a_listed_copy_that_cannot_be_read_saves_no_model() {
    for (lacks_folder, is_unreadable) in [(false, false), (true, false), (false, true)] {
        let mut world = World::new(&[4]);
        world.add(1, Rack, 64, [0]);
        world.add(2, Rack, 64, [0]);
        let second = world.reported(2);
        second.lacks_folder = lacks_folder;
        second.unreadable.extend(is_unreadable.then(|| name(0)));

        let (state, inventory, is_lost) = (&world.state, &world.inventory, lacks_folder || is_unreadable);
        let spare = pomona_decide::planner::spare_copy(state, inventory, (node(1), &name(0)), 0, world.now_s);
        assert_eq!(spare.is_err(), is_lost, "{lacks_folder} {is_unreadable}");
        let on = |i| pomona_decide::planner::last_copies_on(state, inventory, node(i), world.now_s);
        assert_eq!(on(1).len(), usize::from(is_lost));
        assert!(on(1).iter().all(|copy| copy.destinations.is_empty()) && on(2).is_empty());
    }
}

#[test]
fn a_switch_counts_no_memory_of_a_dormant_model_as_freed() {
    for (is_dormant, does_switch) in [(false, true), (true, false)] {
        let mut world = World::new(&[8, 8]);
        world.add(1, Laptop, 16, [0]);
        world.settle();

        let laptop = world.stores_also(1, 1);
        laptop.memory_available = Some(4 << 30);
        laptop.dormant.extend(is_dormant.then(|| name(0)));
        let found = world.switch(&pomona_common::Request::new(name(1)), Some(1));
        assert_eq!(matches!(found, Some(pomona_decide::planner::Switch::Step(_))), does_switch, "{found:?}");
    }
}

#[test]
fn only_on_battery_a_laptop_loads_the_version_that_an_update_has_replaced() {
    for (supply, is_loaded) in [(Supply::Battery, true), (Supply::Mains, false)] {
        let mut world = World::new(&[4]);
        world.add(1, Laptop, 64, [0]);
        let laptop = world.reported(1);
        laptop.stored[0].digests.weights = "older".into();
        laptop.versions.insert(name(0), Default::default());
        laptop.supply = Some(supply);

        let replaced = laptop.stored[0].digests.clone();
        world.state.versions.entry(name(0)).or_default().replaced.push(replaced);
        world.settle();
        assert_eq!(world.holders(0) == [1], is_loaded, "{supply:?}");
    }
}

#[test]
fn only_a_retired_model_returns_with_its_pools() {
    for (removal, keeps_pools) in
        [(Command::RetireModel(name(0)), true), (Command::RemoveModel(name(0)), false)]
    {
        let mut world = World::new(&[4]);
        world.policy(0, ModelPolicy { pools: [Rack].into(), ..with_replicas(2) });
        apply(&mut world.state, &removal);
        assert!(world.state.catalogue.is_empty());

        apply(&mut world.state, &Command::AddModel(record(0, 4)));
        let pools = BTreeSet::from_iter(keeps_pools.then_some(Rack));
        assert_eq!(world.state.placement.policy(&name(0)), ModelPolicy { pools, ..ModelPolicy::default() });
    }
}
