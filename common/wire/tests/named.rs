//! Requests and facts with named fields, as a newer or a broken peer may send them.

use std::assert_matches;
use std::error::Error;

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage, Report};
use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::prefill::{PrefillProgress, RunningPrefill};
use pomona_common::protocol::request_outcome::RequestOutcome;
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Failure, Request, Task, TextPrompt, TextRequest, Watts, limits};
use pomona_wire::{Message, WireError, decode_body, encode};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// MessagePack's markers.
const NIL: u8 = 0xc0;
const EMPTY_MAP: u8 = 0x80;
const ARRAY_OF_ONE: u8 = 0x91;
const LONG_ARRAY: u8 = 0xdd;
const LONG_BYTES: u8 = 0xc6;

#[test]
fn an_unknown_hint_is_skipped() -> Outcome {
    let body = with_field(&run(request()?)?, "hints", "standby", &[ARRAY_OF_ONE, 7])?;
    assert_eq!(decode_body::<StreamRequest>(&body)?, StreamRequest::Run(Box::new(request()?)));
    Ok(())
}

#[test]
fn an_unknown_need_is_refused_by_name() -> Outcome {
    let body = run(request()?)?;
    let forward = run(forward(1)?)?;
    for (newer, name) in [
        (with_field(&body, "", "audio", &[NIL])?, "`audio`"),
        (with_field(&body, "sampling", "xtc", &[1])?, "`sampling.xtc`"),
        (with_field(&forward, "forward", "tier", &[1])?, "`task.tier`"),
        (replaced(&body, &string("generate"), &string("transcribe"))?, "`transcribe`"),
    ] {
        let failure = failure_of(&newer)?;
        assert!(failure.is_retryable(), "a newer machine may have it");
        let message = failure.to_string();
        assert!(message.contains(&format!("too old for {name}")), "{message}");
        assert!(message.contains("`a/b`"), "{message}");
    }
    Ok(())
}

#[test]
fn an_engine_learns_which_sequence_it_cannot_read() -> Outcome {
    let start = EngineCommand::Start { sequence: 9, request: Box::new(request()?) };
    let body = encode(&start)?.split_off(4);
    for bad in [&with_field(&body, "sampling", "xtc", &[1])?, &body[..body.len() - 1]] {
        let error = decode_body::<EngineCommand>(bad).err();
        assert_matches!(error, Some(WireError::Refused { sequence: Some(9), .. }));
    }
    Ok(())
}

#[test]
fn a_request_that_is_cut_deep_or_large_gets_its_reason() -> Outcome {
    let body = run(request()?)?;
    let deep = [vec![ARRAY_OF_ONE; 100_000], vec![NIL]].concat();
    let count = 2_000_000_u32;
    let many = [&[LONG_ARRAY][..], &count.to_be_bytes(), &vec![NIL; count as usize]].concat();
    let huge = [LONG_BYTES, 0xff, 0xff, 0xff, 0xff];
    for (value, reason) in [(&deep[..], "16 levels deep"), (&many, "too many values"), (&huge, "truncated")] {
        let message = failure_of(&with_field(&body, "hints", "new", value)?)?.to_string();
        assert!(message.contains(reason), "{message}");
    }
    for length in 3..body.len() {
        assert!(failure_of(&body[..length])?.to_string().contains("truncated"), "{length}");
    }
    Ok(())
}

#[test]
fn the_longest_chat_is_within_the_limits() -> Outcome {
    let request = forward(limits::MESSAGES)?;
    assert!(decode_body::<StreamRequest>(&run(request.clone())?)? == StreamRequest::Run(Box::new(request)));
    Ok(())
}

#[test]
fn a_token_takes_four_bytes() -> Outcome {
    let long = Request { prompt: (0..100_000).collect(), ..request()? };
    assert!((400_000..401_000).contains(&run(long)?.len()));
    Ok(())
}

/// Renaming a field breaks every peer.
#[test]
fn the_names_of_requests_still_decode() -> Outcome {
    for (golden, request) in [
        (&include_bytes!("../golden/named-generate.bin")[..], request()?),
        (include_bytes!("../golden/named-forward.bin"), forward(1)?),
    ] {
        assert_eq!(decode_body::<StreamRequest>(golden)?, StreamRequest::Run(Box::new(request)));
    }
    Ok(())
}

#[test]
fn unknown_facts_and_unknown_parts_of_facts_are_skipped() -> Outcome {
    let body = body_of(facts()?)?;
    for parent in ["Report", "facts", "machine", "power_budget", "progress"] {
        let newer = with_field(&body, parent, "fan_rpm", &[ARRAY_OF_ONE, 7])?;
        assert_eq!(facts_of(&newer)?, facts()?, "{parent}");
    }
    Ok(())
}

#[test]
fn a_fact_that_cannot_be_read_costs_no_other() -> Outcome {
    let with_fields = body_of(facts()?)?;
    let without_fields = body_of(NodeFacts { stall_cause: Some(StallCause::Shedding), ..facts()? })?;
    for newer in [
        replaced(&with_fields, &string("power_budget"), &string("fan_noise"))?,
        replaced(&without_fields, &string("shedding"), &string("lid_closed"))?,
        replaced(&without_fields, &string("shedding"), &[ARRAY_OF_ONE, NIL])?,
    ] {
        assert_eq!(facts_of(&newer)?, NodeFacts { stall_cause: None, ..facts()? });
    }

    let newer = replaced(&with_fields, &string("tokens"), &string("images"))?;
    assert_eq!(facts_of(&newer)?, NodeFacts { prefills: Vec::new(), ..facts()? });
    Ok(())
}

#[test]
fn facts_that_a_node_does_not_send_have_their_defaults() -> Outcome {
    let empty = [&[EMPTY_MAP + 1][..], &string("Report"), &[EMPTY_MAP]].concat();
    assert_eq!(facts_of(&empty)?, NodeFacts::default());
    Ok(())
}

#[test]
fn facts_that_are_cut_deep_or_followed_by_bytes_are_refused() -> Outcome {
    let body = body_of(facts()?)?;
    for length in 0..body.len() {
        assert!(facts_of(&body[..length]).is_err(), "{length}");
    }

    let deep = [vec![ARRAY_OF_ONE; 100_000], vec![NIL]].concat();
    assert!(facts_of(&with_field(&body, "facts", "new", &deep)?).is_err());
    assert!(facts_of(&[&body[..], &[NIL]].concat()).is_err());
    Ok(())
}

#[test]
fn outcomes_of_requests_travel_with_and_without_a_class() -> Outcome {
    let batch = Some(pomona_common::Class::Batch);
    let counts = [((None, RequestOutcome::Rejected), 1), ((batch, RequestOutcome::Failed), u64::MAX)];
    let sent = NodeFacts { request_outcomes: counts.into(), ..facts()? };
    assert_eq!(facts_of(&body_of(sent.clone())?)?, sent);
    Ok(())
}

fn facts() -> Outcome<NodeFacts> {
    let progress = PrefillProgress { done: 100, tokens: 900, left_ms: Some(7000) };
    Ok(NodeFacts {
        stall_cause: Some(StallCause::PowerBudget { budget: Watts(45.0), draw: Some(Watts(60.0)) }),
        prefills: vec![RunningPrefill { model: "a/b".parse()?, progress }],
        ..NodeFacts::default()
    })
}

#[test]
fn instructions_skip_an_unknown_field_and_are_refused_whole_for_an_unreadable_one() -> Outcome {
    let sent = CoordinatorMessage::Instructions { position: 7, instructions: Box::default() };
    let plain = unpacked(&sent)?;

    let newer = with_field(&plain, "instructions", "curfew", &[NIL])?;
    assert_eq!(from_plain::<CoordinatorMessage>(&newer)?, sent);
    let unreadable = replaced(
        &plain,
        &[string("catalogue"), vec![0x90]].concat(),
        &[string("catalogue"), vec![7]].concat(),
    )?;
    assert!(from_plain::<CoordinatorMessage>(&unreadable).is_err());
    Ok(())
}

#[test]
fn a_small_frame_that_unpacks_beyond_the_limit_is_refused() {
    let error = from_plain::<NodeMessage>(&vec![NIL; 4 * limits::CONTROL_MESSAGE_BYTES]).unwrap_err();
    assert_matches!(error.downcast_ref(), Some(WireError::TooLong { .. }));
}

/// The named fields of a report with these facts.
fn body_of(facts: NodeFacts) -> Outcome<Vec<u8>> {
    unpacked(&NodeMessage::Report(Box::new(Report { facts, ..Report::default() })))
}

fn facts_of(plain: &[u8]) -> Outcome<NodeFacts> {
    match from_plain(plain)? {
        NodeMessage::Report(report) => Ok(report.facts),
        other => Err(format!("no report: {other:?}").into()),
    }
}

fn unpacked(message: &impl Message) -> Outcome<Vec<u8>> {
    let mut plain = Vec::new();
    DeflateDecoder::new(&encode(message)?[pomona_wire::HEADER_BYTES..]).read_to_end(&mut plain)?;
    Ok(plain)
}

fn from_plain<M: Message>(plain: &[u8]) -> Outcome<M> {
    let mut encoder = DeflateEncoder::new(vec![M::KIND, M::VERSION], Compression::fast());
    encoder.write_all(plain)?;
    Ok(decode_body(&encoder.finish()?)?)
}

fn request() -> Outcome<Request> {
    Ok(Request::new("a/b".parse()?))
}

fn forward(messages: usize) -> Outcome<Request> {
    let prompt = TextPrompt::Chat(vec![("user".into(), "a".repeat(40)); messages]);
    Ok(Request { task: Task::Forward(TextRequest::new("a/b".parse()?, prompt, 1).into()), ..request()? })
}

/// The frame of a request, without its length.
fn run(request: Request) -> Outcome<Vec<u8>> {
    Ok(encode(&StreamRequest::Run(Box::new(request)))?.split_off(4))
}

fn failure_of(body: &[u8]) -> Outcome<Failure> {
    let error = decode_body::<StreamRequest>(body).err().ok_or("it was read")?;
    Ok(error.into_failure())
}

/// Adds a field to the map under the key `parent`, or to the request itself.
fn with_field(body: &[u8], parent: &str, name: &str, value: &[u8]) -> Outcome<Vec<u8>> {
    const MAP_16: u8 = 0xde;
    let marker = if parent.is_empty() { 3 } else { position(body, &string(parent))? + 1 + parent.len() };
    let count = if body[marker] == MAP_16 { marker + 2 } else { marker };
    Ok([&body[..count], &[body[count] + 1], &string(name), value, &body[count + 1..]].concat())
}

fn replaced(body: &[u8], old: &[u8], new: &[u8]) -> Outcome<Vec<u8>> {
    let at = position(body, old)?;
    Ok([&body[..at], new, &body[at + old.len()..]].concat())
}

fn position(body: &[u8], part: &[u8]) -> Outcome<usize> {
    Ok(body.windows(part.len()).position(|window| window == part).ok_or("not in the frame")?)
}

fn string(text: &str) -> Vec<u8> {
    [&[0xa0 | text.len() as u8], text.as_bytes()].concat()
}
