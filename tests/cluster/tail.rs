//! The tail gate on a real engine: long prompts delay a person's short ones now and then, beside batch work. Batch
//! gets a smaller share first. That does not help, so the gate trips: batch stops, and giving it more is refused. When
//! answers are on time again it continues, and none of it is lost.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::{Machine, StopOnDrop, eventually, greedy, stream_from};
use serde_json::{Value, json};

use crate::former::{SOON, lead, start_engine};
use crate::gates::{has_tripped, refuses_more};
use crate::offload::{ask_until, batch, by_level, of_role, shed_level, watch};
use crate::{Scale, keep, quantile};

const STREAMS: usize = 4;
const TOKENS: u32 = 150;
/// Words of the long prompts, and the pause between two of them.
const WORDS: usize = 900;
const PROMPT_INTERVAL: Duration = Duration::from_millis(1_500);
/// The gate judges answers of five minutes: a baseline comes first.
const BASELINE_DURATION: Duration = Duration::from_secs(15);
/// Late answers reduce the share of batch after a minute, in two steps. The gate trips half a minute later, and needs
/// reported answers.
const TIGHTEN_TIMEOUT: Duration = Duration::from_secs(180);
const TRIP_TIMEOUT: Duration = Duration::from_secs(120);
/// Two minutes of answers, which have to be reported first.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(240);

pub(crate) fn run(_: Scale) -> Value {
    let (mut coordinator, mut node) = (Machine::empty(), Machine::empty());
    lead(&mut coordinator);
    node.set("OPENBLAS_NUM_THREADS", "1");
    start_engine(&coordinator, &mut node, "rack", 1);
    node.pin_engine(1);

    let (done, late) = (AtomicBool::new(false), AtomicBool::new(false));
    let made = AtomicUsize::new(0);
    let here = || of_role(&coordinator, "rack");
    let (asked, samples, times) = std::thread::scope(|scope| {
        let _stops = StopOnDrop(&done);
        for i in 0..STREAMS {
            let (done, made, node) = (&done, &made, &node);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    stream_batch(node, i);
                    made.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        scope.spawn(|| send_long_prompts(&node, &done, &late));
        let person = scope.spawn(|| ask_until(&node, 4, &done));
        let watcher = scope.spawn(|| watch(&coordinator, "rack", &done));
        eventually("batch runs", SOON, || batch(&here(), "running") > 0);
        std::thread::sleep(BASELINE_DURATION);
        assert_eq!(shed_level(&here()), "normal");
        let (tightened_s, tripped_s) = trip_gate(&coordinator, &late);
        late.store(false, Ordering::Relaxed);
        let began = Instant::now();
        eventually("it clears", CLEAR_TIMEOUT, || !has_tripped(&coordinator, "tail"));
        let cleared_s = began.elapsed().as_secs_f64();
        let before = made.load(Ordering::Relaxed);
        eventually("batch goes on", Duration::from_secs(120), || {
            made.load(Ordering::Relaxed) >= before + STREAMS
        });
        done.store(true, Ordering::Relaxed);
        let asked = person.join().expect("a person");
        (asked, watcher.join().expect("a watcher"), (tightened_s, tripped_s, cleared_s))
    });
    let (tightened_s, tripped_s, cleared_s) = times;
    let shed_levels = figures_by_level(&samples, &asked);
    let figures = json!({
        "streams": STREAMS, "batch_answers": made.load(Ordering::Relaxed),
        "tightened_s": tightened_s, "tripped_s": tripped_s, "cleared_s": cleared_s, "rungs": shed_levels,
    });
    keep(
        "tail",
        &json!({ "figures": figures, "asked": asked.iter().map(|(_, first)| first).collect::<Vec<_>>() }),
    );
    let of_level = |wanted: &str| levels_made(&samples, wanted);
    assert!(of_level("tighten") * 2.0 < of_level("normal"), "{figures}");
    assert!(of_level("pause") < 0.1, "{figures}");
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
    assert!(!has_tripped(coordinator, "tail"), "batch is made small first");
    eventually("the gate trips", TRIP_TIMEOUT, || has_tripped(coordinator, "tail"));
    let tripped_s = began.elapsed().as_secs_f64();
    refuses_more(coordinator, "tail");
    let gates = coordinator.json(&["gates", "show"]);
    let evidence = gates["transitions"][0]["samples"].as_array().map_or(0, Vec::len);
    assert!(evidence > 3, "{gates}");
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

fn stream_batch(node: &Machine, i: usize) {
    let mut body = greedy(&format!("Chapter {i} of the night's work"), TOKENS);
    body["stream"] = true.into();
    body["ignore_eos"] = true.into();
    body["service_tier"] = "flex".into();
    body["stream_options"] = json!({ "include_usage": true });
    let answer = stream_from(node.node, &body);
    assert!(answer.done && answer.error.is_none(), "{:?}", answer.error);
    assert_eq!(answer.usage["completion_tokens"], TOKENS);
}

/// Sends different long prompts, one after the other, while `wanted` is set.
fn send_long_prompts(node: &Machine, done: &AtomicBool, wanted: &AtomicBool) {
    let mut count = 0;
    while !done.load(Ordering::Relaxed) {
        if wanted.load(Ordering::Relaxed) {
            count += 1;
            let words = (0..WORDS).map(|i| format!("{} ", (i * 7 + count * 31) % 97));
            let mut body = greedy(&format!("Case {count}: {}", words.collect::<String>()), 1);
            body["stream"] = true.into();
            stream_from(node.node, &body);
        }
        std::thread::sleep(PROMPT_INTERVAL);
    }
}
