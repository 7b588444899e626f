//! A machine fails at a seeded moment of a shared prefill.

use std::fs;
use std::time::{Duration, Instant};

use pomona_tests::{Machine, Random, SOON, eventually, send};

use super::rack::{Rack, complete};

const TOKENS: usize = 4000;
/// Each further attempt comes twice as early.
const ATTEMPTS: u32 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillNode,
    KillEngine,
    /// The whole machine stands still until the answer has come from the others.
    Stop,
}

/// Repeats a fault until it has come before the end of the prefill. The answer has to be right every time.
fn assert_survives(stage: usize, fault: Fault, seed: u64) {
    let percent = Random::new(seed).between(0, 90) as u32;
    let is_in_time = |attempt: u32| {
        println!("{fault:?} at stage {stage}, after {} %", percent >> attempt);
        interrupts(stage, fault, percent >> attempt)
    };
    assert!((0..ATTEMPTS).any(is_in_time), "the fault never interrupted a prefill");
}

/// Returns whether the fault interrupted the prefill, after this share of its usual time.
fn interrupts(stage: usize, fault: Fault, percent: u32) -> bool {
    let mut rack = Rack::start("llama3", 3, false);
    let usual_ms = rack.share(TOKENS).answer["pomona"][0]["step_share_ms"].as_f64().unwrap() / 3.0;
    let engines: Vec<u32> = rack.nodes.iter().map(Machine::engine_pid).collect();
    rack.wait_until_idle();
    let (prompt, before, port) = (rack.new_prompt(TOKENS), rack.mark(), rack.coordinator.coordinator);
    let (answer, victim) = std::thread::scope(|scope| {
        let client = scope.spawn(|| complete(port, &prompt));
        let began = Instant::now();
        while rack.stages_since(&before).is_empty() && !client.is_finished() && began.elapsed() < SOON {
            std::thread::sleep(Duration::from_millis(2));
        }
        let victim = rack.stages_since(&before).get(stage).copied();
        if let Some(victim) = victim {
            std::thread::sleep(Duration::from_secs_f64(usual_ms / 1e3) * percent / 100);
            match fault {
                Fault::KillNode => rack.nodes[victim].kill(),
                Fault::KillEngine => send("KILL", engines[victim]),
                Fault::Stop => rack.nodes[victim].signal("STOP"),
            }
        }
        (client.join(), victim)
    });
    let Some(victim) = victim else {
        return false;
    };
    match fault {
        Fault::KillNode => rack.live.retain(|index| *index != victim),
        Fault::KillEngine => {}
        Fault::Stop => rack.nodes[victim].signal("CONT"),
    }
    let answer = answer.unwrap();
    assert_nothing_is_left(&rack);
    let was_decoder = rack.stages_since(&before).last() == Some(&victim);
    let has_moved = was_decoder && rack.node_of(&answer) != victim;
    let is_interrupted = has_moved || rack.missing_since(&before) != Some(0);
    rack.assert_as_one_engine(&prompt, &answer, Some(victim));
    // Only nodes for which the coordinator holds no stream take part.
    rack.share(1100);
    is_interrupted
}

fn assert_nothing_is_left(rack: &Rack) {
    rack.wait_until_idle();
    for index in &rack.live {
        let sockets = rack.nodes[*index].path("run");
        eventually("no socket for KV is left", SOON, || fs::read_dir(&sockets).unwrap().next().is_none());
    }
}

#[test]
fn real_engines_answer_when_the_middle_stage_is_killed() {
    assert_survives(1, Fault::KillNode, 1);
}

#[test]
#[ignore = "waits for the time limits of silent machines: `cargo xtask test rack`"]
fn long_real_engines_answer_when_any_stage_is_killed_or_stopped() {
    let mut seeds = Random::new(64);
    for fault in [Fault::KillNode, Fault::KillEngine, Fault::Stop] {
        for stage in 0..3 {
            assert_survives(stage, fault, seeds.draw());
        }
    }
}
