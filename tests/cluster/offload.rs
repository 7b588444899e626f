//! A laptop gets hot under batch work while a person uses it: the batch answers go on at a machine in the
//! rack, token for token, and the person notices nothing. Real engines, each on a core of its own; the
//! laptop's watts are scripted.

mod unmarked;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pomona_rig::sensors;
use pomona_tests::{MODEL, Machine, StopOnDrop, Streamed, eventually, greedy, stream_from};
use serde_json::{Value, json};

use crate::former::{SOON, holders, pin_pair, status};
use crate::{Scale, keep, quantile};

const STREAMS: usize = 6;
/// Streams that run on the laptop at once; the others wait there.
const SLOTS: u64 = 4;
/// Long enough to run until the last level.
const TOKENS: u64 = 500;
/// A person asks this often.
const EVERY: Duration = Duration::from_millis(400);
/// How long a person asks while nothing else runs, and before the laptop gets hot.
const UNLOADED: Duration = Duration::from_secs(20);
const LOADED: Duration = Duration::from_secs(12);
/// From the first reading over the budget until the last stream runs in the rack.
const HANDOVER: Duration = Duration::from_secs(10);

pub(crate) fn run(_: Scale) -> Value {
    let folder = tempfile::tempdir().expect("a folder");
    let script = folder.path().join("readings.json");
    let power = |watts: u32| sensors::write_watts(&script, watts);
    power(12);
    let (mut coordinator, mut laptop, mut rack) = (Machine::empty(), Machine::empty(), Machine::empty());
    laptop.set("MLX_BATCH_MAX_BATCH_SIZE", SLOTS.to_string());
    pin_pair(&mut coordinator, (&mut laptop, &mut rack), &script);
    // The same answers without a disturbance, and a person without company.
    let undisturbed = batch_at(&rack, || ());
    let unloaded = ask_for(&laptop, UNLOADED);
    let unmarked = unmarked::run(&coordinator, &laptop, &unloaded, power);
    // As long as the rack is there, batch work goes there by itself.
    rack.stop();
    eventually("the rack is gone", SOON, || holders(&coordinator, MODEL) == 1);

    let done = AtomicBool::new(false);
    let mut handover = Duration::ZERO;
    let (streams, (asked, samples)) = std::thread::scope(|scope| {
        let _stops = StopOnDrop(&done);
        let person = scope.spawn(|| ask_until(&laptop, 8, &done));
        let watcher = scope.spawn(|| watch(&coordinator, "laptop", &done));
        let streams = batch_at(&laptop, || {
            std::thread::sleep(LOADED);
            rack.start_node("mlx");
            eventually("the rack is back", SOON, || holders(&coordinator, MODEL) == 2);
            rack.pin_engine(1);
            let at = |role| {
                let node = of_role(&coordinator, role);
                (shed_level(&node), batch(&node, "running"), batch(&node, "waiting"))
            };
            let is_at =
                |role, wanted: &str, running, waiting| at(role) == (wanted.to_owned(), running, waiting);
            let rest = STREAMS as u64 - SLOTS;
            eventually("some wait at the laptop", SOON, || is_at("laptop", "normal", SLOTS, rest));
            power(70);
            let hot = Instant::now();
            eventually("the laptop has handed over", HANDOVER, || {
                is_at("laptop", "move_running", 0, 0) && is_at("rack", "normal", STREAMS as u64, 0)
            });
            handover = hot.elapsed();
            std::thread::sleep(LOADED);
            done.store(true, Ordering::Relaxed);
        });
        let asked = person.join().expect("a person");
        (streams, (asked, watcher.join().expect("a watcher")))
    });
    let mut figures = figures(&undisturbed, &unloaded, &streams, &asked, &samples, &coordinator);
    figures["handover_s"] = handover.as_secs_f64().into();
    figures["unmarked"] = unmarked;
    // Last, so that a miss still shows the other figures.
    let editor_slowdown = figures["unmarked"]["editor_p50_over_idle"].as_f64();
    assert!(editor_slowdown.is_some_and(|ratio| ratio <= 1.5), "{figures}");
    figures
}

/// When a person asked, and how many seconds passed until the first content.
pub(crate) type TtftSamples = Vec<(Instant, f64)>;

pub(crate) fn ask_for(laptop: &Machine, time: Duration) -> TtftSamples {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let person = scope.spawn(|| ask_until(laptop, 8, &done));
        std::thread::sleep(time);
        done.store(true, Ordering::Relaxed);
        person.join().expect("a person")
    })
}

/// A person asks for answers of so many tokens until it is done.
pub(crate) fn ask_until(laptop: &Machine, tokens: u32, done: &AtomicBool) -> TtftSamples {
    let mut asked = Vec::new();
    while !done.load(Ordering::Relaxed) {
        let began = Instant::now();
        let mut body = greedy(&format!("Complete line {}", asked.len()), tokens);
        body["stream"] = true.into();
        let answer = stream_from(laptop.node, &body);
        let first = answer.first.expect("content").as_secs_f64();
        asked.push((began, first));
        std::thread::sleep(EVERY.saturating_sub(began.elapsed()));
    }
    asked
}

/// The batch answers at a machine's own endpoint; `meanwhile` runs when they are on their way.
fn batch_at(machine: &Machine, meanwhile: impl FnOnce()) -> Vec<Streamed> {
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..STREAMS)
            .map(|i| {
                let mut body = greedy(&format!("Chapter {i} of the night's work"), TOKENS as u32);
                body["stream"] = true.into();
                body["ignore_eos"] = true.into();
                body["service_tier"] = "flex".into();
                body["stream_options"] = json!({ "include_usage": true });
                if i % 2 == 1 {
                    body["temperature"] = 1.into();
                    body["seed"] = i.into();
                }
                scope.spawn(move || stream_from(machine.node, &body))
            })
            .collect();
        meanwhile();
        clients.into_iter().map(|client| client.join().expect("a client")).collect()
    })
}

pub(crate) fn of_role(coordinator: &Machine, role: &str) -> Value {
    let status = status(coordinator);
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    nodes.into_iter().find(|node| node["role"] == role).unwrap_or_default()
}

pub(crate) fn shed_level(node: &Value) -> String {
    let shed_level = &node["relieved"]["relief"]["rung"];
    shed_level.as_str().unwrap_or("normal").to_owned()
}

pub(crate) fn batch(node: &Value, field: &str) -> u64 {
    node["report"]["engine"]["classes"]["batch"][field].as_u64().unwrap_or(0)
}

/// Samples, four a second: the time, a machine's level, and its batch tokens so far.
pub(crate) fn watch(coordinator: &Machine, role: &str, done: &AtomicBool) -> Vec<(Instant, String, u64)> {
    let mut samples = Vec::new();
    while !done.load(Ordering::Relaxed) {
        let node = of_role(coordinator, role);
        if node["report"].is_object() {
            samples.push((Instant::now(), shed_level(&node), batch(&node, "tokens")));
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    samples
}

/// Each level with its start, its duration in seconds, and the batch tokens made meanwhile.
pub(crate) fn by_level(samples: &[(Instant, String, u64)]) -> Vec<(String, Instant, f64, u64)> {
    let mut shed_levels: Vec<(String, Instant, Instant, u64, u64)> = Vec::new();
    for (at, shed_level, tokens) in samples {
        match shed_levels.last_mut() {
            Some(last) if last.0 == *shed_level => (last.2, last.4) = (*at, *tokens),
            _ => shed_levels.push((shed_level.clone(), *at, *at, *tokens, *tokens)),
        }
    }
    let seconds = |from: Instant, to: Instant| to.duration_since(from).as_secs_f64();
    shed_levels
        .into_iter()
        .map(|(shed_level, from, to, before, after)| {
            (shed_level, from, seconds(from, to), after.saturating_sub(before))
        })
        .collect()
}

fn figures(
    undisturbed: &[Streamed],
    unloaded: &TtftSamples,
    streams: &[Streamed],
    asked: &TtftSamples,
    samples: &[(Instant, String, u64)],
    coordinator: &Machine,
) -> Value {
    let (mut lost, mut different) = (0, 0);
    for (i, (got, expected)) in streams.iter().zip(undisturbed).enumerate() {
        assert!(got.done && got.error.is_none(), "stream {i}: {:?}", got.error);
        lost += TOKENS.abs_diff(got.usage["completion_tokens"].as_u64().unwrap_or(0));
        different += usize::from(got.text != expected.text);
    }
    let is_shedding = |at: &Instant| {
        let known = samples.iter().take_while(|(sampled, ..)| sampled <= at);
        known.last().is_some_and(|(_, shed_level, _)| shed_level != "normal")
    };
    let times = |wanted: bool| -> Vec<f64> {
        let asked = asked.iter().filter(|(at, _)| is_shedding(at) == wanted);
        asked.map(|(_, first)| *first).collect()
    };
    let alone: Vec<f64> = unloaded.iter().map(|(_, first)| *first).collect();
    let (loaded, shed) = (times(false), times(true));
    let shed_levels: Vec<Value> = by_level(samples)
        .into_iter()
        .map(|(shed_level, _, seconds, tokens)| {
            json!({ "rung": shed_level, "seconds": seconds, "batch_tok_s": tokens as f64 / seconds.max(1e-9) })
        })
        .collect();
    let ratio = quantile(&shed, 0.95) / quantile(&alone, 0.95);
    let moved = coordinator.log().matches("request continues on another target").count();
    let figures = json!({
        "streams": STREAMS, "tokens_each": TOKENS, "moved": moved,
        "tokens_lost_or_repeated": lost, "different": different,
        "ttft_unloaded_p50_s": quantile(&alone, 0.5), "ttft_unloaded_p95_s": quantile(&alone, 0.95),
        "ttft_beside_batch_p95_s": quantile(&loaded, 0.95),
        "ttft_while_relieved_p50_s": quantile(&shed, 0.5),
        "ttft_while_relieved_p95_s": quantile(&shed, 0.95),
        "p95_while_relieved_over_unloaded": ratio, "rungs": shed_levels,
    });
    let raw =
        json!({ "figures": figures, "unloaded_s": alone, "beside_batch_s": loaded, "relieved_s": shed });
    keep("offload", &raw);
    // What stands still makes nothing, and what the laptop cannot keep cool is not made there.
    for (shed_level, _, seconds, tokens) in by_level(samples) {
        assert!(shed_level == "normal" || tokens as f64 <= seconds.max(5.0), "{shed_level}: {figures}");
    }
    assert_eq!(moved, STREAMS, "{figures}");
    assert_eq!(lost, 0, "{figures}");
    // Ties: the rack prefills what the laptop had decoded.
    assert!(different <= 1, "{figures}");
    assert!(ratio <= 1.5, "{figures}");
    figures
}
