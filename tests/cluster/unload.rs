//! A laptop that stays short of memory unloads a model that is unused there and loaded on another machine. Its engine
//! frees the memory, and requests to the laptop for that model still work. Real engines; the pressure is scripted.

use std::time::{Duration, Instant};

use pomona_rig::sensors;
use pomona_tests::{MODEL, Machine, eventually, greedy, stream_from};
use serde_json::{Value, json};

use crate::former::{SOON, holders, lead, start_engine};
use crate::offload::{of_role, shed_level};
use crate::{Scale, keep};

/// A new leader observes for five minutes what people use before it unloads a model.
const UNLOAD_TIMEOUT: Duration = Duration::from_mins(7);
/// Minimum size of the weights, in bytes.
const MIN_WEIGHT_BYTES: u64 = 200 << 20;

pub(crate) fn run(_: Scale) -> Value {
    let folder = tempfile::tempdir().expect("a folder");
    let script = folder.path().join("readings.json");
    let pressure = |percent: u32| sensors::write(&script, &json!({ "pressure_percent": percent }));
    pressure(20);
    let (mut coordinator, mut laptop, mut rack) = (Machine::empty(), Machine::empty(), Machine::empty());
    lead(&mut coordinator);
    laptop.configure(&format!("[probe]\nscript = {script:?}\n"));
    for (node, role, others) in [(&mut laptop, "laptop", 0), (&mut rack, "rack", 1)] {
        start_engine(&coordinator, node, role, others + 1);
    }
    let here = || of_role(&coordinator, "laptop");
    eventually("its memory is told", SOON, || rss(&here()) > Some(MIN_WEIGHT_BYTES));
    let before = rss(&here());

    pressure(90);
    let began = Instant::now();
    eventually("batch is held off", SOON, || shed_level(&here()) == "hold");
    eventually("the model makes room", UNLOAD_TIMEOUT, || shed_level(&here()) == "unload");
    let unloaded_s = began.elapsed().as_secs_f64();
    let began = Instant::now();
    eventually("its memory is free", SOON, || {
        holders(&coordinator, MODEL) == 1 && freed(before, rss(&here())) > Some(MIN_WEIGHT_BYTES)
    });
    let figures = json!({
        "unloaded_s": unloaded_s, "freed_s": began.elapsed().as_secs_f64(),
        "rss_before_bytes": before, "rss_after_bytes": rss(&here()),
    });
    keep("unload", &figures);
    let mut body = greedy("Who answers?", 8);
    body["stream"] = true.into();
    let answer = stream_from(laptop.node, &body);
    assert!(answer.done && answer.error.is_none(), "{:?}", answer.error);
    figures
}

/// Resident memory of a node's engine, in bytes.
fn rss(node: &Value) -> Option<u64> {
    node["report"]["machine"]["engine"]["rss"]["Measured"].as_u64()
}

fn freed(before: Option<u64>, now: Option<u64>) -> Option<u64> {
    before.zip(now).map(|(before, now)| before.saturating_sub(now))
}
