//! Golden bytes of messages, and bad frames.

use std::assert_matches;

use pomona_common::hex;
use pomona_common::protocol::admin::AdminFrame;
use pomona_common::protocol::blobs::BlobRequest;
use pomona_common::protocol::control::NodeMessage;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::{Accounting, Chunk, FinishReason};
use pomona_common::protocol::join::{JoinAnswer, JoinRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::weights::{Manifest, WeightsRequest};
use pomona_common::{
    Class, Failure, GenerationEvent, ModelDigests, NodeId, Request, RequestId, TokenId, Vectors, limits,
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

/// A change of these bytes needs a new number of the protocol.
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

/// Coordinators of different releases send each other this request.
#[test]
fn a_request_for_blobs_keeps_its_bytes() -> Result<(), WireError> {
    assert_eq!(hex::encode(encode(&StreamRequest::Blob(Box::new(BlobRequest::List)))?), "0400000003011102");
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
