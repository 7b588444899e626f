//! Bodies of requests: bounded in size, time and total memory, and without their compression.

mod budget;
mod held;
pub(crate) mod old_images;
#[cfg(test)]
mod tests;

use std::io::Read;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::{HeaderMap, header};
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use futures_util::StreamExt;
use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, limits};
use tokio::time::{Instant, timeout};

use crate::request::lanes::LANES;
use crate::request::size::Size;
pub(crate) use budget::Lease;
use budget::{Arrival, BUDGET, Budget, SHORT_BYTES};

/// A sender gets `STRIDE_TIME` for each stride. If it takes longer while others wait for memory, it is refused.
const STRIDE_BYTES: usize = 512 * 1024;
const STRIDE_TIME: Duration = Duration::from_secs(3);
/// Interval in which a silent sender's time is checked. A refused one is not waited for any longer.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longest time for dropping the rest of a refused body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Clients send all images of a conversation again in every turn, and little else gets that large.
pub(crate) const TOO_LARGE_REMEDY: &str =
    "if the conversation has images, scale them down, leave out earlier ones, or begin a new conversation";

/// A complete, plain body.
#[derive(Debug)]
pub(crate) struct RequestBody {
    bytes: Vec<u8>,
    arrival: Arrival,
    budget: &'static Budget,
    /// Whether parsing may take long although the body is short.
    may_expand: bool,
}

impl RequestBody {
    /// Reads a body. The rest of a refused one is dropped, up to a bound: a client that is still writing would not
    /// see the answer.
    pub(crate) async fn read(headers: &HeaderMap, body: Body) -> Result<Self, Failure> {
        Self::read_within(&BUDGET, headers, body).await
    }

    async fn read_within(budget: &'static Budget, headers: &HeaderMap, body: Body) -> Result<Self, Failure> {
        let length = body.size_hint().exact().map(|length| length as usize);
        let mut stream = body.into_data_stream();
        let encoding = headers.get(header::CONTENT_ENCODING);
        let encoding = encoding.map_or("", |encoding| encoding.to_str().unwrap_or("?"));
        let encoding = encoding.to_ascii_lowercase();
        let is_plain = matches!(encoding.as_str(), "" | "identity");
        // Only the plain form of a body may be larger for its images.
        let most = if is_plain { limits::BODY_WITH_IMAGES_BYTES } else { limits::CHAT_BODY_BYTES };
        if let Some(length) = length.filter(|length| *length > most) {
            // Reading would invite a client that waits for `100 Continue`.
            if !headers.contains_key(header::EXPECT) {
                drain(&mut stream).await;
            }
            return Err(too_large(&length.to_string()));
        }
        let body = Self {
            bytes: Vec::new(),
            arrival: budget.arrival(length.filter(|_| is_plain)),
            budget,
            may_expand: false,
        };
        match body.receive(&mut stream, most).await {
            Ok(body) if is_plain => body.without_old_images().await,
            Ok(body) => body.inflate(&encoding).await?.without_old_images().await,
            Err(failure) => {
                drain(&mut stream).await;
                Err(failure)
            }
        }
    }

    async fn receive(mut self, stream: &mut BodyDataStream, most: usize) -> Result<Self, Failure> {
        // Only the sender's time counts, not waits for memory.
        let (mut spent, mut stride_began) = (Duration::ZERO, Duration::ZERO);
        loop {
            let (began, strides) = (Instant::now(), self.bytes.len() / STRIDE_BYTES);
            let next = timeout(POLL_INTERVAL, stream.next()).await;
            spent += began.elapsed();
            match next {
                Ok(None) => return Ok(self),
                Ok(Some(Ok(part))) => self.append(&part, most).await?,
                Ok(Some(Err(_))) => {
                    return Err(Failure::invalid(
                        "",
                        InvalidCode::InvalidJson,
                        "the request body is truncated",
                    ));
                }
                Err(_) => {}
            }
            let limit = limits::BODY_READ_TIMEOUT + STRIDE_TIME * strides as u32;
            if self.bytes.len() / STRIDE_BYTES > strides {
                stride_began = spent;
            } else if spent > limit {
                let limit_s = limit.as_secs();
                return Err(Failure::TimedOut { limit_s });
            } else if spent - stride_began > STRIDE_TIME && self.arrival.blocks_others() {
                return Err(too_slow());
            }
        }
    }

    async fn append(&mut self, part: &[u8], most: usize) -> Result<(), Failure> {
        let length = self.bytes.len() + part.len();
        if length > most {
            return Err(too_large(&format!("at least {length}")));
        }

        if length > limits::CHAT_BODY_BYTES {
            self.arrival.oversize().await?;
            self.bytes.reserve_exact(most - self.bytes.len());
        } else {
            self.arrival.grow(part.len()).await?;
        }
        self.bytes.extend_from_slice(part);
        Ok(())
    }

    async fn without_old_images(mut self) -> Result<Self, Failure> {
        let length = self.len();
        if length <= limits::CHAT_BODY_BYTES {
            return Ok(self);
        }

        let shrink = move || old_images::leave_out(&mut self.bytes, limits::CHAT_BODY_BYTES).then_some(self);
        LANES.parse(length, shrink).await?.ok_or_else(|| too_large(&length.to_string()))
    }

    async fn inflate(mut self, encoding: &str) -> Result<Self, Failure> {
        let invalid = |code, text: &str| Failure::invalid("content-encoding", code, text);
        let compressed = std::mem::take(&mut self.bytes);
        let mut decoder: Box<dyn Read + Send + '_> = match encoding {
            "gzip" | "x-gzip" => Box::new(MultiGzDecoder::new(compressed.as_slice())),
            "deflate" => Box::new(ZlibDecoder::new(compressed.as_slice())),
            _ => {
                let text = "unsupported content encoding: use gzip, deflate or none";
                return Err(invalid(InvalidCode::Unsupported, text));
            }
        };
        let mut part = vec![0; SHORT_BYTES];
        loop {
            let Ok(length) = decoder.read(&mut part) else {
                let text = format!("the body does not decode as `content-encoding: {encoding}`");
                return Err(invalid(InvalidCode::InvalidValue, &text));
            };
            if length == 0 {
                return Ok(self);
            }
            self.append(&part[..length], limits::BODY_WITH_IMAGES_BYTES).await?;
            tokio::task::yield_now().await;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The bytes, unless there are more than `most`.
    pub(crate) fn peek(&self, most: usize) -> Option<&[u8]> {
        (self.len() <= most).then_some(self.bytes.as_slice())
    }

    /// Marks a body that may refer to stored items, so that it is never parsed on an async worker.
    pub(crate) fn expanding(self, may_expand: bool) -> Self {
        Self { may_expand, ..self }
    }

    /// Parses the body once there is memory for the result, and unless it is short, on a thread for its size.
    pub(crate) async fn parse<T: Send + 'static>(
        self,
        parse: impl FnOnce(&[u8]) -> Result<T, Failure> + Send + 'static,
    ) -> Result<(T, Lease), Failure> {
        let length = self.len();
        if length <= SHORT_BYTES {
            Size::of_body(&self.bytes)?;
            let parsed = if self.may_expand {
                LANES.parse(length, move || parse(&self.bytes)).await?
            } else {
                parse(&self.bytes)
            };
            return Ok((parsed?, Lease::default()));
        }
        let measure = move || Size::of_body(&self.bytes).map(|size| (self, size));
        let (body, size) = LANES.parse(length, measure).await??;
        let lease = body.budget.lease(size).await?;
        // The thread goes on when its client leaves, so it holds the memory.
        let parse = move || {
            let parsed = parse(&body.bytes);
            drop(body);
            parsed.map(|parsed| (parsed, lease))
        };
        LANES.parse(length, parse).await?
    }
}

#[cfg(test)]
impl From<String> for RequestBody {
    fn from(text: String) -> Self {
        Self {
            bytes: text.into_bytes(),
            arrival: BUDGET.arrival(Some(0)),
            budget: &BUDGET,
            may_expand: false,
        }
    }
}

/// Applies the limits on bytes and JSON values to a body that is in memory.
pub(crate) fn check_size(body: &[u8]) -> Result<(), Failure> {
    if body.len() > limits::CHAT_BODY_BYTES {
        return Err(too_large(&body.len().to_string()));
    }
    Size::of_body(body).map(drop)
}

/// The body of a request that needs no key; empty if it is too large or too slow.
pub(crate) async fn read_small(body: Body) -> bytes::Bytes {
    let read = axum::body::to_bytes(body, limits::ADMIN_BODY_BYTES);
    let read = timeout(limits::BODY_READ_TIMEOUT, read).await;
    read.ok().and_then(Result::ok).unwrap_or_default()
}

async fn drain(stream: &mut BodyDataStream) {
    let (mut dropped, deadline) = (0, Instant::now() + DRAIN_TIMEOUT);
    while dropped <= limits::DRAIN_BYTES
        && Instant::now() < deadline
        && let Ok(Some(Ok(part))) = timeout(POLL_INTERVAL, stream.next()).await
    {
        dropped += part.len();
    }
}

fn too_large(length: &str) -> Failure {
    let message = format!(
        "the body has {length} bytes, and the limit is {}: {TOO_LARGE_REMEDY}",
        limits::CHAT_BODY_BYTES
    );
    Failure::invalid("", InvalidCode::BodyTooLarge, message)
}

fn too_slow() -> Failure {
    let (kib, seconds) = (STRIDE_BYTES / 1024, STRIDE_TIME.as_secs());
    Failure::Overloaded {
        detail: format!(
            "less than {kib} KiB of the body arrived in {seconds} s, while other requests wait for buffer space"
        ),
        retry_after_s: seconds as u32,
    }
}
