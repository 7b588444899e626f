//! Seeded sequences of operators' commands on real processes, with jobs and streams in flight. A seed decides the steps,
//! not their timing. `cargo xtask test sequence` runs many seeds.
//!
//! No sequence runs another step during a fault, loses two disks, or restores a backup from before a change of members.
//! A restore ends the checks of jobs whose data may have had only one copy.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod chats;
mod checks;
mod doctor;
mod engine;
mod expected;
mod failure;
mod faults;
mod former_coordinator;
mod gpu;
mod half_alive;
mod isolation;
mod jobs;
mod owners;
mod perform;
mod plan;
mod recovered_copy;
mod refusals;
mod replicas;
mod run;
mod step;
mod vision;
mod world;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

#[test]
fn operators_commands_lose_nothing() {
    if isolation::has_run_isolated("operators_commands_lose_nothing") {
        return;
    }
    let seeds = match number("POMONA_TEST_SEEDS") {
        Some(count) => {
            let first = number("POMONA_TEST_FIRST_SEED").unwrap_or(0);
            (first..first + count).collect::<Vec<_>>()
        }
        None => plan::ci_seeds(),
    };
    let at_once = number("POMONA_TEST_SEEDS_AT_ONCE").unwrap_or(seeds.len() as u64);
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    run_and_record(seed, &failures);
                }
            });
        }
    });
    let mut summary = Vec::new();
    for (group, mut failed) in failures.into_inner() {
        failed.sort_unstable();
        summary.push(format!("{group}: seeds {failed:?}"));
    }
    assert!(
        summary.is_empty(),
        "failures among {} seeds, by step and check:\n{}",
        seeds.len(),
        summary.join("\n")
    );
}

fn run_and_record(seed: u64, failures: &Mutex<BTreeMap<String, Vec<u64>>>) {
    let began = Instant::now();
    match run::run(seed) {
        Ok(()) => println!("seed {seed} passed in {:.0?}", began.elapsed()),
        Err(failed) => {
            println!("{}", failed.report);
            failures.lock().entry(failed.group).or_default().push(seed);
        }
    }
}

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().expect("a number"))
}
