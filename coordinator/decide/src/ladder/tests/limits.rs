//! Limits, their bands, and how long a rest is.

use pomona_common::{Class, Fallbacks};

use super::*;
use crate::records::sets::Revision;
use pomona_common::machine::conditions::PRESSURE_MAX;

/// Batch goes where the list of its class has it, and stands still rather than anywhere else.
#[test]
fn batch_migrates_only_within_its_fallback_list() -> Result<(), String> {
    for (list, up_to) in [("local", ShedLevel::Pause), ("local, rack", ShedLevel::MoveRunning)] {
        let mut world = World::new(1, 1);
        let mut set = Fallbacks { version: 1, ..Fallbacks::default() };
        set.set(Class::Batch, list.parse()?);
        let made = Revision { set, by: String::new(), at_s: 1 };
        world.state.fallbacks.add(&made);
        world.works(0, 2, 1);
        world.node(0).thermal = Some(Thermal::Serious);
        world.run(120);
        assert_eq!(world.shed_level(0), up_to);
    }
    Ok(())
}

#[test]
fn low_power_mode_moves_batch_early() {
    let mut world = World::new(1, 1);
    world.works(0, 2, 0);
    world.node(0).low_power = Some(true);
    world.run(50);
    assert_eq!(world.shed_level(0), ShedLevel::MoveRunning);
    world.node(0).low_power = Some(false);
    world.works(0, 0, 0);
    world.run(60);
    assert_eq!(world.shed_level(0), ShedLevel::Normal);
}

/// Each limit is a band: what is between its ends changes nothing.
#[test]
fn limits_have_hysteresis() {
    let with = |set: fn(&mut NodeSignals, bool)| {
        let mut world = World::new(1, 1);
        world.works(0, 2, 0);
        set(world.node(0), false);
        world.run(200);
        assert_eq!(world.shed_level(0), ShedLevel::Normal, "in the band, from below");
        world.works(1, 0, 0);
        world.node(1).free_slots = 0;
        set(world.node(0), true);
        world.run(100);
        let shed_level = world.shed_level(0);
        assert!(shed_level > ShedLevel::Normal);
        set(world.node(0), false);
        world.run(300);
        assert_eq!(world.shed_level(0), shed_level, "in the band, from above");
    };
    with(|node, above| node.power = Reading::Measured(Watts(if above { 50.0 } else { 44.0 })));
    with(|node, above| node.pressure = Some(if above { PRESSURE_MAX + 2.0 } else { PRESSURE_MAX - 5.0 }));
    with(|node, above| node.speeds = Some(steps(Some(if above { 70 } else { 84 }))));
}

#[test]
fn a_relapse_shortens_the_pause_except_during_a_build() {
    for (relapses, occupied, moves) in [(0, false, false), (1, false, true), (1, true, false)] {
        let mut world = World::new(1, 1);
        world.works(0, 2, 0);
        let shed = ShedRecord {
            shedding: Shedding { shed_level: ShedLevel::Hold, ..Shedding::default() },
            since_s: world.now_ms / 1000,
            relapses,
            ..ShedRecord::default()
        };
        world.state.offload.shed.insert(NodeId::from_bits(0), shed);
        world.node(0).occupied = occupied;
        world.node(0).power = Reading::Measured(Watts(70.0));
        world.run(100);
        let moved = world.shed_level(0) == ShedLevel::MoveRunning;
        assert_eq!(moved, moves, "{relapses} {occupied}: {:?}", world.steps);
    }
}
