//! Chunks of several tokens, and the accounting of cache tiers and of speculation.

use std::time::Duration;

use pomona_common::Reuse;
use serde_json::{Value, json};

use super::reciter::{RESUMED, Reciter, text_of};
use crate::Backend;
use crate::request::completion::Protocol;
use crate::telemetry::metrics;

const REUSE: Reuse = Reuse { disk_tokens: 3, drafted_tokens: 5, accepted_tokens: 2, peer_tokens: 1 };

fn reuse_of(entry: &Value) -> [&Value; 4] {
    ["disk_tokens", "peer_tokens", "drafted_tokens", "accepted_tokens"].map(|name| &entry[name])
}

fn assert_metrics(model: &Reciter, lines: &[&str]) {
    let ingress = model.ingress_stats();
    let scrape = metrics::Scrape { reports: &[], ingress, usage_lost: 0, is_ready: true, health: None };
    let text = metrics::render(scrape);
    for line in lines {
        assert!(text.lines().any(|other| other == *line), "{line} in\n{text}");
    }
}

/// The first usage record that the page gets.
fn shown_record(model: &Reciter) -> Value {
    let shown = (0..6000).find_map(|_| {
        std::thread::sleep(Duration::from_millis(5));
        model.usage().recent(|_| true)["requests"].get(0).cloned()
    });
    shown.unwrap()
}

#[tokio::test(start_paused = true)]
async fn events_and_usage_do_not_depend_on_the_tokens_in_a_chunk() {
    for stream in [false, true] {
        let mut answers = Vec::new();
        for width in [1, 4, 99] {
            let model = Reciter::speculating("abcdENDefghij", width, REUSE);
            let mut fields = json!({ "prompt": "hello", "stop": "END", "logprobs": 1, "stream": stream });
            if stream {
                fields["stream_options"] = json!({ "include_usage": true });
            }
            let events = model.ask(Protocol::Text, &fields).await;
            let last = events.last().unwrap();
            assert_eq!(last["usage"]["completion_tokens"], 7, "{last}");
            assert_eq!(reuse_of(&last["pomona"][0]), [3, 1, 5, 2]);
            answers.push(events.iter().map(|event| event["choices"].clone()).collect::<Vec<_>>());
        }
        let first = &answers[0][0][0];
        assert_eq!(first["text"], if stream { "a" } else { "abcd" });
        assert_eq!(first["logprobs"]["token_logprobs"][0], -97.0);
        assert_eq!(answers[1], answers[0]);
        assert_eq!(answers[2], answers[0]);
    }
}

#[tokio::test(start_paused = true)]
async fn infill_ends_inside_a_chunk_and_reports_drafts() {
    let fields = json!({ "input_prefix": "a", "input_suffix": "b", "n_predict": 99, "n_indent": 1 });
    let model = Reciter::speculating("x\n y\nzzzz", 99, REUSE);
    let answer = model.ask(Protocol::Infill, &fields).await.remove(0);
    assert_eq!(answer["content"], "x\n y\n", "{answer}");
    let timings = ["predicted_n", "draft_n", "draft_n_accepted"].map(|name| &answer["timings"][name]);
    assert_eq!(timings, [6, 5, 2]);
    let plain = Reciter::with_marks("x").ask(Protocol::Infill, &fields).await;
    assert_eq!(plain[0]["timings"]["predicted_n"], 1);
    assert_eq!(plain[0]["timings"].get("draft_n"), None);
}

#[tokio::test(start_paused = true)]
async fn reasoning_budget_ends_inside_a_chunk_and_drafts_of_both_parts_add_up() {
    let model = Reciter::speculating(&format!("<think>{}</think>Four.", "a".repeat(50)), 99, REUSE);
    let fields = json!({ "thinking": { "type": "enabled", "budget_tokens": 20 }, "max_tokens": 100 });
    let message = model.ask(Protocol::Messages, &fields).await.remove(0);
    assert_eq!(message["content"][1]["text"], RESUMED, "{message}");
    let reasoning = message["content"][0]["thinking"].as_str().unwrap();
    assert!((20..=21).contains(&reasoning.len()), "{reasoning}");
    let resumed = text_of(&model.requests.lock().unwrap()[1].resume);
    assert_eq!(resumed, format!("<think>{reasoning}</think>"));
    assert_eq!(reuse_of(&shown_record(&model)["reuse"][0]), [3, 1, 10, 4]);
}

#[tokio::test(start_paused = true)]
async fn metrics_count_prompt_tokens_by_source_and_drafts() {
    let model = Reciter::speculating("abcdef", 4, REUSE);
    model.ask(Protocol::Text, &json!({ "prompt": "0123456789", "n": 2 })).await;
    let expected = [
        r#"pomona_prompt_tokens_total{source="memory"} 10"#,
        r#"pomona_prompt_tokens_total{source="peer"} 2"#,
        r#"pomona_prompt_tokens_total{source="disk"} 6"#,
        r#"pomona_prompt_tokens_total{source="prefill"} 2"#,
        "pomona_drafted_tokens_total 10",
        "pomona_accepted_tokens_total 4",
    ];
    assert_metrics(&model, &expected);
}

#[tokio::test(start_paused = true)]
async fn reported_reuse_is_limited_to_the_prompt_and_the_answer() {
    for (disk_tokens, expected) in [(u32::MAX, [9, 0, 100, 6]), (2, [2, 7, 100, 6])] {
        let impossible =
            Reuse { disk_tokens, drafted_tokens: 100, accepted_tokens: u32::MAX, peer_tokens: u32::MAX };
        let model = Reciter::speculating("abcdef", 4, impossible);
        let answer = model.ask(Protocol::Text, &json!({ "prompt": "0123456789" })).await;
        assert_eq!(reuse_of(&answer[0]["pomona"][0]), expected);
        assert_metrics(&model, &[r#"pomona_prompt_tokens_total{source="memory"} 0"#]);
    }
}
