//! The tail gate on a real engine: a person's requests wait for the only slot now and then, beside batch work. Batch
//! gets fewer slots first. That does not help, so the gate trips: batch stops, and giving it more is refused. When
//! answers are on time again it continues, and no answer of it has broken.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pomona_rig::events::Events;
use pomona_tests::{Machine, StopOnDrop, eventually, greedy, hold_request, hold_stream};
use serde_json::{Value, json};

use crate::former::{SOON, lead, start_engine};
use crate::gates::{has_tripped, refuses_more};
use crate::offload::{ask_until, batch, by_level, of_role, shed_level, watch};
use crate::{Scale, keep, quantile};

const STREAMS: u64 = 4;
/// A quarter of batch's ten guaranteed slots.
const TIGHT_SLOTS: u64 = 2;
/// The answers have to outlast the gate, since a machine that sheds work refuses new ones.
const TOKENS: u32 = 6000;
/// Another answer holds the slot for longer than a first token's budget, and then leaves it free.
const HOLD: Duration = Duration::from_secs(2);
const HOLD_INTERVAL: Duration = Duration::from_secs(3);
/// The gate judges answers of five minutes: a baseline comes first.
const BASELINE_DURATION: Duration = Duration::from_secs(15);
/// Late answers reduce the share of batch after a minute, in two steps. The gate trips half a minute later, and needs
/// reported answers.
const TIGHTEN_TIMEOUT: Duration = Duration::from_mins(3);
const TRIP_TIMEOUT: Duration = Duration::from_mins(2);
/// Two minutes of answers, which have to be reported first.
const CLEAR_TIMEOUT: Duration = Duration::from_mins(4);
const RESUME_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) fn run(_: Scale) -> Value {
    let (mut coordinator, mut node) = (Machine::empty(), Machine::empty());
    lead(&mut coordinator);
    node.set("OPENBLAS_NUM_THREADS", "1");
    start_engine(&coordinator, &mut node, "rack", 1);
    node.pin_engine(1);
    coordinator.json(&["knobs", "set", "interactive.max_slots=1", "interactive.reserved_slots=1"]);

    let (done, late) = (AtomicBool::new(false), AtomicBool::new(false));
    let here = || of_role(&coordinator, "rack");
    let (asked, samples, times) = std::thread::scope(|scope| {
        let _stops = StopOnDrop(&done);
        for i in 0..STREAMS {
            let (node, done) = (&node, &done);
            scope.spawn(move || stream_batch(node, i, done));
        }
        scope.spawn(|| hold_the_slot(&node, &done, &late));
        let person = scope.spawn(|| ask_until(&node, 4, &done));
        let watcher = scope.spawn(|| watch(&coordinator, "rack", &done));
        eventually("batch runs", SOON, || batch(&here(), "running") == STREAMS);
        std::thread::sleep(BASELINE_DURATION);
        assert_eq!(shed_level(&here()), "normal");
        let (tightened_s, tripped_s) = trip_gate(&coordinator, &late);
        let paused_tokens = batch(&here(), "tokens");
        late.store(false, Ordering::Relaxed);
        let began = Instant::now();
        eventually("it clears", CLEAR_TIMEOUT, || !has_tripped(&coordinator, "tail"));
        let cleared_s = began.elapsed().as_secs_f64();
        assert_eq!(batch(&here(), "tokens"), paused_tokens, "batch makes no token until the gate clears");

        eventually("batch goes on", RESUME_TIMEOUT, || shed_level(&here()) == "normal");
        let before = batch(&here(), "tokens");
        eventually("batch has its slots again", SOON, || {
            let node = here();
            batch(&node, "running") == STREAMS && batch(&node, "tokens") > before
        });
        done.store(true, Ordering::Relaxed);
        let asked = person.join().expect("a person");
        (asked, watcher.join().expect("a watcher"), (tightened_s, tripped_s, cleared_s))
    });
    let (tightened_s, tripped_s, cleared_s) = times;
    let shed_levels = figures_by_level(&samples, &asked);
    let figures = json!({
        "streams": STREAMS,
        "tightened_s": tightened_s, "tripped_s": tripped_s, "cleared_s": cleared_s, "rungs": shed_levels,
    });
    keep(
        "tail",
        &json!({ "figures": figures, "asked": asked.iter().map(|(_, first)| first).collect::<Vec<_>>() }),
    );
    let of_level = |wanted: &str| levels_made(&samples, wanted);
    // A report or two may still count tokens from before the pause.
    assert!(of_level("pause") * 20.0 < of_level("normal"), "{figures}");
    // The gate's own times, and those of the reports.
    assert!(tightened_s > 55.0 && tripped_s > tightened_s + 25.0 && cleared_s > 115.0, "{figures}");
    figures
}

/// Delays answers until batch work stops. Returns the seconds until it was tightened, and until the gate tripped.
fn trip_gate(coordinator: &Machine, late: &AtomicBool) -> (f64, f64) {
    let here = || of_role(coordinator, "rack");
    let began = Instant::now();
    late.store(true, Ordering::Relaxed);
    eventually("batch is made small", TIGHTEN_TIMEOUT, || shed_level(&here()) == "tighten");
    let tightened_s = began.elapsed().as_secs_f64();
    eventually("batch has fewer slots", SOON, || batch(&here(), "running") == TIGHT_SLOTS);
    assert!(!has_tripped(coordinator, "tail"), "batch is made small first");
    eventually("the gate trips", TRIP_TIMEOUT, || has_tripped(coordinator, "tail"));
    let tripped_s = began.elapsed().as_secs_f64();
    refuses_more(coordinator, "tail");
    let gates = coordinator.json(&["gates", "show"]);
    let evidence = gates["transitions"][0]["samples"].as_array().map_or(0, Vec::len);
    assert!(evidence > 3, "{gates}");
    eventually("batch is paused", SOON, || shed_level(&here()) == "pause");
    eventually("batch stands still", SOON, || {
        let before = batch(&here(), "tokens");
        std::thread::sleep(Duration::from_secs(3));
        batch(&here(), "tokens") == before
    });
    (tightened_s, tripped_s)
}

/// Batch throughput and interactive latency at each level.
fn figures_by_level(samples: &[(Instant, String, u64)], asked: &[(Instant, f64)]) -> Vec<Value> {
    by_level(samples)
        .into_iter()
        .map(|(shed_level, from, seconds, tokens)| {
            let until = from + Duration::from_secs_f64(seconds);
            let of_level = asked.iter().filter(|(at, _)| (from..until).contains(at));
            let firsts: Vec<f64> = of_level.map(|(_, first)| *first).collect();
            json!({
                "rung": shed_level, "seconds": seconds, "batch_tok_s": tokens as f64 / seconds.max(1e-9),
                "ttft_p50_s": quantile(&firsts, 0.5), "ttft_p95_s": quantile(&firsts, 0.95),
            })
        })
        .collect()
}

/// Batch tokens a second while it was at a level.
fn levels_made(samples: &[(Instant, String, u64)], wanted: &str) -> f64 {
    let of_level = by_level(samples).into_iter().filter(|(shed_level, ..)| shed_level == wanted);
    let (seconds, tokens) =
        of_level.fold((0.0, 0), |(seconds, all), (_, _, more, tokens)| (seconds + more, all + tokens));
    tokens as f64 / f64::max(seconds, 1e-9)
}

/// Reads a batch answer, which must not end or break before `done`.
fn stream_batch(node: &Machine, i: u64, done: &AtomicBool) {
    let mut body = greedy(&format!("Chapter {i} of the night's work"), TOKENS);
    body["ignore_eos"] = true.into();
    body["service_tier"] = "flex".into();

    let mut events = Events::new(hold_request(node.node, body));
    while !done.load(Ordering::Relaxed) {
        events.wait_for_content().expect("more of the answer");
    }
}

/// Takes the only interactive slot now and then, while `wanted` is set. A long prompt would not do: beside it, the
/// scheduler keeps short ones on time.
fn hold_the_slot(node: &Machine, done: &AtomicBool, wanted: &AtomicBool) {
    while !done.load(Ordering::Relaxed) {
        if wanted.load(Ordering::Relaxed) {
            let _answer = hold_stream(node.node, "Tell a long story");
            std::thread::sleep(HOLD);
        }
        std::thread::sleep(HOLD_INTERVAL);
    }
}
