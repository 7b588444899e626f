//! The ladder under random reports.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
struct Reported {
    seconds: u64,
    watts: f32,
    battery: bool,
    pressure: f32,
    serious: bool,
    occupied: bool,
    late: bool,
    running: u32,
    waiting: u32,
    room: bool,
}

fn reported() -> impl Strategy<Value = Reported> {
    let machine = (1..200u64, 0.0..90.0f32, prop::bool::weighted(0.2), 0.0..110.0f32);
    let rest = (prop::bool::weighted(0.1), any::<bool>(), prop::bool::weighted(0.1));
    (machine, rest, 0..5u32, 0..5u32, any::<bool>()).prop_map(
        |((seconds, watts, battery, pressure), (serious, occupied, late), running, waiting, room)| Reported {
            seconds,
            watts,
            battery,
            pressure,
            serious,
            occupied,
            late,
            running,
            waiting,
            room,
        },
    )
}

impl World {
    fn report(&mut self, reported: &Reported) {
        let node = self.node(0);
        node.power = Reading::Measured(Watts(reported.watts));
        node.supply = Some(if reported.battery { Supply::Battery } else { Supply::Mains });
        node.pressure = Some(reported.pressure);
        node.thermal = Some(if reported.serious { Thermal::Serious } else { Thermal::Nominal });
        node.occupied = reported.occupied;
        node.report_age.age_ms = if reported.late { 10_000 } else { 0 };
        self.node(1).free_slots = u32::from(reported.room);
        self.works(0, reported.running, reported.waiting);
        self.run(reported.seconds);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    /// Whatever is reported: no node steps down without a time of calm or climbs again at once, and when nothing
    /// changes any more the ladder comes to rest within its levels.
    #[test]
    fn ladder_neither_oscillates_nor_overshoots(script in prop::collection::vec(reported(), 1..12)) {
        let mut world = World::new(1, 1);
        for reported in &script {
            world.report(reported);
        }
        let mut last: Option<(u64, ShedLevel, bool)> = None;
        for (at, _, shed_level, why) in &world.steps {
            if let Some((before_at, before, rose)) = last {
                if *shed_level == before {
                    prop_assert!(why.contains("memory"), "{:?}", world.steps);
                    continue;
                }
                let rises = *shed_level > before;
                let passed = at - before_at;
                prop_assert!(passed >= URGENT_STEP_UP_INTERVAL.as_millis() as u64, "{:?}", world.steps);
                if rose && !rises {
                    let calm = RECOVERY_DELAY.as_millis() as u64;
                    // What justifies less than where it is counts as calm, and may have begun before.
                    prop_assert!(passed >= STEP_DOWN_INTERVAL.as_millis() as u64, "{:?}", world.steps);
                    prop_assert!(at - 1_000_000 >= calm, "{:?}", world.steps);
                }
                prop_assert!(rises || why.contains("overload has ended"), "{why}");
            }
            let rose = last.is_none_or(|(_, before, _)| *shed_level > before);
            last = Some((*at, *shed_level, rose));
        }
        world.steps.clear();
        world.run(3 * 3600);
        prop_assert!(world.steps.len() <= ShedLevel::ALL.len() + 2, "{:?}", world.steps);
        let rest = world.steps.len();
        world.run(3600);
        prop_assert_eq!(world.steps.len(), rest, "it runs on: {:?}", &world.steps[rest..]);
    }
}
