use std::io::Cursor;

use pomona_common::BatchEndpoint;
use serde_json::{Value, json};

use super::*;
use crate::request::write_request;

fn index_of(bodies: impl Iterator<Item = Value>) -> Index {
    let mut input = Vec::new();
    for (id, body) in bodies.enumerate() {
        write_request(&mut input, &id.to_string(), BatchEndpoint::Chat, &body.to_string()).unwrap();
    }
    Index::build(&mut input.as_slice()).unwrap()
}

/// Runs of requests with the same remainder in the run order.
fn runs(index: &Index, divisor: u32) -> usize {
    index.order.chunk_by(|a, b| a % divisor == b % divisor).count()
}

#[test]
fn entries_locate_the_bodies_in_the_file_as_it_was_saved() {
    let bodies = [r#"{"model":"b", "input":"ü"}"#, r#"{"model":"a"}"#, r#"{"model":"b"}"#];
    let [a, b, c] = bodies.map(|body| {
        format!(r#"{{"body" : {body} ,"custom_id":"ä","method":"POST","url":"/v1/embeddings"}}"#)
    });
    let mut input = Cursor::new(format!("\u{feff}{a}\r\n\r\n  {b}\r{c}"));
    let index = Index::build(&mut input).unwrap();
    assert_eq!(index.models, ["b", "a"]);
    let places: Vec<_> = index.entries.iter().map(|entry| (entry.line, entry.model)).collect();
    assert_eq!(places, [(1, 0), (3, 1), (4, 0)]);
    for (entry, body) in index.entries.iter().zip(bodies) {
        assert_eq!(entry.read_body(&mut input).unwrap(), body.as_bytes());
    }
}

#[test]
fn models_and_short_system_prompts_are_adjacent_whatever_the_order_of_keys() {
    let index = index_of((0..120).map(|n| {
        let (model, system) = (format!("m{}", n % 2), format!("rule {}", n % 3));
        let user = json!({ "role": "user", "content": format!("question {n}") });
        match n % 5 {
            0 => json!({ "seed": n, "messages": [{ "content": system, "role": "system" }, user], "model": model }),
            _ => json!({ "model": model, "messages": [{ "role": "system", "content": system }, user] }),
        }
    }));
    assert_eq!((runs(&index, 2), runs(&index, 6)), (2, 6));
    let mut order = index.order;
    order.sort_unstable();
    assert!(order.into_iter().eq(0..120));
}

#[test]
fn documents_inside_one_message_are_adjacent_under_their_tools() {
    let index = index_of((0..140).map(|n| {
        let document = format!("document {} ", n % 7).repeat(100);
        let content = format!("{}{document}question {n}", "instructions ".repeat(400));
        let tools = json!([{ "name": format!("tool{}", n % 2) }]);
        json!({ "model": "m", "messages": [{ "role": "user", "content": content }], "tools": tools })
    }));
    assert_eq!((runs(&index, 2), runs(&index, 14)), (2, 14));
}

#[test]
fn equal_prompts_keep_their_input_order_within_a_model() {
    let index =
        index_of(["a", "b", "a"].into_iter().map(|model| json!({ "model": model, "prompt": "text" })));
    assert_eq!(index.order, [0, 2, 1]);
}
