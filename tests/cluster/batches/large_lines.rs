//! Jobs of photos and of long texts on three Macs: they use every Mac, stop no other job, and take bounded memory.

use std::fs;

use pomona_tests::batches::{Client, create_key, input};
use pomona_tests::{Machine, eventually, images};
use serde_json::{Value, json};

use super::printed;
use crate::Scale;
use crate::former::{SOON, holders, join, lead, status};

const MODEL: &str = "qwen3_5";
const PHOTO_BYTES: usize = 3_000_000;
/// Half as many again as may be in flight.
const PHOTOS: usize = 24;
/// The model's tokens are bytes, and its context has room for this and the answer.
const TEXT_BYTES: usize = 28_000;
const TEXTS: usize = 400;
/// An answer that outlasts the test.
const ENDLESS_TOKENS: u32 = 3000;
const MAX_ADDED_MB: f64 = 300.0;

pub(crate) fn run(_: Scale) -> Value {
    let mut coordinator = Machine::empty();
    lead(&mut coordinator);
    let _minis = [(); 3].map(|()| {
        let mut mini = Machine::empty();
        images::pull(&mini, MODEL);
        join(&coordinator, &mini, "rack", Some(&coordinator.quic()));
        mini.start_node("echo:200");
        mini
    });
    eventually("all have the model", SOON, || holders(&coordinator, MODEL) == 3);

    let photo = photo();
    let photos = (0..PHOTOS).map(|index| json!([photo, { "type": "text", "text": index.to_string() }]));
    let texts = (0..TEXTS).map(|index| json!(format!("{index} {}", "apple ".repeat(TEXT_BYTES / 6))));

    // The smaller peak comes first, since the allocator keeps freed memory.
    let [texts, photos] =
        [texts.collect(), photos.collect()].map(|contents| beside_a_short_job(&coordinator, contents));
    json!({ "photos": photos, "long_texts": texts })
}

/// Runs a job of these contents until another key's short job has ended beside it.
fn beside_a_short_job(coordinator: &Machine, contents: Vec<Value>) -> Value {
    let keys =
        ["large", "short"].map(|name| create_key(coordinator, &format!("{name}-{}", contents.len()), &[]));
    let [large, short] = keys.each_ref().map(|key| Client { port: coordinator.coordinator, key });
    short.wait_ready();
    // Lines that never end must leave slots to the short job.
    coordinator.json(&["key", "change", &format!("large-{}", contents.len()), "--limit", "concurrency=60"]);
    eventually("the Macs are idle", SOON, || lines_by_mac(coordinator) == [0; 3]);

    coordinator.reset_peak_rss();
    let before_kib = coordinator.rss_kib();
    let id = large.submit(&input(contents.into_iter().map(|content| chat(&content, ENDLESS_TOKENS))));
    eventually("every Mac has several lines", SOON, || {
        lines_by_mac(coordinator).iter().all(|lines| *lines >= 3)
    });

    let others = short.submit(&input((0..60).map(|index| chat(&json!(format!("Row {index}")), 1))));
    short.complete_output(&others, 60);
    let added_mb = coordinator.peak_rss_kib().saturating_sub(before_kib) as f64 * 1024.0 / 1e6;
    let figures = printed(json!({ "lines_by_mac": lines_by_mac(coordinator), "coordinator_mb": added_mb }));
    assert!(added_mb <= MAX_ADDED_MB, "{figures}");

    large.cancel(&id);
    figures
}

fn chat(content: &Value, max_tokens: u32) -> Value {
    let messages = [json!({ "role": "user", "content": content })];
    json!({ "model": MODEL, "messages": messages, "max_tokens": max_tokens, "ignore_eos": true })
}

/// A file as large as a phone's photo. Decoders ignore what follows a PNG's last chunk.
fn photo() -> Value {
    let mut file = fs::read(&images::pictures()[0]).unwrap();
    file.resize(PHOTO_BYTES, 0);

    let url = format!("data:image/png;base64,{}", images::encode(&file));
    json!({ "type": "image_url", "image_url": { "url": url } })
}

fn lines_by_mac(coordinator: &Machine) -> Vec<u64> {
    let lines = |node: &Value| {
        let batch = &node["report"]["engine"]["classes"]["batch"];
        ["running", "waiting"].iter().filter_map(|state| batch[state].as_u64()).sum()
    };
    status(coordinator)["nodes"].as_array().into_iter().flatten().map(lines).collect()
}
