//! Golden bytes of messages, and bad frames.

use std::assert_matches;
use std::collections::BTreeMap;

use pomona_common::hex;
use pomona_common::machine::capacity::{EngineCapacity, MemoryBudget, NodeCapacity};
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds, Staging};
use pomona_common::protocol::admin::AdminFrame;
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::{Accounting, Chunk, FinishReason};
use pomona_common::protocol::join::{JoinAnswer, JoinRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::weights::{Manifest, WeightsRequest};
use pomona_common::vision::{VisionFamily, VisionSpec};
use pomona_common::{
    Class, Failure, GenerationEvent, ModelDigests, NodeId, Request, RequestId, SamplingDefaults, TokenId,
    Vectors, limits,
};
use pomona_wire::{HEADER_BYTES, Message, WireError, decode_body, encode, read_from, write_to};

fn request() -> Result<Request, pomona_common::id::IdError> {
    Ok(Request {
        id: RequestId::from_bits(7),
        digests: ModelDigests { weights: "w".into(), tokenizer: "t".into(), template: "c".into() },
        class: Class::Batch,
        prompt: [1, 300, 70_000].into(),
        max_tokens: 9,
        stop_tokens: vec![2],
        ..Request::new("a/b".parse()?)
    })
}

/// Released bytes: they must decode for ever. A change here is a new version.
#[test]
fn golden_frames_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let chunk = GenerationEvent::Chunk(Chunk { position: 3, tokens: vec![5, 251, 70_000], logprobs: vec![] });
    let golden = "0f0000000401010303 05fbfb00fc7011010000".replace(' ', "");
    assert_eq!(hex::encode(encode(&chunk)?), golden);
    let join = JoinRequest {
        token: TokenId::from_bits(1),
        node: NodeId::from_bits(2),
        name: "mini".into(),
        public_key: vec![4, 5],
        proof: [6; 32],
        signature: vec![7],
    };
    assert_eq!(hex::encode(encode(&join)?), include_str!("../golden/join.hex").trim());
    let admitted = JoinAnswer::Admitted {
        certificate: "pem".into(),
        coordinators: vec![([10, 0, 0, 1], 7712).into()],
        approved: true,
    };
    let golden = "1100000009010003 70656d01000a000001fb201e01".replace(' ', "");
    assert_eq!(hex::encode(encode(&admitted)?), golden);
    Ok(())
}

#[test]
fn golden_frames_of_protocol_18_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    assert_eq!(hex::encode(encode(&GenerationEvent::Progress)?), "0300000004010a");
    let exceeded = GenerationEvent::Failed(Failure::ContextExceeded { tokens: 9, context: 8 });
    assert_eq!(hex::encode(encode(&exceeded)?), "060000000401030b0908");
    let contexts = BTreeMap::from([("m".parse()?, 8)]);
    let largest = CoordinatorMessage::Contexts(contexts.clone());
    assert_eq!(hex::encode(encode(&largest)?), "0700000002011501016d08");
    let capacity = NodeMessage::Capacity(Box::new(NodeCapacity {
        is_automatic: true,
        gpu_limit: Some(5),
        engine: Some(EngineCapacity {
            budget: MemoryBudget { kv: 1, scratch: 2 },
            gpu_limit: None,
            cached: 3,
            peak: 4,
            contexts,
        }),
    }));
    assert_eq!(hex::encode(encode(&capacity)?), "1000000001020e01010501010200030401016d08");
    Ok(())
}

#[test]
fn golden_frames_of_protocol_26_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let speed = ModelSpeed {
        prefill_ns_per_token: Some(2),
        context_unit: 3,
        decode_ns_per_token: None,
        staging: Some(Staging { layers: 4, kv_bytes_per_token: 5, activation_bytes_per_token: 6, layout: 7 }),
    };
    let speeds = ModelSpeeds::from([("m".parse()?, speed)]);
    let message = NodeMessage::ModelSpeeds(speeds.clone());
    assert_eq!(hex::encode(encode(&message)?), "0f00000001021201016d010203000104050607");
    assert_eq!(hex::encode(encode(&EngineEvent::Speeds(speeds))?), "0f00000007010d01016d010203000104050607");
    assert_eq!(hex::encode(encode(&GenerationEvent::AwaitsStages)?), "0300000004010e");
    let fetch = EngineCommand::FetchStages { sequence: 9, sockets: vec!["a".into()] };
    for (command, golden) in [
        (EngineCommand::ReportSpeeds, "03000000060118"),
        (fetch, "0700000006011909010161"),
        (EngineCommand::AgentPace(20), "0400000006011a14"),
    ] {
        let frame = encode(&command)?;
        assert_eq!(hex::encode(&frame), golden);
        assert_eq!(decode_body::<EngineCommand>(&frame[4..])?, command);
    }
    Ok(())
}

#[test]
fn golden_frames_of_protocol_25_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let request = StreamRequest::FetchVision("m".parse()?);
    let frame = encode(&request)?;
    assert_eq!(hex::encode(&frame), "05000000030114016d");
    assert_eq!(decode_body::<StreamRequest>(&frame[4..])?, request);
    let engine = NodeMessage::EngineProtocol(21);
    assert_eq!(hex::encode(encode(&engine)?), "0400000001021115");
    let spec = VisionSpec { family: VisionFamily::Gemma3 { side: 56, tokens: 16 }, image_token: 7 };
    for (vision, golden) in [(None, "0400000010010000"), (Some(spec), "080000001001000102381007")] {
        let vision: Result<_, Failure> = Ok(vision);
        let frame = encode(&vision)?;
        assert_eq!(hex::encode(&frame), golden);
        assert_eq!(decode_body::<Result<Option<VisionSpec>, Failure>>(&frame[4..])?, vision);
    }
    Ok(())
}

#[test]
fn golden_frames_of_protocol_19_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let request = StreamRequest::FetchSampling("m".parse()?);
    assert_eq!(hex::encode(encode(&request)?), "0500000003010b016d");
    let mut defaults = SamplingDefaults::default();
    defaults.set("top_k", 2.0)?;
    let values = "0105746f705f6b0000000000000040";
    let mut frame = encode(&defaults)?;
    assert_eq!(hex::encode(&frame), format!("110000000e01{values}"));
    assert_eq!(decode_body::<SamplingDefaults>(&frame[4..])?, defaults);
    let overrides = CoordinatorMessage::Sampling(Box::new(pomona_common::SamplingOverrides {
        version: 3,
        models: BTreeMap::from([("m".parse()?, defaults)]),
        efforts: BTreeMap::new(),
    }));
    assert_eq!(hex::encode(encode(&overrides)?), format!("160000000201160301016d{values}"));
    // The sign of `top_k`: a peer's values are checked as they are read.
    *frame.last_mut().ok_or("empty frame")? |= 0x80;
    assert!(decode_body::<SamplingDefaults>(&frame[4..]).is_err());
    Ok(())
}

#[test]
fn golden_frames_of_protocol_20_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let request = StreamRequest::Admin(Box::new(pomona_common::protocol::admin::AdminCall {
        method: "PUT".into(),
        path: "/a".into(),
        body: vec![7],
        last_event_id: None,
    }));
    assert_eq!(hex::encode(encode(&request)?), "0d00000003010c03505554022f61010700");
    let head = AdminFrame::Head { status: 200, content_type: "t".into() };
    for (frame, golden) in [
        (AdminFrame::Ready, "030000000f0100"),
        (AdminFrame::Proceed, "030000000f0101"),
        (head, "060000000f0102c80174"),
        (AdminFrame::Data(vec![7]), "050000000f01030107"),
    ] {
        assert_eq!(hex::encode(encode(&frame)?), golden);
    }
    Ok(())
}

#[test]
fn golden_frames_of_protocol_21_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let vectors = GenerationEvent::Vectors(Vectors { width: 1, values: vec![1.0] });
    assert_eq!(hex::encode(encode(&vectors)?), "0900000004010b01010000803f");
    Ok(())
}

#[test]
fn golden_frames_of_reuse_still_decode() -> Result<(), Box<dyn std::error::Error>> {
    let reuse = GenerationEvent::Reuse(pomona_common::Reuse {
        disk_tokens: 1,
        drafted_tokens: 3,
        accepted_tokens: 2,
        peer_tokens: 4,
    });
    assert_eq!(hex::encode(encode(&reuse)?), "0700000004010c01030204");
    assert!(hex::encode(encode(&EngineCommand::Speculation(true))?).ends_with("1001"));
    Ok(())
}

#[test]
fn the_largest_vectors_fit_one_frame() -> Result<(), WireError> {
    let event = GenerationEvent::Vectors(Vectors {
        width: limits::VECTOR_WIDTH,
        values: vec![0.5; limits::ENCODING_INPUTS * limits::VECTOR_WIDTH as usize],
    });
    assert!(decode_body::<GenerationEvent>(&encode(&event)?[4..])? == event);
    let sequence = u64::MAX;
    encode(&EngineEvent::Sequence { sequence, event }).map(drop)
}

#[test]
fn frames_round_trip() -> Result<(), Box<dyn std::error::Error>> {
    let events = [
        GenerationEvent::Granted,
        GenerationEvent::Finished { reason: FinishReason::Length, accounting: Accounting::default() },
        GenerationEvent::Failed(Failure::EngineLost),
    ];
    let mut pipe = Vec::new();
    for event in &events {
        write_to(&mut pipe, event)?;
    }
    let mut reader = pipe.as_slice();
    for event in &events {
        assert_eq!(read_from::<GenerationEvent>(&mut reader)?.as_ref(), Some(event));
    }
    assert!(read_from::<GenerationEvent>(&mut reader)?.is_none());
    Ok(())
}

#[test]
fn truncated_or_corrupt_frames_are_typed_errors() -> Result<(), Box<dyn std::error::Error>> {
    let frame = encode(&StreamRequest::Run(Box::new(request()?)))?;
    for len in 1..frame.len() {
        let mut reader = &frame[..len];
        assert!(read_from::<StreamRequest>(&mut reader).is_err(), "{len}");
    }
    for at in 0..HEADER_BYTES {
        let mut bad = frame.clone();
        bad[at] ^= 0x80;
        assert!(read_from::<StreamRequest>(&mut bad.as_slice()).is_err(), "{at}");
    }
    Ok(())
}

#[test]
fn a_length_over_the_limit_is_refused_before_anything_is_allocated() {
    let frame = [0xff, 0xff, 0xff, 0x7f, 1, 1];
    let read = read_from::<NodeMessage>(&mut frame.as_slice());
    assert_matches!(read, Err(WireError::TooLong { .. }));
}

#[test]
fn random_payloads_never_panic() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for _ in 0..20_000 {
        let mut body = vec![0; 2 + (state % 60) as usize];
        for byte in &mut body {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            *byte = state as u8;
        }
        for kind in 1..=11 {
            body[0] = kind;
            body[1] = if kind == NodeMessage::KIND { NodeMessage::VERSION } else { 1 };
            let _ = decode_body::<NodeMessage>(&body);
            let _ = decode_body::<StreamRequest>(&body);
            let _ = decode_body::<EngineCommand>(&body);
            let _ = decode_body::<EngineEvent>(&body);
            let _ = decode_body::<JoinRequest>(&body);
            let _ = decode_body::<JoinAnswer>(&body);
            let _ = decode_body::<WeightsRequest>(&body);
            let _ = decode_body::<Manifest>(&body);
        }
    }
}
