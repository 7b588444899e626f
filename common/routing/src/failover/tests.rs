use std::assert_matches;

use pomona_common::protocol::generation::TokenLogprob;
use pomona_common::{ClassReason, EncoderInput, Encoding, ModelDigests, RequestId, Task};
use proptest::prelude::*;

use super::*;

fn request(max_tokens: u32) -> Result<Request, pomona_common::id::IdError> {
    Ok(Request {
        id: RequestId::from_bits(1),
        digests: ModelDigests { weights: "w".into(), tokenizer: "t".into(), template: "c".into() },
        class_reason: ClassReason::Default,
        prompt: [1, 2, 3].into(),
        max_tokens,
        ..Request::new("m".parse()?)
    })
}

/// Token at a position: what every replica agrees on.
fn token(position: u32) -> u32 {
    1000 + position * 7
}

fn chunk(position: u32, len: u32) -> GenerationEvent {
    GenerationEvent::Chunk(Chunk {
        position,
        tokens: (position..position + len).map(token).collect(),
        logprobs: Vec::new(),
    })
}

proptest! {
    /// However nodes die, repeat themselves, skip tokens or refuse, the client gets the
    /// tokens of an undisturbed run from the first on, each once, and exactly one end.
    #[test]
    fn no_token_is_lost_or_repeated(
        max_tokens in 1..60u32,
        script in prop::collection::vec((0..8u8, 1..5u32, 0..4u32), 1..200),
    ) {
        let mut relay = FailoverStream::new(request(max_tokens).map_err(|e| TestCaseError::fail(e.to_string()))?, 0, NodeId::from_bits(0));
        let (mut got, mut ended, mut failovers) = (Vec::new(), false, 0u32);
        let (mut at, mut spoke) = (0, false);
        // Lost engines, and other losses since the last new token.
        let (mut of_engines, mut in_a_row) = (0, 0);
        for (what, len, back) in script {
            let len = len.min(max_tokens - at.min(max_tokens));
            let without_a_token = what == 1 && !spoke;
            let next = match what {
                0 => relay.on_lost(),
                1 => relay.on_event(GenerationEvent::Failed(Failure::EngineLost)),
                2 => relay.on_event(chunk(at + 1 + back, 1)),
                3 => relay.on_event(GenerationEvent::Granted),
                4 => {
                    spoke |= back.min(at) > 0;
                    relay.on_event(chunk(at.saturating_sub(back), back.min(at)))
                }
                _ if at == max_tokens => relay.on_event(GenerationEvent::Finished {
                    reason: FinishReason::Length,
                    accounting: Accounting::default(),
                }),
                _ => {
                    let from = at.saturating_sub(back);
                    spoke |= at - from + len > 0;
                    relay.on_event(chunk(from, at - from + len))
                }
            };
            match next {
                Next::Pass(GenerationEvent::Chunk(chunk)) => {
                    prop_assert_eq!(chunk.position as usize, got.len());
                    got.extend(chunk.tokens);
                    in_a_row = 0;
                }
                Next::Pass(other) => return Err(TestCaseError::fail(format!("{other:?} passed"))),
                Next::Last(GenerationEvent::Finished { accounting, .. }) => {
                    if accounting.completion_tokens > 0 {
                        prop_assert_eq!(accounting.completion_tokens, max_tokens);
                    }
                    prop_assert_eq!(got.len() as u32, max_tokens);
                    ended = true;
                }
                Next::Last(_) => {
                    prop_assert!(of_engines + in_a_row == MAX_FAILOVERS || without_a_token, "given up before its time");
                    ended = true;
                }
                Next::Wait => {}
                Next::Move => {
                    failovers += 1;
                    *if what == 1 { &mut of_engines } else { &mut in_a_row } += 1;
                    prop_assert!(of_engines + in_a_row <= MAX_FAILOVERS);
                    prop_assert_eq!(relay.rest().resume.len(), got.len());
                    prop_assert!(!without_a_token, "it would kill another engine");
                    relay.failed_over(failovers, NodeId::from_bits(failovers.into()));
                    spoke = false;
                }
            }
            at = got.len() as u32;
            if ended {
                break;
            }
        }
        let undisturbed: Vec<u32> = (0..got.len() as u32).map(token).collect();
        prop_assert_eq!(got, undisturbed);
    }
}

#[test]
fn a_target_that_exceeds_max_tokens_is_abandoned() -> Result<(), pomona_common::id::IdError> {
    let mut relay = FailoverStream::new(request(3)?, 0, NodeId::from_bits(0));
    assert_matches!(relay.on_event(chunk(0, 2)), Next::Pass(_));
    assert_eq!(relay.on_event(chunk(2, 2)), Next::Move);
    assert_eq!(relay.rest().resume.len(), 2);
    Ok(())
}

#[test]
fn prompt_logprobs_are_not_repeated_after_failover() -> Result<(), pomona_common::id::IdError> {
    let asked = Request { prompt: [5, 6, 7, 8].into(), task: Task::Score, ..request(3)? };
    let scores = |position: u32, tokens: &[u32]| {
        let logprob = |token: &u32| TokenLogprob { logprob: -(*token as f32), top: Vec::new() };
        GenerationEvent::Prompt(Chunk {
            position,
            tokens: tokens.to_vec(),
            logprobs: tokens.iter().map(logprob).collect(),
        })
    };
    let mut relay = FailoverStream::new(asked, 0, NodeId::from_bits(0));
    assert_eq!(relay.on_event(scores(1, &[6, 7])), Next::Pass(scores(1, &[6, 7])));
    assert_eq!(relay.on_lost(), Next::Move);
    assert!(relay.rest().task == Task::Score);
    relay.failed_over(1, NodeId::from_bits(1));
    assert_eq!(relay.on_event(scores(1, &[6])), Next::Wait);
    assert_eq!(relay.on_event(scores(2, &[7, 8])), Next::Pass(scores(3, &[8])));
    assert!(relay.rest().task != Task::Score, "nobody else is asked again");
    let mut relay = FailoverStream::new(relay.rest().clone(), 0, NodeId::from_bits(0));
    assert_eq!(relay.on_event(scores(1, &[6])), Next::Wait, "nobody asked");
    Ok(())
}

#[test]
fn reuse_is_that_of_the_last_target_and_within_its_accounting() -> Result<(), pomona_common::id::IdError> {
    let reuse = |disk_tokens, accepted_tokens| Reuse {
        disk_tokens,
        drafted_tokens: 4,
        accepted_tokens,
        peer_tokens: 0,
    };
    let accounting = Accounting { cached_tokens: 2, ..Accounting::default() };
    let mut relay = FailoverStream::new(request(9)?, 0, NodeId::from_bits(0));
    assert_eq!(relay.on_event(GenerationEvent::Reuse(reuse(1, 1))), Next::Wait);
    relay.failed_over(1, NodeId::from_bits(1));
    assert_eq!(relay.reuse(&accounting), None);
    assert_eq!(relay.on_event(GenerationEvent::Reuse(reuse(9, 9))), Next::Wait);
    assert_eq!(relay.reuse(&accounting), Some(reuse(2, 4)));
    Ok(())
}

/// The stream of an encoding of two inputs.
fn encoding_stream() -> Result<FailoverStream<u8>, pomona_common::id::IdError> {
    let inputs = [1, 2].map(EncoderInput::single).into();
    let asked = Request { task: Task::Encode(Encoding { inputs }.into()), ..request(1)? };
    Ok(FailoverStream::new(asked, 0, NodeId::from_bits(0)))
}

fn vectors_of(values: &[f32]) -> GenerationEvent {
    GenerationEvent::Vectors(Vectors { width: 1, values: values.to_vec() })
}

#[test]
fn an_encoding_is_repeated_until_its_vectors_are_passed_on_once() -> Result<(), pomona_common::id::IdError> {
    let (mut stream, vectors) = (encoding_stream()?, vectors_of(&[0.5, 0.25]));
    assert_eq!(stream.on_lost(), Next::Move);
    assert!(stream.rest().task.encoding().is_some());
    stream.failed_over(1, NodeId::from_bits(1));
    assert_eq!(stream.on_event(vectors.clone()), Next::Pass(vectors.clone()));
    assert!(!stream.may_migrate());
    assert_eq!(stream.on_event(vectors), Next::Wait);
    let finished = GenerationEvent::Finished {
        reason: FinishReason::Stop,
        accounting: Accounting {
            prompt_tokens: 3,
            node: Some(NodeId::from_bits(1)),
            ..Accounting::default()
        },
    };
    assert_eq!(stream.on_lost(), Next::Last(finished));
    Ok(())
}

#[test]
fn a_target_without_valid_vectors_is_abandoned() -> Result<(), pomona_common::id::IdError> {
    let finished =
        GenerationEvent::Finished { reason: FinishReason::Stop, accounting: Accounting::default() };
    for event in [vectors_of(&[0.5]), vectors_of(&[0.5, f32::NAN]), chunk(0, 1), finished] {
        assert_eq!(encoding_stream()?.on_event(event.clone()), Next::Move, "{event:?}");
    }
    let mut chat = FailoverStream::new(request(5)?, 0, NodeId::from_bits(0));
    assert_eq!(chat.on_event(vectors_of(&[0.5])), Next::Move);
    Ok(())
}

#[test]
fn client_errors_are_passed_through() -> Result<(), pomona_common::id::IdError> {
    let mut relay = FailoverStream::new(request(5)?, 0, NodeId::from_bits(0));
    let failed = GenerationEvent::Failed(Failure::SlowReader);
    assert_eq!(relay.on_event(failed.clone()), Next::Last(failed));
    Ok(())
}

#[test]
fn progress_is_not_output_and_context_overflow_fails_over() -> Result<(), pomona_common::id::IdError> {
    let mut relay = FailoverStream::new(request(5)?, 0, NodeId::from_bits(0));
    assert_eq!(relay.on_event(GenerationEvent::Progress), Next::Pass(GenerationEvent::Progress));
    assert!(relay.is_silent());
    let exceeded = Failure::ContextExceeded { tokens: 3, context: 2 };
    assert_eq!(relay.on_event(GenerationEvent::Failed(exceeded)), Next::Move);
    Ok(())
}

fn long_generation() -> Result<Request, pomona_common::id::IdError> {
    Ok(Request { prompt: (0..limits::KV_TRANSFER_TOKENS as u32).collect(), ..request(9)? })
}

#[test]
fn the_node_of_the_last_token_is_the_kv_source_of_a_long_context() -> Result<(), pomona_common::id::IdError> {
    let [first, second, third] = [1, 2, 3].map(NodeId::from_bits);
    let mut stream = FailoverStream::new(long_generation()?, 0, first);
    assert_eq!(stream.rest().hints.kv_source, None);
    stream.on_event(chunk(0, 1));
    stream.failed_over(1, second);
    assert_eq!(stream.rest().hints.kv_source, Some(first), "the second has nothing yet");
    stream.on_event(chunk(1, 1));
    assert_eq!(stream.rest().hints.kv_source, Some(second));
    stream.forwarded_to(third);
    stream.on_event(chunk(2, 1));
    assert_eq!(stream.rest().hints.kv_source, Some(third));

    let mut short = FailoverStream::new(request(9)?, 0, first);
    short.on_event(chunk(0, 1));
    assert_eq!(short.rest().hints.kv_source, None);
    Ok(())
}

#[test]
fn a_warm_up_neither_fails_over_nor_migrates() -> Result<(), pomona_common::id::IdError> {
    let warm_up = Request { task: Task::WarmUp { max_tokens: 9 }, seek: Seek::Better, ..long_generation()? };
    let mut stream = FailoverStream::new(warm_up, 0, NodeId::from_bits(0));
    assert!(!stream.may_migrate());
    assert_eq!(stream.on_lost(), Next::Last(GenerationEvent::Failed(Failure::NodeLost)));
    Ok(())
}

#[test]
fn a_reported_loop_does_not_outlast_its_target() -> Result<(), pomona_common::id::IdError> {
    let mut stream = FailoverStream::new(request(9)?, 0, NodeId::from_bits(0));
    assert_eq!(stream.on_event(GenerationEvent::Looped { cycle_tokens: 4 }), Next::Wait);
    assert_eq!(stream.cycle_tokens(), Some(4));
    stream.failed_over(1, NodeId::from_bits(1));
    assert_eq!(stream.cycle_tokens(), None);
    Ok(())
}

#[test]
fn a_request_has_returned_only_at_a_target_that_it_has_left() -> Result<(), pomona_common::id::IdError> {
    let mut stream = FailoverStream::new(request(5)?, 0, NodeId::from_bits(0));
    for (target, has_returned) in [(1, false), (1, true), (0, true), (2, false)] {
        assert_eq!(stream.leave_parking(), Next::Move);
        stream.failed_over(target, NodeId::from_bits(7));
        assert_eq!(stream.has_returned(), has_returned, "{target}");
    }
    Ok(())
}

#[test]
fn a_parked_request_moves_a_bounded_number_of_times() -> Result<(), pomona_common::id::IdError> {
    let parked = GenerationEvent::Parked { behind: Some("other".parse()?) };
    let mut relay = FailoverStream::new(request(5)?, 0, NodeId::from_bits(0));
    for target in 1..=2 * MAX_FAILOVERS {
        relay.note_parking(&parked);
        assert!(relay.is_behind_model());
        assert_eq!(relay.leave_parking(), Next::Move);
        relay.failed_over(target, NodeId::from_bits(target.into()));
        assert!(!relay.is_behind_model());
    }

    relay.note_parking(&parked);
    relay.note_parking(&GenerationEvent::Granted);
    assert!(!relay.is_behind_model(), "it has a slot");
    assert_matches!(relay.leave_parking(), Next::Last(GenerationEvent::Failed(_)));
    Ok(())
}

#[test]
fn new_tokens_restore_the_failovers_unless_engines_died_under_the_answer()
-> Result<(), pomona_common::id::IdError> {
    let bystander = Failure::not_loaded(&"m".parse()?, "its engine restarts");
    for (failure, expected) in [(Failure::NodeLost, 9), (bystander, 9), (Failure::EngineLost, MAX_FAILOVERS)]
    {
        let mut stream = FailoverStream::new(request(99)?, 0, NodeId::from_bits(0));
        let moves = (0..9).take_while(|position| {
            stream.on_event(chunk(*position, 1));
            let next = stream.on_event(GenerationEvent::Failed(failure.clone()));
            stream.failed_over(0, NodeId::from_bits(0));
            next == Next::Move
        });
        assert_eq!(moves.count() as u32, expected, "{failure}");
    }
    Ok(())
}

#[test]
fn a_request_leaves_a_second_silent_engine_only_after_a_token() {
    let request = Request { max_tokens: 9, ..Request::new("m".parse().unwrap()) };
    let mut stream = FailoverStream::new(request, 1, NodeId::from_bits(1));
    assert!(stream.may_leave_silence());

    stream.leave_silence();
    stream.failed_over(2, NodeId::from_bits(2));
    assert!(!stream.may_leave_silence());

    stream.on_event(GenerationEvent::Chunk(Chunk { position: 0, tokens: vec![7], logprobs: Vec::new() }));
    assert!(stream.may_leave_silence());
}
