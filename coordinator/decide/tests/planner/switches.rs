//! Requests whose model fits only in place of others.

use pomona_common::{Class, ClassReason, Request};
use pomona_decide::planner::{Switch, switch};

use super::*;

impl World {
    /// One node with 13 GiB for weights, whose models were all requested just now.
    fn crowded(role: MachineRole, sizes: &[u64]) -> Self {
        let mut world = Self::new(sizes);
        world.add(1, role, 16, 0..sizes.len());
        (0..sizes.len()).for_each(|model| world.used(model, 0));
        world.settle();
        world
    }

    pub(super) fn switch(&self, request: &Request, own: Option<usize>) -> Option<Switch> {
        switch(&self.state, &self.inventory, request, own.map(node), self.now_s)
    }

    /// Commits the switch for a request at the endpoint of node 1, and returns that node's models.
    fn switch_to(&mut self, model: usize) -> Vec<usize> {
        let found = self.switch(&Request::new(name(model)), Some(1));
        let Some(Switch::Step(step)) = found else {
            panic!("{found:?}");
        };
        let now_s = self.now_s;
        assert_eq!(apply(&mut self.state, &Command::Replan { step, now_s }), Reply::Done);
        assert_eq!(self.plan().step, None, "the planner agrees while the old models are loaded");
        let models = 0..self.state.catalogue.len();
        models.filter(|model| self.holders(*model) == [1]).collect()
    }

    fn assert_refused(&self, request: &Request, own: Option<usize>, part: &str) {
        let found = self.switch(request, own);
        assert!(matches!(&found, Some(Switch::Refused(why)) if why.contains(part)), "{found:?}");
    }

    fn node_1(&mut self) -> &mut NodeInventory {
        self.inventory.get_mut(&node(1)).unwrap()
    }
}

#[test]
fn a_model_that_was_just_used_gives_way_to_a_request_and_not_to_the_planner() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8, 8]);
    assert_eq!((world.holders(0), world.plan().step), (vec![1], None));
    // The node has yet to follow any of these.
    for model in [1, 2, 0, 1] {
        assert_eq!(world.switch_to(model), [model]);
    }
}

#[test]
fn only_the_models_in_the_way_go_and_idle_ones_first() {
    let mut world = World::crowded(MachineRole::Rack, &[1, 5, 5, 6]);
    world.node_1().busy = [name(2)].into();
    assert_eq!(world.switch_to(3), [0, 2, 3]);
    let mut world = World::crowded(MachineRole::Rack, &[1, 5, 5, 6]);
    world.node_1().busy = [name(1)].into();
    assert_eq!(world.switch_to(3), [0, 1, 3]);
}

#[test]
fn a_model_that_is_replaced_for_lack_of_free_memory_is_not_planned_again() {
    let mut world = World::new(&[5, 5]);
    world.add(1, MachineRole::Rack, 16, [0]);
    world.used(0, 0);
    world.settle();
    world.stores_also(1, 1).memory_available = Some(2 * GIB);
    world.used(1, 0);
    assert_eq!(world.switch_to(1), [1]);
    assert_eq!(world.switch_to(0), [0]);
}

#[test]
fn pinned_and_kept_models_never_give_way() {
    let pinned = ModelPolicy { pins: [node(1)].into(), ..ModelPolicy::default() };
    let kept = ModelPolicy { keep: Keep::Always, ..ModelPolicy::default() };
    for policy in [pinned, kept] {
        let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
        world.policy(0, policy);
        world.now_s += 1000;
        world.assert_refused(&Request::new(name(1)), Some(1), "`m00` is pinned or kept on n1");
    }
}

#[test]
fn a_laptops_model_gives_way_only_to_its_own_requests() {
    let mut world = World::crowded(MachineRole::Laptop, &[8, 8]);
    world.add(2, MachineRole::Rack, 16, []);
    world.now_s += 1000;
    world.used(1, 0);
    world.settle();
    assert_eq!(world.holders(0), [1], "not to recorded demand either");
    for own in [None, Some(2)] {
        world.assert_refused(&Request::new(name(1)), own, "n1 is a laptop");
    }
    assert_eq!(world.switch_to(1), [1]);
}

#[test]
fn lines_of_jobs_keep_the_hold() {
    let mut world = World::crowded(MachineRole::Laptop, &[8, 8]);
    let line = Request { class: Class::Batch, class_reason: ClassReason::Endpoint, ..Request::new(name(1)) };
    world.now_s += 119;
    world.assert_refused(&line, Some(1), "is in use");
    world.now_s += 1;
    assert!(matches!(world.switch(&line, Some(1)), Some(Switch::Step(_))));
}

#[test]
fn an_older_node_gives_up_only_idle_models() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
    (world.node_1().lacks_turns, world.node_1().busy) = (true, [name(0)].into());
    world.assert_refused(&Request::new(name(1)), Some(1), "is in use");
    world.node_1().busy.clear();
    assert_eq!(world.switch_to(1), [1]);
}

#[test]
fn nothing_gives_way_to_a_model_that_has_another_place_or_none() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8, 14]);
    let switches = |world: &World, model| world.switch(&Request::new(name(model)), Some(1)).is_some();
    assert!(!switches(&world, 0), "it is loaded");
    assert!(!switches(&world, 2), "it is too large");
    assert!(switches(&world, 1));
    world.add(2, MachineRole::Rack, 16, [1]);
    assert!(!switches(&world, 1), "the next plan places it");
    world.inventory.remove(&node(2));
    let cordon = Command::SetAvailability { node: node(1), availability: Availability::Cordoned };
    apply(&mut world.state, &cordon);
    assert!(!switches(&world, 1), "the node takes no new models");
}

#[test]
fn a_replica_that_the_request_may_not_use_prevents_no_switch() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
    world.add(2, MachineRole::Laptop, 16, [1]);
    world.settle();
    let mut request = Request::new(name(1));
    assert_eq!(world.switch(&request, None), None);
    request.hints.excluded = vec![node(2)];
    assert!(matches!(world.switch(&request, None), Some(Switch::Step(_))));
}
