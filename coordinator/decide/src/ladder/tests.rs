mod limits;
mod properties;
mod reasons;

use pomona_common::machine::conditions::Supply;
use pomona_common::machine::gate_counters::Speeds;
use pomona_common::machine::report::Thermal;
use pomona_common::unit::Reading;
use pomona_common::{MachineRole, ModelName, Watts};

use super::*;
use crate::apply::apply;
use crate::records::reply::Reply;
use crate::state::NodeRecord;
use pomona_routing::ReportAge;

/// The leader looks twice a second.
const LOOK_MS: u64 = 500;

struct World {
    ladder: Ladder,
    state: ClusterState,
    signals: BTreeMap<NodeId, NodeSignals>,
    now_ms: u64,
    /// When which node came to which level, and why.
    steps: Vec<(u64, NodeId, ShedLevel, String)>,
}

fn model() -> ModelName {
    match "m".parse() {
        Ok(model) => model,
        Err(error) => panic!("{error}"),
    }
}

fn steps(steps_percent: Option<u32>) -> Speeds {
    Speeds { steps_percent, ..Speeds::default() }
}

impl World {
    /// Laptops first, then machines in a rack; all have the model, and free slots.
    fn new(laptops: usize, racks: usize) -> Self {
        let mut world = Self {
            ladder: Ladder::default(),
            state: ClusterState::default(),
            signals: BTreeMap::new(),
            now_ms: 1_000_000,
            steps: Vec::new(),
        };
        for i in 0..laptops + racks {
            let id = NodeId::from_bits(i as u128);
            let role = if i < laptops { MachineRole::Laptop } else { MachineRole::Rack };
            let record = NodeRecord { role, ..NodeRecord::default() };
            world.state.nodes.insert(id, record);
            let signals = NodeSignals {
                power: Reading::Measured(Watts(10.0)),
                chip: "Apple M4 Max".into(),
                free_slots: 8,
                loaded: [model()].into(),
                report_age: ReportAge::NOW,
                ..NodeSignals::default()
            };
            world.signals.insert(id, signals);
        }
        world
    }

    fn node(&mut self, i: usize) -> &mut NodeSignals {
        self.signals.entry(NodeId::from_bits(i as u128)).or_default()
    }

    fn works(&mut self, i: usize, running: u32, waiting: u32) {
        let node = self.node(i);
        (node.running, node.waiting) = (running, waiting);
        node.busy = if running + waiting > 0 { [model()].into() } else { Default::default() };
    }

    fn shed_level(&self, i: usize) -> ShedLevel {
        self.state.shedding(NodeId::from_bits(i as u128)).shed_level
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 1000 / LOOK_MS {
            self.now_ms += LOOK_MS;
            let now = Duration::from_millis(self.now_ms);
            let steps = self.ladder.steps(&self.state, &self.signals, now, self.now_ms / 1000);
            for step in steps {
                assert_eq!(apply(&mut self.state, &step), Reply::Done, "{step:?}");
                if let Command::Shed { node, shed, .. } | Command::Unload { node, shed, .. } = step {
                    let (shed_level, why) = (shed.shedding.shed_level, shed.reason);
                    self.steps.push((self.now_ms, node, shed_level, why));
                }
            }
        }
    }

    fn shed_levels(&self) -> Vec<ShedLevel> {
        self.steps.iter().map(|(_, _, shed_level, _)| *shed_level).collect()
    }
}

#[test]
fn a_hot_laptop_sheds_level_by_level_and_recovers() {
    let mut world = World::new(1, 1);
    world.works(0, 4, 2);
    world.run(60);
    assert!(world.steps.is_empty());
    world.node(0).power = Reading::Scripted(Watts(70.0));
    world.run(200);
    let up = [ShedLevel::Hold, ShedLevel::Pause, ShedLevel::MoveQueued, ShedLevel::MoveRunning];
    assert_eq!(world.shed_levels(), up);
    let times: Vec<u64> = world.steps.iter().map(|(at, ..)| (at - 1_060_000) / 1000).collect();
    // The smoothed watts pass 45 after four seconds, and stay there for a minute; longer than that stands what is there.
    assert!((62..=68).contains(&times[0]), "{times:?}");
    assert!((160..=172).contains(&times[2]), "{times:?}");
    assert!((170..=182).contains(&times[3]), "{times:?}");
    let why = &world.steps[0].3;
    assert!(why.contains("(scripted), over the power budget of 45 W"), "{why}");

    world.works(0, 0, 0);
    world.node(0).power = Reading::Measured(Watts(12.0));
    world.steps.clear();
    world.run(20);
    assert!(world.steps.is_empty(), "it is not calm for long enough");
    world.run(40);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold, ShedLevel::Normal]);
    // Stressed again soon: it has to be calm for twice as long.
    world.works(0, 2, 0);
    world.node(0).power = Reading::Measured(Watts(70.0));
    world.run(90);
    world.works(0, 0, 0);
    world.node(0).power = Reading::Measured(Watts(12.0));
    world.steps.clear();
    world.run(40);
    assert!(world.steps.is_empty());
    world.run(40);
    assert_eq!(world.shed_level(0), ShedLevel::Normal);
}

#[test]
fn stalled_batch_moves_at_once_and_the_node_recovers_quickly() {
    let mut world = World::new(1, 1);
    world.works(0, 6, 0);
    world.node(0).power = Reading::Measured(Watts(60.0));
    world.node(0).stands = true;
    world.node(1).free_slots = 0;
    world.run(10);
    assert!(world.steps.is_empty(), "nobody takes it");
    world.node(1).free_slots = 6;
    world.run(1);
    assert_eq!(world.shed_levels(), [ShedLevel::MoveRunning]);
    assert!(world.steps[0].3.contains("budget of 45 W"));

    // The quick recovery does not depend on the words of the stored reason.
    for shed in world.state.offload.shed.values_mut() {
        shed.reason.clear();
    }
    world.works(0, 0, 0);
    world.node(0).stands = false;
    world.node(0).power = Reading::Measured(Watts(12.0));
    world.run(15);
    assert_eq!(world.shed_levels(), [ShedLevel::MoveRunning, ShedLevel::Normal]);

    // What a moment of a build takes is no reason.
    let mut world = World::new(1, 1);
    world.works(0, 6, 0);
    for _ in 0..10 {
        world.node(0).stands = true;
        world.run(1);
        world.node(0).stands = false;
        world.run(1);
    }
    assert!(world.steps.is_empty());
}

#[test]
fn batch_without_a_target_pauses_and_resumes_locally() {
    let mut world = World::new(1, 1);
    world.works(0, 3, 3);
    world.node(1).free_slots = 0;
    world.node(0).thermal = Some(Thermal::Serious);
    world.run(60);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold, ShedLevel::Pause]);
    assert!(world.steps[0].0 <= 1_004_000, "a chip that throttles does not wait");
    world.node(0).thermal = Some(Thermal::Nominal);
    world.steps.clear();
    world.run(100);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold, ShedLevel::Normal]);
    // And when there is a place after all, it may soon go on here: what has begun, and what is being prefilled.
    world.node(0).thermal = Some(Thermal::Serious);
    world.run(40);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
    world.node(0).thermal = None;
    world.node(1).free_slots = 1;
    world.run(10);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
    // Nothing is lost with what only waits: it goes without being stressed.
    world.works(0, 0, 3);
    world.run(1);
    assert_eq!(world.shed_level(0), ShedLevel::MoveQueued);
    world.works(0, 3, 0);
    world.node(0).thermal = Some(Thermal::Serious);
    world.run(10);
    assert_eq!(world.shed_level(0), ShedLevel::MoveRunning);
}

#[test]
fn a_build_throttles_batch_and_memory_pressure_frees_its_cache() {
    let mut world = World::new(1, 1);
    world.works(0, 1, 0);
    world.node(0).occupied = true;
    world.run(300);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold, ShedLevel::Tighten]);
    world.node(0).pressure = Some(95.0);
    world.run(30);
    let shedding = world.state.shedding(NodeId::from_bits(0));
    assert_eq!((shedding.shed_level, shedding.frees_memory), (ShedLevel::MoveRunning, true));
    // The build goes on when the memory is there again: as far down as that allows.
    world.node(0).pressure = Some(10.0);
    world.run(300);
    let shedding = world.state.shedding(NodeId::from_bits(0));
    assert_eq!((shedding.shed_level, shedding.frees_memory), (ShedLevel::Tighten, false));
}

/// Memory that is in use all the time is none that is short, whatever else stresses the node; and watts that have just
/// come wait for their time, however long a build has been going on.
#[test]
fn each_cause_has_its_own_maximum_shed_level() {
    let mut world = World::new(1, 1);
    world.works(0, 2, 0);
    world.node(0).pressure = Some(75.0);
    world.node(0).occupied = true;
    world.run(300);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold, ShedLevel::Tighten]);
    assert!(!world.state.shedding(NodeId::from_bits(0)).frees_memory);
    world.node(0).power = Reading::Measured(Watts(70.0));
    world.run(50);
    assert_eq!(world.shed_level(0), ShedLevel::Tighten);
    world.run(30);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
}

#[test]
fn battery_applies_to_laptops_and_racks_ignore_watts() {
    let mut world = World::new(1, 1);
    world.node(0).supply = Some(Supply::Battery);
    world.node(1).supply = Some(Supply::Battery);
    world.node(1).power = Reading::Measured(Watts(150.0));
    world.run(60);
    assert_eq!((world.shed_level(0), world.shed_level(1)), (ShedLevel::Hold, ShedLevel::Normal));
}

#[test]
fn a_silent_node_keeps_its_level() {
    let mut world = World::new(1, 1);
    world.works(0, 1, 0);
    world.node(0).power = Reading::Measured(Watts(70.0));
    world.run(80);
    let before = world.steps.len();
    assert!(before > 0);
    world.node(0).report_age.age_ms = 10_000;
    world.node(0).power = Reading::Measured(Watts(5.0));
    world.run(600);
    assert_eq!(world.steps.len(), before);
}

#[test]
fn occasional_late_reports_do_not_block_recovery() {
    let mut world = World::new(1, 1);
    world.node(0).power = Reading::Measured(Watts(70.0));
    world.run(80);
    assert_eq!(world.shed_level(0), ShedLevel::Hold);
    world.node(0).power = Reading::Measured(Watts(10.0));
    for _ in 0..60 {
        world.node(0).report_age.age_ms = 1600;
        world.run(1);
        world.node(0).report_age.age_ms = 0;
        world.run(2);
    }
    assert_eq!(world.shed_level(0), ShedLevel::Normal);
}

#[test]
fn an_unattended_laptop_has_no_power_budget() {
    let mut world = World::new(1, 1);
    world.works(0, 2, 0);
    world.node(0).power = Reading::Measured(Watts(70.0));
    world.node(0).is_alone = true;
    world.node(1).free_slots = 0;
    world.run(120);
    assert_eq!(world.shed_level(0), ShedLevel::Normal);
    // A person comes back.
    world.node(0).is_alone = false;
    world.run(120);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
}

#[test]
fn concurrent_migrations_are_limited() {
    let mut world = World::new(8, 4);
    for i in 0..8 {
        world.works(i, 2, 0);
        world.node(i).power = Reading::Measured(Watts(80.0));
    }
    for _ in 0..600 {
        world.run(1);
        let hands_over = |i: &usize| {
            world.shed_level(*i) >= ShedLevel::MoveQueued
                && world.signals[&NodeId::from_bits(*i as u128)].batch() > 0
        };
        let handing: Vec<usize> = (0..8).filter(hands_over).collect();
        assert!(handing.len() <= 3, "{handing:?}");
        // One that hands over is empty a moment later.
        for i in handing {
            if world.steps.iter().any(|(at, node, shed_level, _)| {
                node.bits() == i as u128 && *shed_level == ShedLevel::MoveRunning && at + 3000 < world.now_ms
            }) {
                world.works(i, 0, 0);
            }
        }
    }
    assert!((0..8).all(|i| world.signals[&NodeId::from_bits(i as u128)].batch() == 0));
}

#[test]
fn sustained_memory_pressure_unloads_an_unused_model() {
    let mut world = World::new(1, 1);
    let node = NodeId::from_bits(0);
    let model = model();
    // On its battery for long, and short for a moment.
    world.node(0).supply = Some(Supply::Battery);
    world.node(0).spare = Some(model.clone());
    world.run(300);
    world.node(0).pressure = Some(90.0);
    world.run(30);
    world.node(0).pressure = Some(50.0);
    world.run(10);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold]);
    world.node(0).spare = None;
    world.node(0).pressure = Some(90.0);
    world.run(120);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold], "there is none");
    world.node(0).spare = Some(model.clone());
    world.run(1);
    assert_eq!(world.shed_levels(), [ShedLevel::Hold, ShedLevel::Unload]);
    let leaves = |world: &World, after_s| {
        let now_s = world.now_ms / 1000 + after_s;
        world.state.gates.relocates(node, &model, now_s)
    };
    assert!(leaves(&world, 3500) && !leaves(&world, 3700));
    // The next one five minutes later, if it is still short by then.
    world.run(290);
    assert_eq!(world.steps.len(), 2);
    world.run(20);
    assert_eq!(world.steps.len(), 3);
    world.node(0).pressure = Some(50.0);
    world.node(0).supply = None;
    world.run(120);
    assert_eq!(world.shed_level(0), ShedLevel::Normal);
    assert!(leaves(&world, 0), "it does not fill the memory at once again");
    // What works there goes first.
    world.works(0, 2, 0);
    world.node(0).pressure = Some(90.0);
    world.node(1).free_slots = 0;
    world.run(200);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
}

#[test]
fn throttling_sheds_work_despite_a_nominal_thermal_state() {
    let mut world = World::new(2, 1);
    for i in 0..3 {
        world.works(i, 4, 0);
        world.node(i).thermal = Some(Thermal::Nominal);
        world.node(i).speeds = Some(steps(Some(70)));
    }
    // Its person's build is why.
    world.node(1).occupied = true;
    world.node(2).free_slots = 8;
    world.run(55);
    assert_eq!(world.shed_levels(), []);
    world.run(30);
    assert_eq!(world.shed_level(0), ShedLevel::Pause);
    let reasons = &world.state.offload.shed;
    let why = reasons.get(&NodeId::from_bits(0)).map(|shed| shed.reason.as_str());
    assert!(why.is_some_and(|why| why.contains("slowed down to 70 %")), "{why:?}");
    // Machines in a rack have no power budget.
    assert_eq!(world.shed_level(2), ShedLevel::Normal);
    assert!(world.shed_level(1) <= ShedLevel::Tighten);
    // Without work its speed is unknown.
    world.node(0).speeds = Some(steps(None));
    world.run(60);
    assert_eq!(world.shed_level(0), ShedLevel::Normal);
}

#[test]
fn an_attended_fanless_laptop_takes_no_batch() {
    let mut world = World::new(2, 1);
    let cramp = |world: &mut World, i: usize| {
        let node = world.node(i);
        (node.chip, node.is_attended) = ("Apple M4".into(), true);
        node.power = Reading::Measured(Watts(4.0));
    };
    cramp(&mut world, 0);
    world.works(0, 2, 0);
    world.run(19);
    assert_eq!(world.shed_levels(), []);
    world.run(61);
    assert_eq!(world.shed_level(0), ShedLevel::MoveRunning);
    let why = world.steps.first().map(|(.., why)| why.as_str());
    assert!(why.is_some_and(|why| why.contains("budget of 14 W")), "{why:?}");
    // Work that no other node takes goes on at its own pace.
    for i in 1..3 {
        world.node(i).free_slots = 0;
    }
    world.run(120);
    assert_eq!(world.shed_level(0), ShedLevel::Hold);
    world.works(0, 0, 0);
    world.node(0).is_attended = false;
    world.run(120);
    assert_eq!(world.shed_level(0), ShedLevel::Normal, "nobody knows whether somebody is there");
    // A substitute has to have its models, be connected, and take batch itself.
    type Change = fn(&mut World);
    let cases: [(Change, ShedLevel); 6] = [
        (|_| {}, ShedLevel::Hold),
        (|world| world.node(1).supply = Some(Supply::Battery), ShedLevel::Normal),
        (|world| world.node(1).loaded.clear(), ShedLevel::Normal),
        (|world| world.node(0).loaded.clear(), ShedLevel::Normal),
        (|world| world.node(1).report_age.age_ms = 9_000, ShedLevel::Normal),
        (
            |world| (world.node(1).chip, world.node(1).is_attended) = ("Apple M4".into(), true),
            ShedLevel::Normal,
        ),
    ];
    for (number, (change, shed_level)) in cases.into_iter().enumerate() {
        let mut world = World::new(2, 0);
        change(&mut world);
        world.run(60);
        cramp(&mut world, 0);
        world.run(60);
        assert_eq!(world.shed_level(0), shed_level, "case {number}");
    }
    // Of three such machines beside two others none is held.
    let mut world = World::new(5, 0);
    (0..3).for_each(|i| cramp(&mut world, i));
    world.run(60);
    assert_eq!(world.shed_levels(), []);
    cramp(&mut world, 0);
    world.node(2).is_attended = false;
    world.run(60);
    assert_eq!([0, 1, 2].map(|i| world.shed_level(i)), [ShedLevel::Hold, ShedLevel::Hold, ShedLevel::Normal]);
}

#[test]
fn an_owners_own_budget_counts_as_fanless_only_below_10_watts() {
    for (comfort, shed_level) in [
        (Comfort::Usual, ShedLevel::Hold),
        (Comfort::Watts(9), ShedLevel::Hold),
        (Comfort::Watts(10), ShedLevel::Normal),
        (Comfort::Watts(14), ShedLevel::Normal),
    ] {
        let mut world = World::new(2, 0);
        let id = *world.state.nodes.keys().next().unwrap();
        world.state.offload.comfort.insert(id, comfort);
        let node = world.node(0);
        (node.chip, node.is_attended, node.power) = ("Apple M4".into(), true, Reading::Measured(Watts(7.3)));
        world.run(120);
        assert_eq!(world.shed_level(0), shed_level, "{comfort:?}");
    }
}
