//! Copies on demand and last copies, in clusters whose nodes pass weights to each other.

mod jobs;

use pomona_common::Request;
use pomona_decide::placement::DEMAND_WINDOW_S;
use pomona_decide::planner::{MAX_CONCURRENT_COPIES, Switch};
use pomona_decide::{LastCopy, Lease, last_copies, last_copies_on};

use super::*;

use MachineRole::{Laptop, Rack, Rented};

/// A node's role, memory and free disk in GiB, and the models that it stores.
type Machine<'a> = (MachineRole, u64, u64, &'a [usize]);

fn cluster(sizes: &[u64], machines: &[Machine<'_>]) -> World {
    let mut world = World::new(sizes);
    for (i, machine) in machines.iter().enumerate() {
        world.join(i, *machine);
    }
    world
}

impl World {
    fn join(&mut self, i: usize, (role, gib, disk_gib, stored): Machine<'_>) {
        self.add(i, role, gib, stored.iter().copied());
        let inventory = self.node(i);
        (inventory.serves, inventory.copy_on_demand) = (true, true);
        inventory.disk_free = Some(disk_gib * GIB);
    }

    fn node(&mut self, i: usize) -> &mut NodeInventory {
        self.inventory.get_mut(&node(i)).unwrap()
    }

    fn stores(&self, id: NodeId, model: &ModelName) -> bool {
        self.inventory[&id].stored.iter().any(|own| own.name == *model)
    }

    fn at_risk(&self) -> Vec<LastCopy> {
        last_copies(&self.state, &self.inventory, self.now_s)
    }

    fn drain(&mut self, i: usize) {
        let availability = Availability::Draining { until_s: self.now_s };
        apply(&mut self.state, &Command::SetAvailability { node: node(i), availability });
    }

    fn make_private(&mut self, i: usize) {
        let (model, private) = (name(i), true);
        apply(&mut self.state, &Command::SetPrivate { model, private });
    }

    /// The weights that the plan needs and nodes lack.
    fn planned_copies(&self) -> BTreeSet<(NodeId, ModelName)> {
        let targets = self.state.plan.nodes.iter();
        let held = targets.flat_map(|(id, target)| target.models.keys().map(|name| (*id, name.clone())));
        held.filter(|(id, name)| !self.stores(*id, name)).collect()
    }

    /// Finishes all copies, which must fit their disks. Returns how many there were.
    fn finish_copies(&mut self) -> usize {
        let mut copies = self.planned_copies();
        for copy in self.at_risk() {
            copies.extend(copy.destinations.iter().map(|id| (*id, copy.model.clone())));
        }
        for (id, name) in &copies {
            let record = self.state.catalogue[name].clone();
            let inventory = self.inventory.get_mut(id).unwrap();
            let free = inventory.disk_free.unwrap().checked_sub(record.weight_bytes);
            inventory.disk_free = Some(free.expect("the disk overflows"));
            inventory.stored.push(record);
        }
        copies.len()
    }

    fn settle_with_copies(&mut self) {
        for _ in 0..500 {
            let has_stepped = self.step();
            if self.finish_copies() == 0 && !has_stepped {
                return;
            }
            self.obey();
        }
        panic!("plans and copies do not come to rest");
    }

    fn verdict(&self, model: usize, i: usize) -> String {
        let explanation = explain(&self.state, &self.inventory, &name(model), self.now_s).unwrap();
        explanation.nodes[i].1.to_string()
    }
}

#[test]
fn a_model_in_demand_is_copied_to_rack_and_rented_machines_with_room() {
    let mut world = cluster(
        &[18],
        &[
            (Laptop, 48, 500, &[0]),
            (Rack, 32, 500, &[]),
            (Rented, 32, 500, &[]),
            (Laptop, 48, 500, &[]),
            (Rack, 16, 500, &[]),
            (Rack, 32, 20, &[]),
        ],
    );
    world.used(0, DEMAND_WINDOW_S + 1);
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0]);
    assert!(world.verdict(0, 1).contains("not requested"));
    world.used(0, 0);
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1, 2]);
    assert!(world.verdict(0, 4).contains("needs 18.0 GiB, room for 13.0"));
    assert!(world.verdict(0, 5).contains("of disk"));
}

fn encoder(i: usize, mib: u64) -> Command {
    let mut model = record(i, 0);
    model.digests.weights = ModelDigests::of_weights(pomona_common::ModelTask::Embedding, &"a".repeat(64));
    (model.weight_bytes, model.kv_bytes_per_token) = (mib << 20, 0);
    Command::AddModel(model)
}

#[test]
fn only_a_small_encoder_joins_a_chat_model_that_is_short_of_context() {
    for (mib, stored_on, copied_to) in [(100, vec![0], vec![0, 1]), (2048, vec![], vec![0])] {
        let mut world = World::new(&[]);
        let chat = ModelRecord { kv_bytes_per_token: 128 << 10, context: 128 << 10, ..record(0, 18) };
        apply(&mut world.state, &Command::AddModel(chat));
        apply(&mut world.state, &encoder(1, mib));
        world.join(0, (Laptop, 32, 500, &[0, 1]));
        world.join(1, (Rack, 32, 500, &[0]));
        (0..2).for_each(|i| world.node(i).has_automatic_budget = true);
        world.used(0, 0);
        world.settle_with_copies();
        assert_eq!(world.holders(1), stored_on, "{mib} MiB");
        world.used(1, 0);
        world.settle_with_copies();
        assert_eq!(world.holders(1), copied_to, "{mib} MiB");
    }
}

#[test]
fn an_encoder_in_demand_leaves_the_rack_to_a_chat_model() {
    let mut world = World::new(&[18]);
    apply(&mut world.state, &encoder(1, 100));
    world.join(0, (Laptop, 48, 500, &[0, 1]));
    (1..4).for_each(|i| world.join(i, (Rack, 32, 500, &[])));
    for model in [1, 0] {
        world.used(model, 0);
        world.settle_with_copies();
        assert_eq!(world.holders(model), [0, 1, 2, 3]);
    }
}

#[test]
fn an_ngram_table_needs_disk_but_no_memory() {
    let mut world = World::new(&[]);
    let mut model = record(0, 5);
    model.digests.weights = ModelDigests::of_weights_with_table(&"a".repeat(64), 100 * GIB);
    apply(&mut world.state, &Command::AddModel(model));
    world.join(0, (Laptop, 32, 500, &[0]));
    world.join(1, (Rack, 32, 500, &[]));
    world.join(2, (Rack, 32, 100, &[]));
    world.join(3, (Rack, 32, 500, &[]));

    world.used(0, 0);
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1, 3]);
    assert!(world.verdict(0, 2).contains("of disk"), "{}", world.verdict(0, 2));
}

#[test]
fn the_setting_a_policy_privacy_or_a_cordon_prevents_a_copy() {
    let is_copied = |change: &dyn Fn(&mut World)| {
        let mut world = cluster(&[5], &[(Laptop, 32, 500, &[0]), (Rented, 32, 500, &[])]);
        world.used(0, 0);
        change(&mut world);
        world.settle_with_copies();
        world.stores(node(1), &name(0))
    };
    let policy = |replicas, pools: &[MachineRole]| ModelPolicy {
        replicas,
        pools: pools.iter().copied().collect(),
        ..ModelPolicy::default()
    };
    assert!(is_copied(&|_| {}));
    assert!(!is_copied(&|world| world.node(1).copy_on_demand = false));
    assert!(!is_copied(&|world| world.make_private(0)));
    assert!(!is_copied(&|world| world.policy(0, policy(Replicas::Count(1), &[]))));
    assert!(!is_copied(&|world| world.policy(0, policy(Replicas::Everywhere, &[Laptop, Rack]))));
    assert!(!is_copied(&|world| {
        world.state.placement.availability.insert(node(1), Availability::Cordoned);
    }));
}

#[test]
fn concurrent_copies_are_limited_on_200_machines() {
    let mut world = cluster(&[5; 4], &[(Laptop, 64, 500, &[0, 1, 2, 3])]);
    for i in 1..=200 {
        world.join(i, (Rack, 64, 500, &[]));
    }
    (0..4).for_each(|model| world.used(model, 0));
    let mut copied = 0;
    while world.step() {
        while world.step() {}
        let copying: BTreeSet<NodeId> = world.planned_copies().into_iter().map(|(id, _)| id).collect();
        assert!(copying.len() <= MAX_CONCURRENT_COPIES, "{copying:?}");
        copied += world.finish_copies();
        assert!(copied < 20 || (0..4).all(|model| world.holders(model).len() >= 3), "a model starves");
        world.obey();
    }
    assert!(world.inventory.values().all(|node| !node.loaded.is_empty()));
    assert!(copied <= 200 + 4 * 2, "{copied} copies");
}

#[test]
fn copies_on_demand_leave_disk_for_a_last_copy() {
    let all: Vec<_> = (0..12).collect();
    let mut world =
        cluster(&[20; 13], &[(Laptop, 512, 500, &all[..]), (Rack, 32, 200, &[]), (Rented, 32, 500, &[12])]);
    world.state.placement.availability.insert(node(2), Availability::Cordoned);
    for model in 0..12 {
        world.now_s += DEMAND_WINDOW_S + 1;
        world.used(model, 0);
        world.settle_with_copies();
    }
    assert_eq!(world.node(1).disk_free, Some(60 * GIB));
    world.drain(2);
    assert_eq!(world.at_risk()[0].destinations, [node(1)]);
}

#[test]
fn failed_copies_stop_spreading_and_end_with_the_demand() {
    let mut world = cluster(&[5], &[(Laptop, 32, 500, &[0])]);
    for i in 1..=20 {
        world.join(i, (Rack, 32, 500, &[]));
    }
    world.used(0, 0);
    while world.step() {
        for (id, model) in world.planned_copies() {
            world.inventory.get_mut(&id).unwrap().failed.insert(model);
        }
    }
    assert_eq!(world.planned_copies().len(), 4);
    world.now_s += DEMAND_WINDOW_S + 1;
    world.step();
    assert_eq!(world.holders(0), [0]);
}

#[test]
fn an_idle_machine_swaps_a_stale_model_for_one_in_demand() {
    let mut world = cluster(&[16, 16], &[(Laptop, 32, 500, &[1]), (Rack, 24, 500, &[0])]);
    world.used(0, 600);
    world.used(1, 0);
    world.settle_with_copies();
    assert_eq!(world.holders(1), [0], "both are in demand");
    world.now_s += DEMAND_WINDOW_S - 300;
    world.settle_with_copies();
    assert_eq!((world.holders(0), world.holders(1)), (vec![], vec![0, 1]));
}

#[test]
fn a_deleted_model_is_not_copied_back_on_demand() {
    let mut world = cluster(&[5], &[(Laptop, 32, 500, &[0]), (Rack, 32, 500, &[])]);
    world.used(0, 0);
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1]);
    world.node(1).stored.clear();
    world.node(1).removed.insert(name(0));
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0]);
}

#[test]
fn a_request_does_not_wait_for_a_copy_on_demand() {
    let mut world = cluster(&[16, 16], &[(Laptop, 24, 500, &[0, 1]), (Rack, 24, 500, &[])]);
    world.settle_with_copies();
    world.node(0).busy = [name(0)].into();
    world.used(1, 0);
    world.step();
    assert_eq!(world.holders(1), [1], "the laptop has no room");
    let Some(Switch::Step(step)) = world.switch(&Request::new(name(1)), Some(0)) else {
        panic!("the laptop's own request switches no models");
    };
    apply(&mut world.state, &Command::Replan { step, now_s: NOW_S });
    assert_eq!(world.holders(1), [0, 1]);
}

#[test]
fn drained_node_serves_until_its_last_copy_is_replicated() {
    let mut world = cluster(&[18], &[(Rented, 32, 500, &[0]), (Laptop, 32, 500, &[]), (Rack, 32, 500, &[])]);
    world.settle_with_copies();
    assert!(world.at_risk().is_empty());
    world.drain(0);
    assert_eq!(world.at_risk()[0].destinations, [node(2)]);
    assert!(!world.step(), "it stays loaded past the deadline");
    world.settle_with_copies();
    assert_eq!(world.holders(0), [2]);
    assert!(world.at_risk().is_empty());
}

#[test]
fn last_copies_need_only_disk_and_fall_back_to_laptops() {
    let destinations = |rack: Machine<'_>, laptop: Machine<'_>| {
        let mut world = cluster(&[18, 18], &[(Rented, 24, 500, &[0, 1]), rack, laptop]);
        world.settle_with_copies();
        assert!(world.holders(1).is_empty(), "it is stored, and not loaded");
        world.drain(0);
        let copies = world.at_risk().into_iter();
        copies.flat_map(|copy| copy.destinations).collect::<Vec<_>>()
    };
    let (rack, laptop) = (node(1), node(2));
    assert_eq!(destinations((Rack, 24, 500, &[]), (Laptop, 64, 500, &[])), [rack, rack]);
    assert_eq!(destinations((Rack, 24, 30, &[]), (Laptop, 64, 500, &[])), [rack, laptop]);
    assert_eq!(destinations((Rack, 16, 500, &[]), (Laptop, 64, 500, &[])), [laptop, laptop]);
    assert_eq!(destinations((Rack, 16, 500, &[]), (Laptop, 16, 500, &[])), [rack, rack]);
}

#[test]
fn a_last_copy_without_a_destination_says_why() {
    let mut world = cluster(&[5], &[(Rack, 32, 500, &[0])]);
    world.drain(0);
    let blocked = |world: &World| world.at_risk().remove(0).blocked.unwrap_or_default();
    assert!(blocked(&world).contains("no node that stays"));
    world.join(1, (Rented, 32, 500, &[]));
    assert_eq!(blocked(&world), "");
    world.make_private(0);
    assert!(blocked(&world).contains("private"));
    world.join(2, (Laptop, 32, 8, &[]));
    assert!(blocked(&world).contains("n2: needs 5.0 GiB of disk"));
}

#[test]
fn a_last_copy_goes_to_no_rented_machine_outside_its_pools() {
    let mut world = cluster(&[5], &[(Rack, 32, 500, &[0]), (Rented, 32, 500, &[])]);
    let policy = ModelPolicy { pools: [Rack].into_iter().collect(), ..ModelPolicy::default() };
    world.policy(0, policy);
    world.drain(0);
    let copy = world.at_risk().remove(0);
    assert!(copy.destinations.is_empty() && copy.blocked.unwrap().contains("excludes rented"));
    world.join(2, (Laptop, 32, 500, &[]));
    assert_eq!(world.at_risk()[0].destinations, [node(2)]);
}

#[test]
fn last_copies_of_many_nodes_spread_over_the_rack() {
    let mut world = cluster(&[20; 4], &[]);
    for i in 0..4 {
        world.join(i, (Rented, 32, 500, &[i]));
        world.join(10 + i, (Rack, 32, 500, &[]));
        world.drain(i);
    }
    let destinations = world.at_risk().into_iter().flat_map(|copy| copy.destinations);
    assert_eq!(destinations.collect::<Vec<_>>(), [10, 11, 12, 13].map(node));
}

#[test]
fn the_last_copy_of_a_disconnected_node_is_at_risk_before_its_lease_ends() {
    let mut world = cluster(&[5, 5], &[(Rented, 32, 500, &[0, 1]), (Rack, 32, 500, &[0])]);
    world.settle_with_copies();
    world.inventory.remove(&node(0));
    let lease = Lease::until(NOW_S + 86_400, 600);
    world.state.leases.of_nodes.insert(node(0), lease);
    assert!(world.at_risk().is_empty());
    world.now_s += 86_400 - 3600;
    let copies = world.at_risk();
    assert_eq!(copies.len(), 1);
    assert_eq!(copies[0].model, name(1));
    assert!(copies[0].blocked.as_ref().unwrap().contains("not connected"));
}

#[test]
fn running_copy_keeps_its_destination_and_failed_one_picks_another() {
    let mut world = cluster(&[5], &[(Rented, 32, 500, &[0]), (Rack, 32, 500, &[]), (Laptop, 32, 500, &[])]);
    world.drain(0);
    world.node(2).copying = Some(name(0));
    assert_eq!(world.at_risk()[0].destinations, [node(2)]);
    world.node(2).failed.insert(name(0));
    let copy = world.at_risk().remove(0);
    assert_eq!((copy.destinations, copy.blocked), (vec![node(2), node(1)], None));
    world.node(1).failed.insert(name(0));
    assert!(world.at_risk()[0].blocked.is_some());
}

#[test]
fn copies_start_early_enough_before_a_lease_ends() {
    let starts = |gib, ends_in_s| {
        let mut world = cluster(&[gib], &[(Rented, 32, 500, &[0]), (Rack, 32, 500, &[])]);
        let lease = Lease::until(NOW_S + ends_in_s, 600);
        world.state.leases.of_nodes.insert(node(0), lease);
        !world.at_risk().is_empty()
    };
    assert!(starts(20, 90 * 60) && !starts(1, 90 * 60));
    assert!(starts(200, 6 * 3600) && !starts(20, 6 * 3600));
}

#[test]
fn only_identical_weights_on_a_remaining_node_count_as_a_copy() {
    let mut world = cluster(&[1, 1, 1], &[(Rented, 32, 500, &[0, 1, 2]), (Rack, 32, 500, &[0, 1])]);
    world.settle_with_copies();
    let lost = |world: &World| -> Vec<ModelName> {
        let copies = last_copies_on(&world.state, &world.inventory, node(0), NOW_S);
        copies.into_iter().map(|copy| copy.model).collect()
    };
    assert_eq!(lost(&world), [name(2)]);
    world.node(1).stored[1].digests.weights = "other".into();
    assert_eq!(lost(&world), [name(1), name(2)], "other weights");
    world.drain(1);
    assert_eq!(lost(&world).len(), 3, "the other node departs too");
    world.inventory.remove(&node(0));
    assert_eq!(lost(&world), [name(1), name(2)], "it is not connected");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn copies_converge_fit_keep_privacy_and_save_every_last_copy(
        models in prop::collection::vec((1..20u64, prop::option::of(0..7200u64), any::<bool>()), 1..8),
        nodes in prop::collection::vec((roles(), 8..64u64, 0..80u64, prop::collection::btree_set(0..8usize, 0..4)), 1..8),
        drained in 0..8usize,
    ) {
        let mut world = World::new(&models.iter().map(|(gib, ..)| *gib).collect::<Vec<_>>());
        for (i, (role, gib, disk_gib, stored)) in nodes.iter().enumerate() {
            world.join(i, (*role, *gib, *disk_gib, &stored.iter().copied().collect::<Vec<_>>()));
        }
        for (i, (_, used, private)) in models.iter().enumerate() {
            world.state.catalogue.get_mut(&name(i)).unwrap().digests.weights = format!("w{i}");
            if let Some(ago_s) = used {
                world.used(i, *ago_s);
            }
            if *private {
                world.make_private(i);
            }
        }
        for record in world.inventory.values_mut().flat_map(|node| &mut node.stored) {
            *record = world.state.catalogue[&record.name].clone();
        }
        let before = world.inventory.clone();
        let new_copies = |world: &World, role| -> Vec<ModelName> {
            let nodes = world.inventory.iter().filter(|(id, _)| world.state.nodes[*id].role == role);
            let added = nodes.flat_map(|(id, node)| &node.stored[before[id].stored.len()..]);
            added.map(|record| record.name.clone()).collect()
        };
        world.settle_with_copies();
        check_targets_fit(&world)?;
        prop_assert!(new_copies(&world, Laptop).is_empty());
        for model in [Rack, Rented].into_iter().flat_map(|role| new_copies(&world, role)) {
            prop_assert!(world.state.placement.is_in_demand(&model, NOW_S));
        }
        world.drain(drained % nodes.len());
        world.settle_with_copies();
        check_targets_fit(&world)?;
        prop_assert!(new_copies(&world, Rented).iter().all(|model| !world.state.clouds.is_private(model)));
        for copy in world.at_risk() {
            prop_assert!(copy.blocked.is_some());
            for (id, other) in world.inventory.iter().filter(|(id, _)| !copy.sources.contains(id)) {
                let is_barred = world.state.nodes[id].role == Rented && world.state.clouds.is_private(&copy.model);
                let is_drained = *id == node(drained % nodes.len());
                prop_assert!(is_barred || is_drained || other.disk_free < Some(copy.bytes + 4 * GIB));
            }
        }
    }
}

#[test]
fn a_declining_owner_gives_no_copies_and_takes_none_on_demand() {
    let mut world = cluster(&[8], &[(Laptop, 48, 500, &[0]), (Rack, 32, 500, &[]), (Rack, 32, 500, &[])]);
    world.node(0).audience = Audience::Owner(node(0));
    world.node(2).audience = Audience::Owner(node(2));
    world.used(0, 0);
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0]);
    assert!(world.verdict(0, 1).contains("declined copies"), "{}", world.verdict(0, 1));
    let last = last_copies_on(&world.state, &world.inventory, node(0), world.now_s);
    assert!(last[0].destinations.is_empty() && last[0].blocked.is_some(), "{last:?}");

    world.node(0).audience = Audience::Team;
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1]);
}

#[test]
fn a_declining_node_counts_as_no_replica() {
    let mut world = cluster(&[8], &[(Rack, 64, 500, &[0])]);
    let policy = ModelPolicy { replicas: Replicas::Count(1), ..ModelPolicy::default() };
    apply(&mut world.state, &Command::SetPolicy { model: name(0), policy });
    world.node(0).audience = Audience::Owner(node(0));
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0]);

    world.join(1, (Rack, 32, 500, &[0]));
    world.settle_with_copies();
    assert_eq!(world.holders(0), [0, 1]);
    world.node(0).audience = Audience::Team;
    world.settle_with_copies();
    assert_eq!(world.holders(0).len(), 1);
}

/// A rented Mac is copying the only model from a laptop, which then goes away. The demand has lapsed meanwhile.
fn copy_from_an_absent_laptop() -> World {
    let mut world = cluster(&[4], &[(Laptop, 64, 500, &[0]), (Rented, 64, 500, &[])]);
    world.used(0, 0);
    world.settle();
    assert_eq!(world.planned_copies(), [(node(1), name(0))].into());

    world.now_s += 2 * DEMAND_WINDOW_S;
    world.node(1).interrupted_copies.insert(name(0));
    world.inventory.remove(&node(0));
    world
}

#[test]
fn a_begun_copy_stays_planned_while_its_source_is_away() {
    let mut world = copy_from_an_absent_laptop();
    world.settle();
    assert!(world.holders(0).contains(&1));
}

#[test]
fn a_copy_without_a_source_is_dropped_if_it_has_failed_not_begun_or_nobody_can_return() {
    let changes: [fn(&mut World); 4] = [
        |world| world.node(1).failed = [name(0)].into(),
        |world| world.node(1).interrupted_copies.clear(),
        |world| world.make_private(0),
        |world| world.join(0, (Laptop, 64, 500, &[])),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut world = copy_from_an_absent_laptop();
        change(&mut world);
        world.settle();
        assert!(!world.holders(0).contains(&1), "case {case}");
    }
}
