//! What sending KV costs an engine that decodes.
//!
//! A shared host's speed changes by a third within a minute, so earlier steps are no baseline. A twin of the engine
//! decodes the same answers on the same core at the same time, and sends nothing.
//!
//! The ratios have no limit, because they say nothing of a Mac: here copies, checksums and the socket take time from
//! the decoding core, whereas a Mac decodes on its GPU. Sends are paced by the clock, so on a shared core the twin also
//! overstates their cost.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::{MODEL, Machine, eventually, get_from};
use serde_json::{Value, json};

use super::{ANSWER_TOKENS, LONGER_QUESTIONS, QUESTION, ask, ask_counting_start, chat, wait_for_disk_cache};
use crate::former::SOON;

/// Time after the transfer in which both engines only decode.
const QUIET_TIME: Duration = Duration::from_secs(25);

/// A machine outside the cluster, which has the system prompt cached and its engine on the laptop's core.
pub(super) fn start(system: &str) -> Machine {
    let mut twin = Machine::empty();
    twin.set("OPENBLAS_NUM_THREADS", "1");
    twin.pull_model();
    twin.start_node("mlx");
    eventually("the twin has its model", SOON, || get_from(twin.node, "/v1/models").1.contains(MODEL));
    ask(&twin, twin.node, &chat(system, &[QUESTION], 1));
    twin.pin(1);
    twin.pin_engine(0);
    wait_for_disk_cache(&twin);
    twin
}

/// The CPU seconds that the laptop's engine and the twin's have used so far.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_s: [f64; 2],
}

/// Runs `transfer` while both engines decode, and adds the laptop's speed over the twin's to its figures.
pub(super) fn decode_during(
    machines: [&Machine; 2],
    system: &str,
    transfer: impl FnOnce() -> Value,
) -> Value {
    let started = &AtomicUsize::new(0);
    let sample = || Sample { at: Instant::now(), cpu_s: machines.map(Machine::engine_cpu_s) };
    std::thread::scope(|scope| {
        let clients = machines.map(|machine| {
            LONGER_QUESTIONS.map(|question| {
                let body = chat(system, &[question], ANSWER_TOKENS);
                scope.spawn(move || ask_counting_start(machine, machine.node, &body, started))
            })
        });
        eventually("the answers run", SOON, || {
            started.load(Ordering::Relaxed) == clients.as_flattened().len()
        });
        let began = sample();
        let mut figures = transfer();
        let sent = sample();
        std::thread::sleep(QUIET_TIME);
        let ended = sample();
        let arrivals = clients.map(|[first, _]| first.join().expect("a client").arrivals);
        figures["sending"] = speeds(&arrivals, began, sent);
        figures["quiet"] = speeds(&arrivals, sent, ended);
        figures
    })
}

/// An engine that waits loses by the clock. Threads beside its steps slow both engines, and show only in CPU time.
fn speeds(arrivals: &[Vec<Instant>; 2], from: Sample, to: Sample) -> Value {
    let steps = arrivals.each_ref().map(|arrivals| position(arrivals, to.at) - position(arrivals, from.at));
    let cpu_s = [0, 1].map(|engine| to.cpu_s[engine] - from.cpu_s[engine]);
    let by_clock = steps[0] / steps[1];
    json!({ "steps": steps, "by_clock": by_clock, "by_cpu_time": by_clock * cpu_s[1] / cpu_s[0] })
}

/// Steps of an answer up to a time, with the share of the running one.
fn position(arrivals: &[Instant], at: Instant) -> f64 {
    let done = arrivals.partition_point(|arrival| *arrival <= at);
    let last = arrivals[done - 1];
    let next = *arrivals.get(done).expect("an answer that outlasts the measurement");
    done as f64 + (at - last).div_duration_f64(next - last)
}
