//! Every request is counted once, by how it ended.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::request_outcome::RequestOutcome::{
    self, Failed, Finished, Left, Overloaded, Rejected,
};
use pomona_common::{BatchEndpoint, Chunk, Class, Failure, GenerationEvent};
use serde_json::json;

use super::{CHATS, Script, Scripted, ask, body, finished, scripted};
use crate::request::completion::Protocol;
use crate::{Backend, run_line};

const CLASS: Class = Class::Background;

/// A token, and then `last`.
fn script(last: Option<GenerationEvent>) -> Script {
    let chunk = GenerationEvent::Chunk(Chunk { position: 0, tokens: vec![0], logprobs: Vec::new() });
    let events = [GenerationEvent::Granted, chunk].into_iter().chain(last);
    events.map(|event| (0, event)).collect()
}

fn counted(backend: &Arc<Scripted>) -> Vec<((Option<Class>, RequestOutcome), u64)> {
    backend.ingress_stats().outcomes().into_iter().collect()
}

#[tokio::test]
async fn outcomes_say_whose_fault_an_error_is_also_after_the_status_200() {
    let not_loaded = Failure::not_loaded(&"m".parse().unwrap(), "its node is lost");
    let full = Failure::Overloaded { detail: "the queue is full".into(), retry_after_s: 1 };
    let broken = GenerationEvent::Failed(Failure::internal("a broken step"));

    for (script, tokens, expected) in [
        (Ok(script(Some(finished()))), 300, Finished),
        (Ok(script(Some(broken))), 300, Failed),
        (Err(not_loaded), 300, Failed),
        (Err(full.clone()), 300, Overloaded),
        (Ok(vec![(0, GenerationEvent::Failed(full))]), 300, Overloaded),
        (Err(Failure::ContextExceeded { tokens: 600, context: 512 }), 600, Rejected),
        // Beyond the trained context, so no target is asked.
        (Err(Failure::NodeLost), 3000, Rejected),
    ] {
        let backend = scripted(script);
        for protocol in CHATS {
            for stream in [false, true] {
                ask(&backend, protocol, CLASS, &body(protocol, tokens, stream)).await;
            }
        }
        assert_eq!(counted(&backend), [((Some(CLASS), expected), 6)]);
    }
}

#[tokio::test]
async fn a_malformed_request_is_rejected_without_a_class() {
    let backend = scripted(Err(Failure::NodeLost));
    let (status, _) = ask(&backend, Protocol::Chat, CLASS, &json!({ "model": "m", "messages": 7 })).await;
    assert_eq!((status, counted(&backend)), (400, vec![((None, Rejected), 1)]));
}

#[tokio::test]
async fn a_client_that_leaves_is_no_failure() {
    for stream in [false, true] {
        let backend = scripted(Ok(script(None)));
        let body = body(Protocol::Chat, 300, stream);
        let is_started = async {
            while backend.boundaries.lock().unwrap().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };

        tokio::select! {
            answer = ask(&backend, Protocol::Chat, CLASS, &body) => panic!("{answer:?}"),
            () = is_started => {}
        }
        assert_eq!(counted(&backend), [((Some(CLASS), Left), 1)]);
    }
}

#[tokio::test]
async fn a_batch_line_that_runs_again_is_no_failure() {
    let backend = scripted(Err(Failure::NodeLost));
    let line = body(Protocol::Chat, 300, false).to_string();

    let outcome = run_line(&backend, None, BatchEndpoint::Chat, line.into()).await;

    assert_matches!(outcome, crate::LineOutcome::Retry { .. });
    assert_eq!(counted(&backend), []);
}
