//! A job against the same load from a client, while a person asks one of the nodes.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_common::EngineKnobs;
use pomona_tests::batches::{CHAT, Client, input};
use pomona_tests::{Machine, StopOnDrop};
use serde::Serialize;

use super::review;
use crate::offload::{ask_for, ask_until};
use crate::quantile;

pub(super) const TOKENS: u32 = 6;
/// Lines per round: enough that a job's upload and last commit weigh little, as they do in a night's work.
const LINES: usize = 320;
const IDLE: Duration = Duration::from_secs(8);

#[derive(Serialize)]
pub(super) struct Speed {
    /// Without the person, whose node leaves batch work few steps.
    pub(super) warm_up_lines_per_s: f64,
    pub(super) job_lines_per_s: f64,
    client_lines_per_s: f64,
    pub(super) throughput_ratio: f64,
    idle_ttft_p95_s: f64,
    job_ttft_p95_s: f64,
    client_ttft_p95_s: f64,
    pub(super) ttft_ratio: f64,
}

#[derive(Default)]
struct Rounds {
    lines: usize,
    seconds: f64,
    ttft_s: Vec<f64>,
}

impl Rounds {
    fn add(&mut self, person: &Machine, numbers: Range<usize>, load: impl FnOnce(Range<usize>)) {
        let (done, began) = (AtomicBool::new(false), Instant::now());
        self.lines += numbers.len();
        std::thread::scope(|scope| {
            let stops = StopOnDrop(&done);
            let asking = scope.spawn(|| ask_until(person, 8, &done));
            load(numbers);
            self.seconds += began.elapsed().as_secs_f64();
            drop(stops);
            let samples = asking.join().expect("a person");
            self.ttft_s.extend(samples.into_iter().map(|(_, seconds)| seconds));
        });
    }
}

pub(super) fn measure(coordinator: &Machine, nodes: &[Machine]) -> Speed {
    let client = Client { port: coordinator.coordinator, key: "none" };
    // As many wait as run, so that no slot is ever free.
    let connections = 2 * nodes.len() * EngineKnobs::default().batch.max_slots as usize;
    // Warms up each engine.
    let began = Instant::now();
    send_all(client, 0..connections / 2, connections);
    let warm_up_lines_per_s = (connections / 2) as f64 / began.elapsed().as_secs_f64();

    let idle: Vec<_> = ask_for(&nodes[0], IDLE).into_iter().map(|(_, seconds)| seconds).collect();
    let (mut job, mut direct) = (Rounds::default(), Rounds::default());
    // In this order, a drift of the machine's speed cancels out.
    for (round, is_job) in [false, true, true, false].into_iter().enumerate() {
        // All numbers have four digits, and none is in a cache.
        let first = 1000 + round * LINES;
        if is_job {
            job.add(&nodes[0], first..first + LINES, |numbers| {
                let file = input(numbers.map(|number| review(number, TOKENS)));
                client.complete_output(&client.submit(&file), LINES);
            })
        } else {
            direct.add(&nodes[0], first..first + LINES, |numbers| send_all(client, numbers, connections))
        }
    }
    let [job_rate, client_rate] = [&job, &direct].map(|rounds| rounds.lines as f64 / rounds.seconds);
    let [idle, with_job, with_client] =
        [&idle, &job.ttft_s, &direct.ttft_s].map(|samples| quantile(samples, 0.95));
    Speed {
        warm_up_lines_per_s,
        job_lines_per_s: job_rate,
        client_lines_per_s: client_rate,
        throughput_ratio: job_rate / client_rate,
        idle_ttft_p95_s: idle,
        job_ttft_p95_s: with_job,
        client_ttft_p95_s: with_client,
        ttft_ratio: with_job / idle,
    }
}

fn send_all(client: Client<'_>, numbers: Range<usize>, connections: usize) {
    let next = AtomicUsize::new(numbers.start);
    let take = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|number| numbers.contains(number));
    std::thread::scope(|scope| {
        for _ in 0..connections {
            scope.spawn(|| {
                while let Some(number) = take() {
                    let mut body = review(number, TOKENS);
                    body["service_tier"] = "flex".into();
                    client.ok("POST", CHAT, &body);
                }
            });
        }
    });
}
