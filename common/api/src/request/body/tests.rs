use std::assert_matches;
use std::io::Write;

use axum::http::HeaderValue;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use futures_util::stream;
use tokio::task::JoinSet;

use super::*;
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::size::ORDINARY;

const MIB: usize = 1024 * 1024;

fn budget() -> &'static Budget {
    Box::leak(Box::new(Budget::new()))
}

async fn read(budget: &'static Budget, body: Body) -> Result<usize, Failure> {
    let body = RequestBody::read_within(budget, &HeaderMap::new(), body).await;
    body.map(|body| body.len())
}

/// A body without a length that sends a MiB each `pause`, and may then stall.
fn chunked(mib: usize, pause: Duration, stalls: bool) -> Body {
    let parts = stream::repeat(Bytes::from(vec![b' '; MIB])).take(mib);
    let parts = parts.then(move |part| async move {
        tokio::time::sleep(pause).await;
        Ok::<_, std::io::Error>(part)
    });
    Body::from_stream(parts.chain(stream::pending().take(usize::from(stalls))))
}

#[tokio::test]
async fn compressed_bodies_are_read_within_the_limit() -> std::io::Result<()> {
    let read = async |encoding: &'static str, body: Vec<u8>| {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding));
        let body = RequestBody::read_within(budget(), &headers, Body::from(body)).await;
        body.map(|body| body.bytes)
    };
    let gzip = |text: &[u8]| -> std::io::Result<Vec<u8>> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text)?;
        encoder.finish()
    };
    let mut zlib = ZlibEncoder::new(Vec::new(), Compression::fast());
    zlib.write_all(b"{}")?;
    for (encoding, body) in
        [("identity", b"{}".to_vec()), ("GZIP", gzip(b"{}")?), ("deflate", zlib.finish()?)]
    {
        assert_eq!(read(encoding, body).await, Ok(b"{}".to_vec()), "{encoding}");
    }
    let bomb = gzip(&vec![b' '; MIB])?.repeat(33);
    for (encoding, body, code) in [
        ("gzip", bomb, InvalidCode::BodyTooLarge),
        ("gzip", b"{}".to_vec(), InvalidCode::InvalidValue),
        ("zstd", b"{}".to_vec(), InvalidCode::Unsupported),
    ] {
        let refused = read(encoding, body).await;
        assert_matches!(refused, Err(Failure::Invalid { code: found, .. }) if found == code);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn body_one_byte_over_the_limit_is_rejected() {
    let most = limits::CHAT_BODY_BYTES;
    assert_eq!(read(budget(), vec![b' '; most].into()).await, Ok(most));
    let announced = read(budget(), vec![b' '; most + 1].into()).await;
    assert_eq!(announced, Err(too_large("33554433")));
    let unannounced = read(budget(), chunked(140, Duration::ZERO, true)).await;
    let message = unannounced.unwrap_err().to_string();
    assert!(
        message
            .contains("at least 135266304 bytes, and the limit is 33554432: if the conversation has images"),
        "{message}"
    );
}

#[tokio::test(start_paused = true)]
async fn only_one_body_at_a_time_is_larger_for_its_images() {
    let budget = budget();
    let image = format!("{{\"url\":\"data:{}\"}},", "A".repeat(10 * MIB));
    let body = Bytes::from(format!("[{}0]", image.repeat(4)));
    let first = RequestBody::read_within(budget, &HeaderMap::new(), body.clone().into()).await.unwrap();
    assert_eq!(first.len() / MIB, 30);

    assert_matches!(read(budget, body.clone().into()).await, Err(Failure::Overloaded { .. }));
    assert_eq!(read(budget, vec![b' '; 8 * MIB].into()).await, Ok(8 * MIB));
    drop(first);
    assert!(read(budget, body.into()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn partial_bodies_filling_the_budget_do_not_deadlock() {
    let (budget, mut readers) = (budget(), JoinSet::new());
    for _ in 0..12 {
        readers.spawn(read(budget, chunked(16, Duration::from_millis(10), false)));
    }
    assert_eq!(readers.join_all().await, vec![Ok(16 * MIB); 12]);
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_are_evicted_only_under_memory_pressure() {
    let (budget, mut stalled) = (budget(), JoinSet::new());
    for _ in 0..4 {
        stalled.spawn(read(budget, chunked(31, Duration::ZERO, true)));
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    let began = Instant::now();
    assert_eq!(read(budget, vec![b' '; MIB].into()).await, Ok(MIB));
    assert_eq!(began.elapsed(), Duration::ZERO, "an ordinary body has its own tier");
    assert!(stalled.try_join_next().is_none());
    assert_eq!(read(budget, vec![b' '; 8 * MIB].into()).await, Ok(8 * MIB));
    assert!(began.elapsed() < STRIDE_TIME);
    let ends = stalled.join_all().await;
    assert!(ends.contains(&Err(too_slow())), "{ends:?}");
}

#[tokio::test(start_paused = true)]
async fn body_timeout_is_per_chunk() {
    let slow = read(budget(), chunked(20, Duration::from_secs(5), false)).await;
    assert_eq!(slow, Ok(20 * MIB));
    let silent = read(budget(), chunked(0, Duration::ZERO, true)).await;
    assert_eq!(silent, Err(Failure::TimedOut { limit_s: 60 }));
}

#[tokio::test(start_paused = true)]
async fn memory_lease_is_held_while_the_request_is_large() -> Result<(), Failure> {
    let budget = budget();
    let largest = Size {
        bytes: limits::CHAT_BODY_BYTES,
        values: limits::JSON_VALUES,
        containers: limits::JSON_CONTAINERS,
    };
    let request = |bytes: usize| CompletionRequest::new("m".into(), vec![Prompt::Text("a".repeat(bytes))]);
    let mut lease = budget.lease(largest).await?;
    budget.lease(ORDINARY).await?;
    lease.shrink_to(&request(3 * MIB));
    assert_matches!(budget.lease(largest).await, Err(Failure::Overloaded { .. }));
    budget.lease(Size { values: 1, ..largest }).await?;
    lease.shrink_to(&CompletionRequest { image_bytes: 3 * MIB, ..request(100) });
    assert!(budget.lease(largest).await.is_err(), "files of images count");
    lease.shrink_to(&request(MIB));
    budget.lease(largest).await.map(drop)
}

#[test]
fn echoed_fields_count_against_the_memory_budget() -> Result<(), Failure> {
    for (bytes, is_large) in [(MIB, false), (3 * MIB, true)] {
        let metadata = serde_json::json!({ "note": "a".repeat(bytes) });
        let body = serde_json::json!({ "model": "m", "input": "Hi", "metadata": metadata });
        let store = crate::access::response_store::CallerStore::default();
        let (request, mut format) = crate::protocols::responses::parse(body.to_string().as_bytes(), &store)?;
        assert_eq!(Size::of_request(&request).exceeds(ORDINARY), is_large);
        let kept = crate::pipeline::respond::Format::accept(&mut format);
        assert_eq!(kept.exceeds(ORDINARY), is_large);
    }
    Ok(())
}

#[tokio::test]
async fn a_short_body_that_may_expand_is_parsed_on_another_thread() -> Result<(), Failure> {
    for may_expand in [false, true] {
        let body = RequestBody::from("{}".to_owned()).expanding(may_expand);
        let (parser, _) = body.parse(|_| Ok(std::thread::current().id())).await?;
        assert_eq!(parser != std::thread::current().id(), may_expand);
    }
    Ok(())
}
