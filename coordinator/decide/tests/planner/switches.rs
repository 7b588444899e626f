//! Requests whose model fits only in place of others.

use std::assert_matches;

use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{Class, ClassReason, Request};
use pomona_decide::planner::{Switch, has_other_place, switch};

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
        assert_matches!(&found, Some(Switch::Refused(why)) if why.contains(part));
    }

    /// Has a node report the use of its one loaded model.
    fn reports_use(&mut self, i: usize, class: Option<Class>, idle_s: u64) {
        let inventory = self.inventory.get_mut(&node(i)).unwrap();
        let uses = inventory
            .loaded
            .iter()
            .map(|model| (model.clone(), ModelUse { class, idle_s, ..ModelUse::default() }));
        inventory.uses = uses.collect();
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

fn job_line() -> Request {
    let mut line =
        Request { class: Class::Batch, class_reason: ClassReason::Endpoint, ..Request::new(name(1)) };
    line.hints.is_job_line = true;
    line
}

/// A rack node whose loaded model is in demand somewhere, and was last used there by this class.
fn used_by(class: Option<Class>) -> World {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
    let used = ModelUse { class, idle_s: 30, ..ModelUse::default() };
    world.node_1().uses = [(name(0), used)].into();
    world
}

#[test]
fn a_line_evicts_a_model_of_batch_work_but_none_that_people_use_on_the_node() {
    for user in [None, Some(Class::Batch)] {
        assert_matches!(used_by(user).switch(&job_line(), None), Some(Switch::Step(_)), "{user:?}");
    }
    for user in [Class::Interactive, Class::Background] {
        used_by(Some(user)).assert_refused(&job_line(), None, "is in use");
    }
}

#[test]
fn all_ways_to_name_a_class_get_the_same_turn() {
    for user in [None, Some(Class::Batch), Some(Class::Interactive)] {
        let world = used_by(user);
        for class in Class::ALL {
            let named_by =
                |class_reason| world.switch(&Request { class, class_reason, ..Request::new(name(1)) }, None);
            for reason in [
                ClassReason::ServiceTier,
                ClassReason::Default,
                ClassReason::Priority,
                ClassReason::Client,
                ClassReason::Alias,
                ClassReason::Key,
                ClassReason::Endpoint,
            ] {
                assert_eq!(named_by(reason), named_by(ClassReason::Header), "{class} by {reason:?}");
            }
        }
    }
}

#[test]
fn nothing_gives_way_to_a_model_that_has_another_place_or_none() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8, 14]);
    let switches = |world: &World, model| world.switch(&Request::new(name(model)), Some(1)).is_some();
    assert!(!switches(&world, 0), "it is loaded");
    assert!(!switches(&world, 2), "it is too large");
    assert!(switches(&world, 1));
    world.add(2, MachineRole::Rack, 16, [1]);
    let Some(Switch::Step(step)) = world.switch(&Request::new(name(1)), Some(1)) else {
        panic!("the node with room is not chosen");
    };
    assert!(step.moves.iter().all(|one| one.load && one.node == node(2)), "{step:?}");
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
    assert_matches!(world.switch(&request, None), Some(Switch::Step(_)));
}

#[test]
fn a_request_waits_for_a_model_that_a_more_urgent_class_uses() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
    for user in Class::ALL.map(Some).into_iter().chain([None]) {
        world.reports_use(1, user, 10);
        for class in Class::ALL {
            let found = world.switch(&Request { class, ..Request::new(name(1)) }, None).unwrap();
            if user.is_some_and(|user| user < class) {
                assert_eq!(found, Switch::Wait(node(1)))
            } else {
                assert_matches!(found, Switch::Step(_), "{user:?} {class}: {found:?}")
            }
        }
    }
}

#[test]
fn batch_does_not_take_back_the_memory_of_a_model_that_was_just_planned() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
    world.reports_use(1, Some(Class::Batch), 0);
    assert_eq!(world.switch_to(1), [1]);

    let batch = Request { class: Class::Batch, ..Request::new(name(0)) };
    assert_eq!(world.switch(&batch, None), Some(Switch::Wait(node(1))));
}

#[test]
fn a_request_that_waiting_cannot_help_is_refused_at_once() {
    let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
    world.reports_use(1, Some(Class::Interactive), 0);
    world.policy(0, ModelPolicy { keep: Keep::Always, ..ModelPolicy::default() });
    world.assert_refused(&Request { class: Class::Batch, ..Request::new(name(1)) }, None, "pinned or kept");
}

#[test]
fn a_model_that_has_failed_displaces_no_other() {
    let fails: [fn(&mut NodeInventory); 2] =
        [|node| node.failed = [name(1)].into(), |node| node.failed_loads = [name(1)].into()];
    for fail in fails {
        let mut world = World::crowded(MachineRole::Rack, &[8, 8]);
        fail(world.node_1());
        world.assert_refused(&Request::new(name(1)), None, "it has failed on n1");

        world.now_s += 1000;
        world.used(1, 0);
        assert_eq!(world.plan().step, None, "nor by its recorded demand");
    }
}

#[test]
fn a_parked_request_gets_another_node_only_once_that_is_idle() {
    let mut world = World::new(&[8, 8, 8]);
    world.add(1, MachineRole::Rack, 16, [0, 1]);
    world.add(2, MachineRole::Rack, 16, [2, 1]);
    world.used(0, 1);
    world.used(2, 0);
    world.settle();
    world.reports_use(1, Some(Class::Interactive), 0);
    world.reports_use(2, Some(Class::Interactive), 4);
    world.used(1, 0);
    assert_eq!(world.switch_to(1), [1]);

    let parked = Request::new(name(1));
    let may_move =
        |world: &World| has_other_place(&world.state, &world.inventory, &parked, node(1), world.now_s);
    assert_eq!((world.switch(&parked, None), may_move(&world)), (None, false));

    world.reports_use(2, Some(Class::Interactive), 5);
    let Some(Switch::Step(step)) = world.switch(&parked, None) else {
        panic!("the idle node is not chosen");
    };
    apply(&mut world.state, &Command::Replan { step, now_s: NOW_S });
    assert_eq!((world.switch(&parked, None), may_move(&world)), (None, true));
    assert_eq!((world.holders(0), world.holders(1)), (vec![1], vec![2]), "the first switch is undone");
}
