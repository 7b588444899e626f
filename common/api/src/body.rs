//! Bodies of requests: bounded in size and time, and without their compression.

use std::io::Read;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use futures_util::StreamExt;
use pomona_common::protocol::failure::InvalidCode;
use pomona_common::{Failure, limits};

/// Reads a body within its limits of size and time. What is over the size is read and dropped,
/// up to a bound: a client that is still writing would not see the answer.
pub(crate) async fn read_body(headers: &HeaderMap, body: Body) -> Result<Bytes, Failure> {
    let limit_s = limits::BODY_READ_TIMEOUT.as_secs();
    let read = async {
        let mut stream = body.into_data_stream();
        let mut bytes = Vec::new();
        let mut dropped = 0;
        while let Some(part) = stream.next().await {
            let Ok(part) = part else {
                return Err("the body is cut off".to_owned());
            };
            if bytes.len() + part.len() <= limits::CHAT_BODY_BYTES && dropped == 0 {
                bytes.extend_from_slice(&part);
                continue;
            }
            dropped += part.len();
            if dropped > limits::DRAIN_BYTES {
                break;
            }
        }
        if dropped > 0 {
            return Err(too_large());
        }
        Ok(Bytes::from(bytes))
    };
    let read = tokio::time::timeout(limits::BODY_READ_TIMEOUT, read).await;
    let read = read
        .map_err(|_| Failure::TimedOut { limit_s })?
        .map_err(|message| Failure::invalid("", InvalidCode::BodyTooLarge, message))?;
    decoded(headers, read)
}

/// The body without its compression.
fn decoded(headers: &HeaderMap, body: Bytes) -> Result<Bytes, Failure> {
    let encoding = headers.get(header::CONTENT_ENCODING);
    let encoding = encoding.map_or("", |encoding| encoding.to_str().unwrap_or("?"));
    let mut plain = Vec::new();
    let most = limits::CHAT_BODY_BYTES as u64;
    let read = match encoding.to_ascii_lowercase().as_str() {
        "" | "identity" => return Ok(body),
        "gzip" | "x-gzip" => MultiGzDecoder::new(&*body).take(most + 1).read_to_end(&mut plain),
        "deflate" => ZlibDecoder::new(&*body).take(most + 1).read_to_end(&mut plain),
        _ => {
            let text = "the body may be compressed by gzip or deflate, or not at all";
            return Err(Failure::invalid(
                "content-encoding",
                InvalidCode::Unsupported,
                text,
            ));
        }
    };
    if read.is_err() {
        let text = format!("the body is not what `content-encoding: {encoding}` says");
        return Err(Failure::invalid(
            "content-encoding",
            InvalidCode::InvalidValue,
            text,
        ));
    }
    if plain.len() as u64 > most {
        return Err(Failure::invalid("", InvalidCode::BodyTooLarge, too_large()));
    }
    Ok(plain.into())
}

fn too_large() -> String {
    format!("the body is larger than {} bytes", limits::CHAT_BODY_BYTES)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::{GzEncoder, ZlibEncoder};

    use axum::http::HeaderValue;

    use super::*;

    async fn read(encoding: &'static str, body: Vec<u8>) -> Result<Bytes, Failure> {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding));
        read_body(&headers, Body::from(body)).await
    }

    #[tokio::test]
    async fn compressed_bodies_are_read_within_the_limit() -> std::io::Result<()> {
        let gzip = |text: &[u8]| -> std::io::Result<Vec<u8>> {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(text)?;
            encoder.finish()
        };
        let mut zlib = ZlibEncoder::new(Vec::new(), Compression::fast());
        zlib.write_all(b"{}")?;
        for (encoding, body) in [
            ("identity", b"{}".to_vec()),
            ("GZIP", gzip(b"{}")?),
            ("deflate", zlib.finish()?),
        ] {
            assert_eq!(
                read(encoding, body).await.ok().as_deref(),
                Some(&b"{}"[..]),
                "{encoding}"
            );
        }
        let bomb = gzip(&vec![b' '; limits::CHAT_BODY_BYTES + 1])?;
        for (encoding, body, code) in [
            ("gzip", bomb, InvalidCode::BodyTooLarge),
            ("gzip", b"{}".to_vec(), InvalidCode::InvalidValue),
            ("zstd", b"{}".to_vec(), InvalidCode::Unsupported),
        ] {
            let refused = read(encoding, body).await;
            assert!(matches!(refused, Err(Failure::Invalid { code: found, .. }) if found == code));
        }
        Ok(())
    }
}
