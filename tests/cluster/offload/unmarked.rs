//! Ten agents without a class heat a laptop: eight continue in the rack, and an editor stays fast on the laptop.

use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use pomona_tests::{Machine, Streamed, agent, eventually, greedy, hold_stream};
use serde_json::{Value, json};

use super::{EVERY, HANDOVER, LOADED, TtftSamples, of_role};
use crate::former::SOON;
use crate::quantile;

const STREAMS: u64 = 10;
const MOVED: u64 = 8;

/// Leaves the laptop cool, and both engines idle. `idle` has the laptop's TTFT without load.
pub(super) fn run(coordinator: &Machine, laptop: &Machine, idle: &TtftSamples, power: impl Fn(u32)) -> Value {
    let running = |role| {
        let node = of_role(coordinator, role);
        node["report"]["engine"]["classes"]["interactive"]["running"].as_u64().unwrap_or(0)
    };
    let streams: Vec<_> =
        (0..STREAMS).map(|i| hold_stream(laptop.node, &format!("Step {i} of the refactoring"))).collect();
    eventually("all run on the laptop", SOON, || running("laptop") == STREAMS);
    power(70);
    let hot = Instant::now();
    // The rack's engine reports only after the step that prefills them.
    eventually("the rack has taken eight", HANDOVER, || {
        laptop.log().matches("request continues on another target").count() as u64 >= MOVED
    });
    let handover = hot.elapsed();
    eventually("the rack reports them", SOON, || running("rack") >= MOVED);
    let reported = hot.elapsed();

    let laptop_id = of_role(coordinator, "laptop")["id"].clone();
    let (mut ttfts, began) = (Vec::new(), Instant::now());
    while began.elapsed() < LOADED {
        let asked = Instant::now();
        let (node, ttft) = ask_as_editor(laptop, ttfts.len());
        assert_eq!(laptop_id, node, "an editor's request left the laptop");
        ttfts.push(ttft.as_secs_f64());
        std::thread::sleep(EVERY.saturating_sub(asked.elapsed()));
    }
    let (on_rack, on_laptop) = (running("rack"), running("laptop"));
    power(12);
    drop(streams);
    eventually("both are idle", SOON, || running("laptop") + running("rack") == 0);

    let idle: Vec<f64> = idle.iter().map(|(_, ttft)| *ttft).collect();
    let ratio = |share| quantile(&ttfts, share) / quantile(&idle, share);
    let figures = json!({
        "streams": STREAMS, "on_rack": on_rack, "handover_s": handover.as_secs_f64(),
        "reported_s": reported.as_secs_f64(),
        "editor_ttft_p50_s": quantile(&ttfts, 0.5), "editor_ttft_p95_s": quantile(&ttfts, 0.95),
        "editor_p50_over_idle": ratio(0.5), "editor_p95_over_idle": ratio(0.95),
    });
    assert!(on_rack == MOVED && on_laptop >= STREAMS - MOVED, "{figures}");
    figures
}

/// Returns the node that answered, and the time to the first content.
fn ask_as_editor(laptop: &Machine, nth: usize) -> (String, Duration) {
    let mut body = greedy(&format!("Complete row {nth}"), 8);
    body["stream"] = true.into();
    let url = format!("http://127.0.0.1:{}/v1/chat/completions", laptop.node);
    let asked = Instant::now();
    let request = agent().post(url).header("user-agent", "Zed/0.198.3");
    let response = request.send_json(body).expect("an answer");
    let node = response.headers()["x-pomona-node"].to_str().expect("an id").to_owned();
    let streamed =
        Streamed::read(response.into_body().into_reader(), asked, &AtomicUsize::new(0)).expect("JSON");
    assert_eq!(streamed.broken, None);
    (node, streamed.first.expect("content"))
}
