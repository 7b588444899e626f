//! Requests to and from 0.1.0 to 0.3.0, against frames that their own encoders wrote.

use std::error::Error;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol_versions::{OLDEST_PROTOCOL, PROTOCOL, STAGES_SINCE, VISION_SINCE};
use pomona_common::request::PromptImage;
use pomona_common::request::stage::Stage;
use pomona_common::{
    Class, EncoderInput, Encoding, Failure, Hints, KeyId, MachineRole, ModelDigests, NodeId, Pools, Request,
    RequestId, Sampling, Seek, Task, TextPrompt, TextRequest, hex, limits,
};
use pomona_wire::{decode_body, encode_for};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const GOLDENS: [(u16, &str, usize); 3] = [
    (13, include_str!("../golden/requests-0.1.0.txt"), 8),
    (17, include_str!("../golden/requests-0.2.0.txt"), 15),
    (21, include_str!("../golden/requests-0.3.0.txt"), 21),
];
const NODE: NodeId = NodeId::from_bits(4);

#[test]
fn frames_up_to_0_3_0_are_read_and_written_byte_for_byte() -> Outcome {
    for (protocol, file, frames) in GOLDENS {
        let lines: Vec<&str> = file.lines().skip(1).collect();
        assert_eq!(lines.len(), frames);
        for line in lines {
            let [message, name, golden] = line.split(' ').collect::<Vec<_>>()[..] else {
                return Err(line.into());
            };
            let frame = match message {
                "run" => round_trip(&StreamRequest::Run(Box::new(case(name)?)), protocol)?,
                "spill" => round_trip(&StreamRequest::Spill(Box::new(text(name == "body")?)), protocol)?,
                _ => round_trip(&legacy_start(case(name)?), protocol)?,
            };
            assert_eq!(hex::encode(frame), golden, "{protocol}: {message} {name}");
        }
    }
    Ok(())
}

#[test]
fn every_case_reaches_a_current_peer_and_engine_unchanged() -> Outcome {
    let (_, file, _) = GOLDENS[2];
    for name in file.lines().skip(1).filter_map(|line| line.split(' ').nth(1)) {
        let mut request = Box::new(case(name)?);
        request.hints.excluded = vec![NODE];
        round_trip(&StreamRequest::Run(request.clone()), PROTOCOL)?;
        round_trip(&EngineCommand::Start { sequence: 3, request }, PROTOCOL)?;
    }
    Ok(())
}

#[test]
fn a_release_gets_only_the_hints_that_it_knows() -> Outcome {
    let hints = Hints {
        boundaries: vec![2, 0, 1, 4, 2],
        kv_source: Some(NODE),
        loop_guard: true,
        excluded: vec![NODE],
        finish_within_ms: Some(900),
        ..Hints::default()
    };
    for protocol in OLDEST_PROTOCOL..=PROTOCOL {
        let sent = Request { hints: hints.clone(), ..case("generate")? };
        let read = received(sent, protocol)?.hints;
        let boundaries: &[u32] = if protocol >= 21 { &[1, 2] } else { &[] };
        assert_eq!(read.boundaries, boundaries, "{protocol}");
        assert_eq!(read.kv_source.is_some(), protocol >= 21, "{protocol}");
        assert_eq!(read.excluded.is_empty(), protocol < 24, "{protocol}");
        assert_eq!(read.finish_within_ms.is_none(), protocol < 24, "{protocol}");
    }
    Ok(())
}

#[test]
fn stop_tokens_decide_the_loop_guard_of_a_request_up_to_0_3_0() -> Outcome {
    for (stop_tokens, is_on) in [(vec![], true), (vec![2], false)] {
        let mut sent = case("generate")?;
        sent.stop_tokens = stop_tokens;
        sent.hints.loop_guard = is_on;
        for protocol in OLDEST_PROTOCOL..=PROTOCOL {
            let read = received(sent.clone(), protocol)?;
            assert_eq!(read.hints.loop_guard == is_on, protocol >= 24, "{protocol}");
        }
    }
    Ok(())
}

#[test]
fn a_warm_up_and_its_switch_seek_any_better_target_before_0_3() -> Outcome {
    for name in ["better", "warm_up", "switch"] {
        for protocol in OLDEST_PROTOCOL..21 {
            let read = received(case(name)?, protocol)?;
            assert_eq!((read.task, read.seek), (Task::Generate, Seek::Better));
        }
    }
    Ok(())
}

#[test]
fn a_warm_up_that_a_coordinator_up_to_0_3_0_passes_on_is_recognised() -> Outcome {
    let passed_on = Request { max_tokens: 2, ..case("generate")? };
    assert!(received(passed_on.clone(), 21)?.task.is_warm_up());
    let last_token = Request { seek: Seek::Better, ..passed_on };
    assert_eq!(received(last_token, 21)?.task, Task::Generate);
    Ok(())
}

#[test]
fn a_release_gets_no_need_that_it_lacks() -> Outcome {
    let needed_body = TextRequest { needs_body: true, ..text(true)? };
    for (request, since) in [
        (case("encode")?, 21),
        (case("grammar")?, 17),
        (case("score")?, 17),
        (forward(needed_body)?, 17),
        (with_body(r#"{"prompt":"a","suffix":"b"}"#)?, 21),
        (with_body(r#"{"prompt":"a","metadata":{"suffix":"b"}}"#)?, 13),
    ] {
        let message = StreamRequest::Run(Box::new(request));
        for protocol in OLDEST_PROTOCOL..=PROTOCOL {
            let failure = encode_for(&message, protocol).err().map(pomona_wire::WireError::into_failure);
            assert_eq!(failure.is_none(), protocol >= since, "{protocol}: {message:?}");
            assert!(failure.as_ref().is_none_or(Failure::is_retryable));
        }
    }
    Ok(())
}

#[test]
fn images_travel_packed_and_only_to_current_programs() -> Outcome {
    const FILE_BYTES: usize = 10_000;
    let mut request = base()?;
    request.images.push(PromptImage {
        start: 1,
        end: 2,
        width: 32,
        height: 32,
        file: vec![0xff; FILE_BYTES].into(),
    });
    assert_eq!(received(request.clone(), PROTOCOL)?, request);
    let start = legacy_start(request.clone());
    let run = StreamRequest::Run(Box::new(request));
    assert!(encode_for(&run, PROTOCOL)?.len() < FILE_BYTES + 1000);
    for protocol in OLDEST_PROTOCOL..VISION_SINCE {
        for refused in [encode_for(&run, protocol), encode_for(&start, protocol)] {
            let failure = refused.err().ok_or("it was sent")?.into_failure();
            assert!(failure.update_for_images().is_some(), "{protocol}: {failure}");
        }
    }
    Ok(())
}

#[test]
fn copies_and_stages_go_only_to_current_programs() -> Outcome {
    let stage = Stage { first_layer: 8, end_layer: 16, upstream: Some(NODE) };
    for (task, name) in [(Task::Copy { source: NODE }, "`copy`"), (Task::Stage(stage), "`stage`")] {
        let request = Request { task, ..base()? };
        assert_eq!(received(request.clone(), PROTOCOL)?, request);
        let start = legacy_start(request.clone());
        let run = StreamRequest::Run(Box::new(request));
        for protocol in OLDEST_PROTOCOL..STAGES_SINCE {
            for refused in [encode_for(&run, protocol), encode_for(&start, protocol)] {
                let failure = refused.err().ok_or("it was sent")?.into_failure();
                assert!(failure.to_string().contains(name), "{protocol}: {failure}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_whole_body_of_images_fits_a_frame_as_one_file_or_as_many() -> Outcome {
    for count in [1, 10_000] {
        let file = vec![0xff; limits::CHAT_BODY_BYTES / count];
        let image =
            PromptImage { start: 100_000, end: 100_008, width: 4096, height: 4096, file: file.into() };
        let mut request = base()?;
        request.prompt = vec![u32::MAX; 262_144].into();
        request.images = vec![image; count];
        // Not `assert_eq`, which would print the files.
        assert!(received(request.clone(), PROTOCOL)? == request, "{count}");
    }
    Ok(())
}

#[test]
fn a_release_gets_no_frame_beyond_its_limit() -> Outcome {
    for (bytes, protocol, is_sent) in [
        (3 << 20, 17, true),
        (5 << 20, 17, false),
        (limits::CHAT_BODY_BYTES, 21, true),
        (limits::CHAT_BODY_BYTES, PROTOCOL, true),
    ] {
        let request = with_body(&"a".repeat(bytes))?;
        let text = request.task.text().ok_or("no text")?.clone();
        for message in [StreamRequest::Spill(Box::new(text)), StreamRequest::Run(Box::new(request))] {
            assert_eq!(encode_for(&message, protocol).is_ok(), is_sent, "{bytes}");
        }
    }
    Ok(())
}

/// Returns the frame, after checking that it reads as the message.
fn round_trip<M: pomona_wire::Message + PartialEq + std::fmt::Debug>(
    message: &M,
    protocol: u16,
) -> Outcome<Vec<u8>> {
    let frame = encode_for(message, protocol)?;
    assert_eq!(&decode_body::<M>(&frame[4..])?, message, "{protocol}");
    Ok(frame)
}

fn received(request: Request, protocol: u16) -> Outcome<Request> {
    let frame = encode_for(&StreamRequest::Run(Box::new(request)), protocol)?;
    match decode_body(&frame[4..])? {
        StreamRequest::Run(request) => Ok(*request),
        other => Err(format!("{other:?}").into()),
    }
}

/// A start without the parts that nodes of 0.3.0 or older keep from their engines.
fn legacy_start(mut request: Request) -> EngineCommand {
    request.pools = Pools::default();
    request.hints.kv_source = None;
    request.hints.loop_guard = false;
    EngineCommand::Start { sequence: 300, request: Box::new(request) }
}

/// The request of a line of the golden files.
fn case(name: &str) -> Outcome<Request> {
    let mut request = base()?;
    if matches!(name, "pools" | "better" | "grammar") {
        request.pools = Pools::only([MachineRole::Rack]);
    }
    if matches!(name, "grammar" | "hints") {
        request.grammar = Some("g".into());
    }
    request.seek = match name {
        "better" | "better_text" => Seek::Better,
        "warm_up" | "switch" => Seek::At(NODE),
        _ => Seek::Any,
    };
    match name {
        "text" | "better_text" | "body" => request.task = Task::Forward(text(name == "body")?.into()),
        "score" => request.task = Task::Score,
        "warm_up" => request.task = Task::WarmUp { max_tokens: 90 },
        "hints" => {
            request.hints.boundaries = vec![1, 2];
            request.hints.kv_source = Some(NODE);
        }
        "encode" => {
            let inputs = vec![EncoderInput { tokens: 3, first_segment: 2 }];
            request.task = Task::Encode(Encoding { inputs }.into());
            request.resume.clear();
        }
        _ => {}
    }
    Ok(request)
}

/// Neighbouring fields differ, so that a change of their order shows.
fn base() -> Outcome<Request> {
    Ok(Request {
        id: RequestId::from_bits(7),
        choice: 1,
        digests: ModelDigests { weights: "w".into(), tokenizer: "t".into(), template: "c".into() },
        class: Class::Batch,
        prompt: [1, 300, 70_000].into(),
        resume: vec![8],
        max_tokens: 9,
        stop_tokens: vec![2],
        sampling: Sampling {
            temperature: 0.5,
            top_p: 0.25,
            top_k: 3,
            min_p: 0.125,
            repetition_penalty: 1.5,
            presence_penalty: 1.0,
            frequency_penalty: 2.0,
            logit_bias: vec![(4, -1.0)],
            seed: 11,
            top_logprobs: Some(2),
        },
        cache_salt: 6,
        hints: Hints { loop_guard: true, ..Hints::default() },
        ..Request::new("a/b".parse()?)
    })
}

fn text(has_body: bool) -> Outcome<TextRequest> {
    let prompt = TextPrompt::Chat(vec![("user".into(), "hi".into())]);
    Ok(TextRequest {
        seed: Some(5),
        stops: vec!["s".into()],
        key: Some(KeyId::from_bits(3)),
        top_p: 0.5,
        body: has_body.then(|| "{}".into()),
        ..TextRequest::new("a/b".parse()?, prompt, 9)
    })
}

fn with_body(body: &str) -> Outcome<Request> {
    forward(TextRequest { body: Some(body.into()), ..text(false)? })
}

fn forward(text: TextRequest) -> Outcome<Request> {
    Ok(Request { task: Task::Forward(text.into()), ..base()? })
}
