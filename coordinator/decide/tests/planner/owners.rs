//! Nodes whose owners decline other people's requests.

use std::assert_matches;

use pomona_common::Request;
use pomona_decide::planner::{Kept, Switch, spare_copy};
use pomona_decide::{LastCopy, Readiness, TeamOffer, last_copies_on, readiness};

use super::*;

use MachineRole::{Laptop, Rack, Rented};

const LAPTOP: usize = 2;

/// Node 1 stores model 0, and node 2 is a declining laptop with these models.
fn beside_decliner(role: MachineRole, laptop_stores: &[usize]) -> World {
    let mut world = World::new(&[4]);
    world.add(1, role, 64, [0]);
    world.add(LAPTOP, Laptop, 64, laptop_stores.iter().copied());
    world.set_declines(LAPTOP, true);
    world
}

impl World {
    fn set_declines(&mut self, i: usize, declines: bool) {
        self.inventory.get_mut(&node(i)).unwrap().audience = Audience::of(node(i), declines);
    }

    fn lost_with(&self, i: usize) -> Vec<LastCopy> {
        last_copies_on(&self.state, &self.inventory, node(i), self.now_s)
    }
}

#[test]
fn a_last_copy_goes_to_a_node_of_the_team_or_nowhere() {
    for laptop_stores in [&[0][..], &[]] {
        let mut world = beside_decliner(Rented, laptop_stores);
        let stuck = world.lost_with(1).remove(0);
        assert!(stuck.destinations.is_empty() && stuck.awaits_owner, "{stuck:?}");
        assert!(stuck.blocked.unwrap().contains("node.share always"));

        world.add(3, Rack, 64, []);
        let saved = world.lost_with(1).remove(0);
        assert_eq!((saved.destinations, saved.blocked), (vec![node(3)], None));
    }
}

#[test]
fn a_declining_node_that_leaves_takes_nothing_from_the_team() {
    let mut world = beside_decliner(Laptop, &[0]);
    world.set_declines(1, true);
    assert_eq!(world.lost_with(1), []);
}

#[test]
fn a_declined_copy_does_not_make_another_one_spare() {
    let mut world = beside_decliner(Rack, &[0]);
    let spare = |world: &World, i| spare_copy(&world.state, &world.inventory, (node(i), &name(0)), 1, NOW_S);
    assert_eq!((spare(&world, 1), spare(&world, LAPTOP)), (Err(Kept::LastCopy), Ok([node(1)].into())));

    world.set_declines(LAPTOP, false);
    assert_eq!(spare(&world, 1), Ok([node(LAPTOP)].into()));
}

#[test]
fn a_drained_node_keeps_answering_beside_a_declining_replica() {
    let mut world = beside_decliner(Rack, &[0]);
    world.settle();
    let availability = Availability::Draining { until_s: NOW_S + 60 };
    apply(&mut world.state, &Command::SetAvailability { node: node(1), availability });
    world.settle();
    assert_eq!(world.holders(0), [1, LAPTOP]);

    world.set_declines(LAPTOP, false);
    world.settle();
    assert_eq!(world.holders(0), [LAPTOP]);
}

#[test]
fn a_declining_replica_is_a_place_only_for_its_owner() {
    let mut world = World::new(&[8, 8]);
    world.add(1, Rack, 16, [0, 1]);
    world.add(LAPTOP, Laptop, 16, [1]);
    world.set_declines(LAPTOP, true);
    world.used(0, 0);
    world.settle();

    let mut request = Request::new(name(1));
    assert_matches!(world.switch(&request, None), Some(Switch::Step(_)));
    request.hints.origin = Some(node(LAPTOP));
    assert_eq!(world.switch(&request, Some(LAPTOP)), None);
}

#[test]
fn a_declining_node_makes_the_cluster_ready_only_for_its_owner() {
    let mut world = beside_decliner(Rack, &[0]);
    world.inventory.get_mut(&node(1)).unwrap().stored.clear();
    world.settle();

    let for_origin = |origin: Option<usize>| readiness(&world.state, &world.inventory, origin.map(node));
    let declined = Readiness::Declined(node(LAPTOP));
    assert_eq!([None, Some(1), Some(LAPTOP)].map(for_origin), [declined, declined, Readiness::Loaded]);
}

#[test]
fn the_team_is_offered_no_model_and_no_context_of_a_declining_node() {
    let [both, private] = [record(0, 4), record(1, 4)];
    let of_owner = (Audience::Owner(node(LAPTOP)), vec![both.clone(), private], 90_000);
    let of_team = (Audience::Team, vec![both], 30_000);

    for nodes in [[&of_owner, &of_team], [&of_team, &of_owner]] {
        let mut offer = TeamOffer::default();
        for (audience, stored, context) in nodes {
            offer.add(*audience, stored, stored.iter().map(|record| (&record.name, context)));
        }
        assert_eq!((offer.contexts, offer.withheld), ([(name(0), 30_000)].into(), [name(1)].into()));
    }
}
