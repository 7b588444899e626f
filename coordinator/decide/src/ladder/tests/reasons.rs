//! The reasons that people are shown.

use std::sync::Arc;

use pomona_common::protocol::stall_cause::StallCause;

use super::*;

const LAPTOP: NodeId = NodeId::from_bits(0);

impl World {
    fn shed_reason(&self) -> String {
        Ladder::present_record(LAPTOP, &self.signals, &self.state, self.now_ms / 1000).unwrap().reason
    }

    fn stall_reason(&self) -> String {
        standing(LAPTOP, &self.signals, &self.state, self.now_ms / 1000).unwrap().reason
    }

    fn stalls_for(&mut self, cause: Option<StallCause>) {
        let node = self.node(0);
        node.stands = true;
        Arc::make_mut(&mut node.facts).stall_cause = cause;
    }
}

#[test]
fn a_cool_laptop_that_is_short_of_memory_blames_memory() {
    let mut world = World::new(1, 0);
    world.works(0, 1, 39);
    world.node(0).power = Reading::Measured(Watts(5.0));
    world.node(0).pressure = Some(90.0);
    world.stalls_for(Some(StallCause::MemoryPressure));
    assert_eq!(world.stall_reason(), "it is low on memory");

    world.run(10);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
    assert_eq!(world.stall_reason(), "memory pressure is 90 %");
}

#[test]
fn a_stall_has_the_cause_that_the_node_names_and_no_guessed_one() {
    let mut world = World::new(1, 0);
    world.works(0, 1, 0);
    world.node(0).occupied = true;
    world.run(120);
    assert_eq!(world.shed_level(0), ShedLevel::Tighten);

    world.stalls_for(Some(StallCause::PowerBudget { budget: Watts(45.0), draw: Some(Watts(60.0)) }));
    assert_eq!(world.stall_reason(), "it draws 60 W, over its power budget of 45 W");

    world.node(0).pressure = Some(90.0);
    world.stalls_for(None);
    assert_eq!(world.stall_reason(), "the cause is unknown");
}

#[test]
fn the_reason_for_shedding_follows_the_readings_while_the_level_stays() {
    let mut world = World::new(1, 0);
    world.node(0).pressure = Some(93.0);
    world.run(20);
    assert_eq!(world.shed_reason(), "memory pressure is 93 %");

    world.node(0).pressure = Some(85.0);
    assert_eq!(world.shed_reason(), "memory pressure is 85 %");

    world.node(0).pressure = Some(10.0);
    world.node(0).supply = Some(Supply::Battery);
    world.run(50);
    assert_eq!(world.shed_reason(), "it runs on battery");

    world.node(0).supply = None;
    assert!(world.shed_reason().starts_with("the overload has ended"));
    assert_eq!(world.shed_levels(), [ShedLevel::Hold]);
}

#[test]
fn a_laptop_that_has_cooled_down_is_not_called_over_its_budget() {
    let mut world = World::new(1, 0);
    world.works(0, 2, 0);
    world.node(0).power = Reading::Measured(Watts(62.0));
    world.run(120);
    assert_eq!(world.stall_reason(), "62 W, over the power budget of 45 W");

    world.node(0).power = Reading::Measured(Watts(12.0));
    world.node(0).low_power = Some(true);
    world.run(300);
    assert_eq!(world.stall_reason(), "it is in low-power mode");

    world.signals.clear();
    assert!(world.shed_reason().starts_with("62 W"), "without a report, the step's reason is all there is");
}

#[test]
fn late_answers_stay_the_reason_on_a_coordinator_that_does_not_watch_them() {
    const LATE: &str = "p95 TTFT of interactive requests is 3.0 times the median";
    let mut world = World::new(1, 0);
    world.node(0).occupied = true;
    world.node(0).late = Some(LATE.to_owned());
    world.run(70);

    world.node(0).occupied = false;
    world.node(0).late = None;
    assert_eq!(world.shed_reason(), LATE);
}
