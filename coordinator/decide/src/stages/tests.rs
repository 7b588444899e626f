mod replicas;

use std::ops::Range;
use std::time::Duration;

use pomona_common::NodeId;
use pomona_common::machine::speed::{ModelSpeed, Staging};
use pomona_common::request::stage::{MAX_STAGES, SharedPrefill};
use proptest::prelude::*;

use super::*;

const STAGING: Staging =
    Staging { layers: 64, kv_bytes_per_token: 65_536, activation_bytes_per_token: 10_240, layout: 1 };

/// A 27B model on an M4 Pro: 106 s for 13,000 tokens, and 1,145 s for 100,000.
const MINI: ModelSpeed = ModelSpeed {
    prefill_ns_per_token: Some(7_660_000),
    context_unit: 101_000,
    decode_ns_per_token: None,
    staging: Some(STAGING),
};

/// Replicas whose prefills take these multiples of a mini's. The first one decodes.
fn replicas(slowdowns: &[f64]) -> Vec<StageNode> {
    let replica = |(slowdown, id): (&f64, u128)| StageNode {
        node: NodeId::from_bits(id),
        speed: ModelSpeed { prefill_ns_per_token: Some((7.66e6 * slowdown) as u64), ..MINI },
    };
    slowdowns.iter().zip(0..).map(replica).collect()
}

fn plan(tokens: u32, cached: u32, replicas: &[StageNode]) -> Result<StagePlan, Unshared> {
    let prompt = StagePrompt { tokens, cached };
    plan_stages(SharedPrefill::Auto, prompt, &replicas[0], &replicas[1..])
}

fn ranges(plan: &StagePlan) -> Vec<(u128, Range<usize>)> {
    let stages = plan.stages.iter();
    stages.map(|(node, stage)| (node.bits(), stage.layers())).collect()
}

#[test]
fn four_minis_prefill_a_long_prompt_in_a_quarter_of_the_time() {
    let plan = plan(100_000, 0, &replicas(&[1.0; 6])).unwrap();
    assert_eq!(ranges(&plan), [(1, 0..16), (2, 16..32), (3, 32..48), (0, 48..64)]);
    assert_eq!([plan.alone, plan.together].map(|time| time.as_secs()), [1145, 296]);
}

#[test]
fn ranges_follow_speeds_but_not_their_noise() {
    let split = |slowdowns: &[f64]| ranges(&plan(32_000, 0, &replicas(slowdowns)).unwrap());
    assert_eq!(split(&[3.0, 1.0]), [(1, 0..48), (0, 48..64)]);
    assert_eq!(split(&[1.0, 1.1]), [(1, 0..32), (0, 32..64)]);
    assert_eq!(split(&[1.0, 40.0, 1.0]), [(2, 0..32), (0, 32..64)], "adds under 5 %");
}

#[test]
fn a_plan_has_to_save_ten_seconds_and_thirty_percent() {
    let refusal = |tokens, cached, slowdowns: &[f64]| plan(tokens, cached, &replicas(slowdowns)).err();
    let small = Some(Unshared::SmallSaving);
    assert_eq!(refusal(4400, 0, &[1.0; 2]), None);
    assert_eq!(refusal(3900, 0, &[1.0; 2]), small, "9 s");
    assert_eq!(refusal(100_000, 0, &[1.0, 2.0]), None);
    assert_eq!(refusal(100_000, 0, &[1.0, 3.0]), small, "25 %");
    assert_eq!(refusal(100_000, 97_000, &[1.0; 4]), small, "an agent's usual turn");
    assert_eq!(refusal(100_000, 99_000, &[1.0; 4]), Some(Unshared::Short));
}

#[test]
fn a_link_that_is_slower_than_one_machine_prevents_sharing() {
    let mut replicas = replicas(&[1.0; 2]);
    for replica in &mut replicas {
        replica.speed.staging = Some(Staging { kv_bytes_per_token: 2_000_000, ..STAGING });
    }
    assert_eq!(plan(13_000, 0, &replicas), Err(Unshared::SmallSaving));
}

#[test]
fn an_unmeasured_replica_counts_as_the_slowest_measured_one() {
    let mut replicas = replicas(&[1.0, 2.0, 0.1]);
    replicas[2].speed.prefill_ns_per_token = None;
    let split = ranges(&plan(32_000, 0, &replicas).unwrap());
    assert_eq!(split, [(1, 0..16), (2, 16..32), (0, 32..64)]);
    replicas[0].speed.prefill_ns_per_token = None;
    replicas[1].speed.prefill_ns_per_token = None;
    assert_eq!(plan(32_000, 0, &replicas), Err(Unshared::Unmeasured));
}

#[test]
fn stages_need_one_layout() {
    let mut replicas = replicas(&[1.0; 2]);
    replicas[1].speed.staging = Some(Staging { layout: 2, ..STAGING });
    assert_eq!(plan(32_000, 0, &replicas), Err(Unshared::NoIdleReplica));
    for staging in [None, Some(1), Some(u32::MAX)] {
        replicas[0].speed.staging = staging.map(|layers| Staging { layers, ..STAGING });
        assert_eq!(plan(32_000, 0, &replicas), Err(Unshared::Unsupported));
    }
}

#[test]
fn always_ignores_speeds_and_off_shares_nothing() {
    let mut replicas = replicas(&[0.001, 0.5, 0.001, 0.001]);
    replicas[2].speed.prefill_ns_per_token = None;
    let prompt = StagePrompt { tokens: 2000, cached: 0 };
    let with = |mode| plan_stages(mode, prompt, &replicas[0], &replicas[1..]);
    let forced = with(SharedPrefill::Always).unwrap();
    assert_eq!(ranges(&forced), [(1, 0..16), (2, 16..32), (3, 32..48), (0, 48..64)]);
    assert_eq!(forced.worth_below, 977);
    assert_eq!(with(SharedPrefill::Auto), Err(Unshared::SmallSaving));
    assert_eq!(with(SharedPrefill::Off), Err(Unshared::Off));
}

#[test]
fn no_mode_runs_stages_for_a_prompt_that_is_mostly_restored() {
    // These helpers are so fast that `auto` would save time on a far longer prefix.
    let replicas = replicas(&[10.0, 0.1, 0.1, 0.1]);
    for mode in [SharedPrefill::Always, SharedPrefill::Auto] {
        let with = |cached| {
            let prompt = StagePrompt { tokens: 61_071, cached };
            plan_stages(mode, prompt, &replicas[0], &replicas[1..])
        };
        // The coordinator may take it for cold: the engine then compares what it has restored with this.
        assert_eq!(with(0).unwrap().worth_below, 45_804, "{mode:?}");
        assert_eq!(with(60_007), Err(Unshared::SmallSaving), "{mode:?}");
    }
}

#[test]
fn absurd_reports_do_not_panic() {
    for nanoseconds in [0, 1, u64::MAX] {
        let mut replicas = replicas(&[1.0; 3]);
        for replica in &mut replicas {
            replica.speed.context_unit = 0;
            replica.speed.staging = Some(Staging {
                kv_bytes_per_token: u64::MAX,
                activation_bytes_per_token: u64::MAX,
                ..STAGING
            });
        }
        replicas[0].speed.prefill_ns_per_token = Some(nanoseconds);
        assert_eq!(plan(u32::MAX, 0, &replicas), Err(Unshared::SmallSaving));
    }
}

proptest! {
    #[test]
    fn a_plan_tiles_the_layers_and_is_used_exactly_while_it_pays(
        slowdowns in prop::collection::vec(0.2..4.0_f64, 2..7),
        layers in 2..100_u32,
        tokens in 2000..200_000_u32,
    ) {
        let mut replicas = replicas(&slowdowns);
        for replica in &mut replicas {
            replica.speed.staging = Some(Staging { layers, ..STAGING });
        }
        let Ok(cold) = plan(tokens, 0, &replicas) else {
            return Ok(());
        };
        prop_assert!((2..=MAX_STAGES).contains(&cold.stages.len()));
        let (mut end, mut upstream) = (0, None);
        for (node, stage) in &cold.stages {
            prop_assert_eq!((stage.first_layer, stage.upstream), (end, upstream));
            prop_assert!(stage.end_layer > end);
            prop_assert_eq!(cold.stages.iter().filter(|(other, _)| other == node).count(), 1);
            (end, upstream) = (stage.end_layer, Some(*node));
        }
        prop_assert_eq!((end, upstream), (layers, Some(replicas[0].node)));
        let last = plan(tokens, cold.worth_below - 1, &replicas).unwrap();
        prop_assert!(last.alone >= last.together + Duration::from_secs(10));
        prop_assert!(last.together.as_secs_f64() <= 0.7001 * last.alone.as_secs_f64());
        prop_assert!(plan(tokens, cold.worth_below, &replicas).is_err());
    }
}
