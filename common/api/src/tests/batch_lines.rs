//! Lines of batch jobs: their class, their deferred usage, and which failures are retried.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pomona_common::policy::key::{KeyHash, KeyLimits, KeyRecord, KeyTerms};
use pomona_common::protocol::generation::Chunk;
use pomona_common::{BatchEndpoint, Class, Failure, GenerationEvent, KeyId};
use serde_json::{Value, json};

use super::{Script, Scripted, body, finished, scripted};
use crate::request::completion::Protocol;
use crate::{Backend, LineOptions, LineOutcome, LineResult, RetryCause, check_line, run_line, run_line_with};

const KEY: KeyId = KeyId::from_bits(5);
const PROMPT_TOKENS: u64 = 300;

/// Two tokens, and then `last`.
fn script(last: Option<GenerationEvent>) -> Script {
    let chunk = GenerationEvent::Chunk(Chunk { position: 0, tokens: vec![0, 0], logprobs: Vec::new() });
    let events = [GenerationEvent::Granted, chunk].into_iter().chain(last);
    events.map(|event| (0, event)).collect()
}

fn with_key(script: Result<Script, Failure>, terms: KeyTerms) -> Arc<Scripted> {
    let backend = scripted(script);
    let record = KeyRecord { terms, ..KeyRecord::new("night", KeyHash([0; 32]), 0) };
    backend.access().learn(|ring| {
        ring.keys.insert(KEY, record);
    });
    backend
}

fn chat() -> Vec<u8> {
    let mut body = body(Protocol::Chat, PROMPT_TOKENS as usize, false);
    body["max_tokens"] = 9.into();
    body.to_string().into()
}

async fn run_chat(backend: &Arc<Scripted>) -> LineOutcome {
    run_line(backend, Some(KEY), BatchEndpoint::Chat, chat()).await
}

fn done(outcome: LineOutcome) -> LineResult {
    match outcome {
        LineOutcome::Done(result) => result,
        other => panic!("{other:?}"),
    }
}

fn retry_cause(outcome: &LineOutcome) -> Option<RetryCause> {
    match outcome {
        LineOutcome::Retry { cause, .. } => Some(*cause),
        LineOutcome::Done(_) | LineOutcome::KeyInvalid => None,
    }
}

fn tokens_today(backend: &Scripted) -> u64 {
    backend.access().spent(KEY)[1].tokens
}

#[tokio::test]
async fn a_line_is_batch_work_without_a_stream_whatever_its_body_and_key_say() {
    let terms = KeyTerms { class: Some(Class::Interactive), ..KeyTerms::default() };
    let backend = with_key(Ok(script(Some(finished()))), terms);
    for (endpoint, protocol) in [
        (BatchEndpoint::Chat, Protocol::Chat),
        (BatchEndpoint::Completions, Protocol::Text),
        (BatchEndpoint::Responses, Protocol::Responses),
        (BatchEndpoint::Messages, Protocol::Messages),
    ] {
        let mut body = body(protocol, 300, true);
        body["service_tier"] = "priority".into();
        let result = done(run_line(&backend, Some(KEY), endpoint, body.to_string().into()).await);
        let text = String::from_utf8_lossy(&result.body);
        assert_eq!(result.status, 200, "{text}");
        assert!(serde_json::from_str::<Value>(&text).is_ok(), "{text}");
        let record: Value = serde_json::from_str(result.record.as_deref().unwrap()).unwrap();
        assert_eq!([&record["class"], &record["outcome"]], ["batch", "finished"]);
        assert_eq!(record["request"], json!(result.request));
    }
    assert_eq!(backend.access().batch(), None, "the endpoint reports nothing itself");
}

#[tokio::test]
async fn uncommitted_lines_count_against_the_quota_until_they_are_dropped() {
    let limits = KeyLimits { tokens_per_day: Some(700), ..KeyLimits::default() };
    let terms = KeyTerms { limits, ..KeyTerms::default() };
    let backend = with_key(Ok(script(Some(finished()))), terms);
    let mut charge = done(run_chat(&backend).await).charge;
    charge.merge(done(run_chat(&backend).await).charge);
    let tokens: u64 = charge.spent().iter().map(|spent| spent.amount.tokens).sum();
    let requests: u64 = charge.spent().iter().map(|spent| spent.amount.requests).sum();
    assert_eq!((requests, tokens), (2, 2 * (PROMPT_TOKENS + 2)));
    assert_eq!(retry_cause(&run_chat(&backend).await), Some(RetryCause::Quota));
    drop(charge);
    assert_eq!(backend.access().spent(KEY)[1], Default::default());
    assert_eq!(done(run_chat(&backend).await).status, 200);
    backend.access().learn(|ring| ring.keys.clear());
    assert_matches!(run_chat(&backend).await, LineOutcome::KeyInvalid);
}

#[tokio::test]
async fn a_failed_attempt_names_its_cause_and_leaves_no_usage() {
    let overloaded = Failure::Overloaded { detail: String::new(), retry_after_s: 7 };
    let midway = |failure| Ok(script(Some(GenerationEvent::Failed(failure))));
    let too_long = Failure::ContextExceeded { tokens: 9, context: 8 };
    for (script, cause) in [
        (Err(overloaded), Some(RetryCause::Overloaded)),
        (midway(Failure::NodeLost), Some(RetryCause::NodeLost)),
        (midway(Failure::EngineLost), Some(RetryCause::EngineLost)),
        (midway(Failure::StepFailed { detail: "NaN".into() }), Some(RetryCause::Interrupted)),
        (midway(Failure::SpoiledAnswer), Some(RetryCause::Interrupted)),
        (Err(too_long), Some(RetryCause::TooSmall(9))),
        (Err(Failure::unknown_model("m")), Some(RetryCause::ModelNotLoaded)),
        (midway(Failure::Internal { detail: "bug".into() }), Some(RetryCause::Interrupted)),
    ] {
        let backend = with_key(script, KeyTerms::default());
        let outcome = run_chat(&backend).await;
        assert_eq!(retry_cause(&outcome), cause, "{outcome:?}");
        drop(outcome);
        assert_eq!((tokens_today(&backend), backend.access().batch()), (0, None));
    }
}

#[tokio::test]
async fn a_cancelled_line_leaves_no_charge() {
    let backend = with_key(Ok(script(None)), KeyTerms::default());
    let mut line = Box::pin(run_chat(&backend));
    for _ in 0..6000 {
        let polled = tokio::time::timeout(Duration::from_millis(5), &mut line).await;
        assert!(polled.is_err(), "{polled:?}");
        if tokens_today(&backend) > 0 {
            break;
        }
    }
    assert!(tokens_today(&backend) >= PROMPT_TOKENS);
    drop(line);
    assert_eq!((tokens_today(&backend), backend.access().batch()), (0, None));
}

#[test]
fn check_line_refuses_what_could_never_run() {
    let check = |terms, endpoint, body: &[u8]| {
        let backend = with_key(Ok(Vec::new()), terms);
        let checked = check_line(&*backend, Some(KEY), endpoint, body);
        checked.map_or_else(|error| error.code.to_owned(), |model| model.to_string())
    };
    let other_model = KeyTerms { models: ["other".parse().unwrap()].into(), ..KeyTerms::default() };
    let other_class = KeyTerms { classes: [Class::Interactive].into(), ..KeyTerms::default() };
    let (any, to_chat) = (KeyTerms::default, BatchEndpoint::Chat);
    assert_eq!(check(any(), to_chat, &chat()), "m");
    assert_eq!(check(any(), to_chat, b"{"), "invalid_json");
    assert_eq!(check(other_model, to_chat, &chat()), "model_not_allowed");
    assert_eq!(check(other_class, to_chat, &chat()), "class_not_allowed");
    let input = br#"{"model":"m","input":"a"}"#;
    assert_eq!(check(any(), BatchEndpoint::Embeddings, input), "unsupported_parameter");
}

#[tokio::test]
async fn a_result_names_the_loop_that_ended_it() {
    for cycle in [Some(4), None] {
        let mut events = script(cycle.map(|cycle_tokens| GenerationEvent::Looped { cycle_tokens }));
        let finished = GenerationEvent::Finished {
            reason: pomona_common::FinishReason::Length,
            accounting: pomona_common::Accounting::default(),
        };
        events.push((0, finished));
        let result = match run_chat(&with_key(Ok(events), KeyTerms::default())).await {
            LineOutcome::Done(result) if cycle.is_some() => result,
            // Two of nine tokens: the node's context was full.
            LineOutcome::Retry { cause, result, .. } if cycle.is_none() => {
                assert_eq!(cause, RetryCause::TooSmall(PROMPT_TOKENS as u32 + 2 + 16));
                result
            }
            other => panic!("{other:?}"),
        };
        let body: Value = serde_json::from_slice(&result.body).unwrap();
        assert_eq!(body["choices"][0]["finish_reason"], "length");
        assert_eq!(body["pomona"][0]["cycle_tokens"], json!(cycle));
        assert_eq!(body["pomona"][0]["ended_by"], json!(cycle.map(|_| "loop_guard")));
    }
}

#[tokio::test]
async fn only_a_fault_of_its_own_fails_a_line() {
    let limited = |name: &str, limit: u64| {
        let mut terms = KeyTerms::default();
        terms.set_limit(name, Some(limit)).unwrap();
        terms
    };
    let other_model = KeyTerms { models: ["other".parse().unwrap()].into(), ..KeyTerms::default() };
    for (terms, prompt_tokens, expected) in [
        (other_model, 300, Err(RetryCause::Forbidden)),
        (limited("tokens_per_day", 100), 300, Err(RetryCause::Forbidden)),
        (limited("tpm", 100), 300, Ok(200)),
        // Beyond the trained context.
        (KeyTerms::default(), 3000, Ok(400)),
    ] {
        let backend = with_key(Ok(script(Some(finished()))), terms);
        let line = body(Protocol::Chat, prompt_tokens, false).to_string();
        let outcome = run_line(&backend, Some(KEY), BatchEndpoint::Chat, line.into()).await;
        let seen = match retry_cause(&outcome) {
            Some(cause) => Err(cause),
            None => Ok(done(outcome).status),
        };
        assert_eq!(seen, expected);
    }
}

#[tokio::test]
async fn a_line_that_was_only_parked_has_not_started() {
    let parked = GenerationEvent::Parked { behind: None };
    for (first, has_started) in [(parked, false), (GenerationEvent::Granted, true)] {
        let failed = GenerationEvent::Failed(Failure::unknown_model("m"));
        let backend =
            with_key(Ok([first, failed].into_iter().map(|event| (0, event)).collect()), KeyTerms::default());
        let options = LineOptions::default();

        let outcome = run_line_with(&backend, Some(KEY), BatchEndpoint::Chat, chat(), options.clone()).await;
        assert_eq!(retry_cause(&outcome), Some(RetryCause::ModelNotLoaded));
        assert_eq!(options.has_started.load(Ordering::Relaxed), has_started);
    }
}
