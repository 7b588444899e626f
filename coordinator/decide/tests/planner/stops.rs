//! Models that `pomona stop` has unloaded.

use super::*;

const HOUR_S: u64 = 3600;

/// A laptop and a rack machine, which both have the model loaded.
fn two_replicas() -> World {
    let mut world = World::new(&[4]);
    world.add(0, MachineRole::Laptop, 32, [0]);
    world.add(1, MachineRole::Rack, 32, [0]);
    world.settle();
    assert_eq!(world.holders(0), [0, 1]);
    world
}

impl World {
    fn commit_and_settle(&mut self, command: &Command) {
        assert_eq!(apply(&mut self.state, command), Reply::Done);
        self.settle();
    }

    fn stop(&mut self, node: Option<NodeId>) {
        let (model, now_s) = (name(0), self.now_s);
        self.commit_and_settle(&Command::StopModel { model, node, now_s });
    }

    fn use_after(&mut self, seconds: u64) {
        self.now_s += seconds;
        let (models, now_s) = (vec![name(0)], self.now_s);
        self.commit_and_settle(&Command::UseModels { models, now_s });
    }
}

#[test]
fn requests_elsewhere_end_a_stop_only_after_an_hour() {
    let mut world = two_replicas();
    world.stop(Some(node(0)));
    assert_eq!(world.holders(0), [1]);
    world.use_after(HOUR_S - 1);
    assert_eq!(world.holders(0), [1]);
    world.use_after(1);
    assert_eq!(world.holders(0), [0, 1]);
    assert!(world.state.stops.is_empty());
}

#[test]
fn stop_overrides_a_pin_and_time_alone_does_not_end_it() {
    let mut world = two_replicas();
    let policy =
        ModelPolicy { pins: BTreeSet::from([node(1)]), keep: Keep::Always, ..ModelPolicy::default() };
    world.policy(0, policy.clone());
    world.stop(None);
    world.now_s += 14 * 24 * HOUR_S;
    world.settle();
    assert!(world.holders(0).is_empty());
    assert!(world.plan().unplaced[&name(0)].contains("pomona stop"));

    let (model, now_s) = (name(0), world.now_s);
    world.commit_and_settle(&Command::ResumeModel { model, node: Some(node(1)), now_s });
    assert_eq!(world.holders(0), [1]);
    assert_eq!(world.state.placement.policy(&name(0)), policy);

    // Pulls and removals change the pins too.
    let pins = BTreeSet::new();
    world.commit_and_settle(&Command::SetPolicy { model: name(0), policy: ModelPolicy { pins, ..policy } });
    assert_eq!(world.holders(0), [1]);
    world.commit_and_settle(&Command::ResumeModel { model: name(0), node: None, now_s });
    assert_eq!(world.holders(0), [0, 1]);
}

#[test]
fn stopped_model_stays_until_its_answers_have_ended() {
    let mut world = two_replicas();
    world.inventory.get_mut(&node(0)).unwrap().busy.insert(name(0));
    world.stop(None);
    assert_eq!(world.holders(0), [0]);
    world.inventory.get_mut(&node(0)).unwrap().busy.clear();
    world.settle();
    assert!(world.holders(0).is_empty());
}

#[test]
fn stopped_replica_is_replaced_on_another_node() {
    let mut world = two_replicas();
    let replicas = Replicas::Count(1);
    world.policy(0, ModelPolicy { replicas, ..ModelPolicy::default() });
    world.settle();
    world.add(2, MachineRole::Rack, 32, [0]);
    world.settle();
    assert_eq!(world.holders(0), [0, 1]);
    world.stop(Some(node(1)));
    assert_eq!(world.holders(0), [0, 2]);
}
