//! Reads request bodies as they arrive, within their limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::{Stream, StreamExt, stream};
use multer::{Field, Multipart};
use pomona_api::fields;
use pomona_common::limits;
use serde_json::{Map, Value};

use super::error::Error;
use super::parameters;
use crate::batches::blobs::BlobWriter;

/// Name of a file that was sent without one.
const DEFAULT_NAME: &str = "batch.jsonl";

/// Receives the bytes of an upload.
pub(super) trait Sink: Send {
    fn put(&mut self, bytes: &[u8]) -> impl Future<Output = Result<(), Error>> + Send;
}

impl Sink for BlobWriter {
    async fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        Ok(self.append(bytes).await?)
    }
}

impl Sink for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) -> impl Future<Output = Result<(), Error>> + Send {
        self.extend_from_slice(bytes);
        std::future::ready(Ok(()))
    }
}

/// The most bytes of a body or a file, and the remedy for more.
#[derive(Debug, Clone, Copy)]
pub(super) struct SizeLimit {
    pub(super) bytes: u64,
    pub(super) remedy: &'static str,
}

impl SizeLimit {
    pub(super) fn check(self, bytes: u64) -> Result<(), Error> {
        if bytes <= self.bytes {
            return Ok(());
        }
        let (mib, remedy) = (self.bytes >> 20, self.remedy);
        Err(Error::too_large(format!("the limit is {mib} MiB: {remedy}")))
    }
}

/// Returns the announced length of a body, or 0. Refuses a compressed one, whose real size is unknown.
pub(super) fn announced_bytes(headers: &HeaderMap) -> Result<u64, Error> {
    let encoding = headers.get(header::CONTENT_ENCODING);
    if encoding.is_some_and(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity")) {
        let message = "this route takes no compressed body: send it without a content encoding";
        return Err(fields::unsupported("content-encoding", message).into());
    }
    let length = headers.get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    Ok(length.unwrap_or(0))
}

/// Copies a whole body.
pub(super) async fn read_body(body: Body, limit: SizeLimit, sink: &mut impl Sink) -> Result<(), Error> {
    let (mut chunks, mut bytes) = (body.into_data_stream(), 0_u64);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| incomplete())?;
        bytes += chunk.len() as u64;
        limit.check(bytes)?;
        sink.put(&chunk).await?;
    }
    Ok(())
}

/// The form of `POST /v1/files`, without the file's content.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Form {
    pub(super) name: String,
    pub(super) expires_after_s: Option<u64>,
}

/// Reads a multipart form with its fields in any order, and copies its file.
pub(super) async fn read_form(
    headers: &HeaderMap,
    body: Body,
    limit: SizeLimit,
    sink: &mut impl Sink,
) -> Result<Form, Error> {
    let content_type = headers.get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let boundary = multer::parse_boundary(content_type.unwrap_or_default()).map_err(form_error)?;
    let buffered = Arc::new(AtomicUsize::new(0));
    let mut parts = Multipart::new(bounded(body, buffered.clone()), boundary);
    let (mut name, mut texts) = (None, Map::new());
    while let Some(field) = parts.next_field().await.map_err(form_error)? {
        let key = field.name().unwrap_or_default().to_owned();
        if key != "file" {
            let text = field.text().await.map_err(form_error)?;
            if key == "purpose" {
                // The SDKs send it first, which spares them the upload.
                parameters::check_purpose(&text)?;
            }
            texts.insert(key, Value::from(text));
        } else if name.is_none() {
            let sent = field.file_name().filter(|name| !name.is_empty());
            let sent = sent.unwrap_or(DEFAULT_NAME);
            name = Some(encoded_word(sent).unwrap_or_else(|| sent.to_owned()));
            copy_file(field, &buffered, limit, sink).await?;
        } else {
            return Err(fields::out_of_range("file", "sent once: upload each file by itself").into());
        }
    }
    Ok(Form {
        name: name.ok_or_else(|| fields::missing("file"))?,
        expires_after_s: parameters::upload_lifetime_s(&texts)?,
    })
}

/// .NET, and so PowerShell, sends a name beyond ASCII as mail headers have it (RFC 2047).
fn encoded_word(name: &str) -> Option<String> {
    let digits = name.strip_prefix("=?utf-8?B?")?.strip_suffix("?=")?;
    String::from_utf8(STANDARD.decode(digits).ok()?).ok()
}

async fn copy_file(
    mut field: Field<'static>,
    buffered: &AtomicUsize,
    limit: SizeLimit,
    sink: &mut impl Sink,
) -> Result<(), Error> {
    let mut bytes = 0;
    while let Some(chunk) = field.chunk().await.map_err(form_error)? {
        buffered.fetch_sub(chunk.len(), Ordering::Relaxed);
        bytes += chunk.len() as u64;
        limit.check(bytes)?;
        sink.put(&chunk).await?;
    }
    if bytes == 0 {
        return Err(fields::out_of_range("file", "a file with one request per line, but it is empty").into());
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("the body was cut")]
    Cut,
    #[error("it has too much data outside the field `file`")]
    Oversized,
}

/// Feeds the parser, which buffers all that is ready and all that precedes a boundary. `buffered` counts the bytes
/// that have not left it as the file's content.
fn bounded(body: Body, buffered: Arc<AtomicUsize>) -> impl Stream<Item = Result<Bytes, StreamError>> + Send {
    let start = (body.into_data_stream(), buffered);
    stream::unfold(start, |(mut chunks, buffered)| async move {
        // Makes the parser pass each chunk on before it takes the next.
        tokio::task::yield_now().await;
        let chunk = chunks.next().await?.map_err(|_| StreamError::Cut);
        let chunk = chunk.and_then(|chunk| {
            let before = buffered.fetch_add(chunk.len(), Ordering::Relaxed);
            let fits = before <= limits::BATCH_FORM_BYTES;
            fits.then_some(chunk).ok_or(StreamError::Oversized)
        });
        Some((chunk, (chunks, buffered)))
    })
}

fn form_error(error: multer::Error) -> Error {
    let cause = match error {
        multer::Error::StreamReadFailed(cause) => match cause.downcast::<multer::Error>() {
            Ok(nested) => return form_error(*nested),
            Err(cause) if matches!(cause.downcast_ref::<StreamError>(), Some(StreamError::Cut)) => {
                return incomplete();
            }
            Err(cause) => cause.to_string(),
        },
        multer::Error::IncompleteFieldData { .. } => return incomplete(),
        other => other.to_string(),
    };
    let message = format!(
        "the body is not a valid multipart form ({cause}): send it as `curl -F purpose=batch -F file=@FILE` does"
    );
    Error::new(StatusCode::BAD_REQUEST, "invalid_form", message)
}

fn incomplete() -> Error {
    let message = "the upload was cut or stalled, and nothing was stored: send it again";
    Error::new(StatusCode::BAD_REQUEST, "incomplete_upload", message)
}

#[cfg(test)]
mod tests {
    use std::io;

    use axum::http::HeaderValue;

    use super::*;

    const LIMIT: SizeLimit = SizeLimit { bytes: 4 << 20, remedy: "split it" };
    const END: &str = "--edge--\r\n";

    fn text(name: &str, value: &str) -> String {
        format!("--edge\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    }

    fn file(content: &str) -> String {
        text("file\"; filename=\"nächte.jsonl", content)
    }

    /// A body whose chunks are all ready at once, as from a fast sender.
    fn body(content: &str, chunk_bytes: usize, is_cut: bool) -> Body {
        let chunks = content.as_bytes().chunks(chunk_bytes).map(|chunk| Ok(chunk.to_vec()));
        let cut = is_cut.then(|| Err(io::Error::other("cut")));
        Body::from_stream(stream::iter(chunks.chain(cut).collect::<Vec<_>>()))
    }

    async fn read(body: Body) -> Result<(Form, Vec<u8>), &'static str> {
        let content_type = HeaderValue::from_static("multipart/form-data; boundary=edge");
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)]);
        let mut content = Vec::new();
        let form = read_form(&headers, body, LIMIT, &mut content).await;
        Ok((form.map_err(|error| error.0.code)?, content))
    }

    #[tokio::test]
    async fn form_is_read_in_any_order_and_chunking() {
        let content = "{}\r\n--edg\r\n{}\n";
        let mut parts = [text("purpose", "batch"), text("expires_after[seconds]", "3600"), file(content)];
        for chunk_bytes in [1, 7, 4096] {
            parts.rotate_left(1);
            let (form, stored) = read(body(&(parts.concat() + END), chunk_bytes, false)).await.unwrap();
            assert_eq!((form.name.as_str(), form.expires_after_s), ("nächte.jsonl", Some(3600)));
            assert_eq!(stored, content.as_bytes());
        }
    }

    #[tokio::test]
    async fn powershells_file_name_is_decoded_and_a_lookalike_stays() {
        for (sent, name) in
            [("=?utf-8?B?Z3LDtsOfZSAxLmpzb25s?=", "größe 1.jsonl"), ("=?utf-8?B?!?=", "=?utf-8?B?!?=")]
        {
            let form = text("purpose", "batch") + &text(&format!("file\"; filename=\"{sent}"), "{}") + END;
            assert_eq!(read(body(&form, 4096, false)).await.unwrap().0.name, name);
        }
    }

    #[tokio::test]
    async fn file_of_the_largest_size_passes_through_a_smaller_buffer() {
        let content = "x".repeat(LIMIT.bytes as usize);
        let form = text("purpose", "batch") + &file(&content) + END;
        let (_, stored) = read(body(&form, 64 << 10, false)).await.unwrap();
        assert_eq!(stored.len(), content.len());
    }

    #[tokio::test]
    async fn invalid_uploads_are_told_apart() {
        let (purpose, large) = (text("purpose", "batch"), "x".repeat(LIMIT.bytes as usize + 1));
        for (form, is_cut, code) in [
            (purpose.clone() + &file(&large) + END, false, "request_too_large"),
            (text("note", &large) + &purpose + &file("{}") + END, false, "invalid_form"),
            ("{}\n".to_owned(), false, "invalid_form"),
            (purpose.clone() + &file("{}"), true, "incomplete_upload"),
            (purpose.clone(), true, "incomplete_upload"),
            (purpose.clone() + &file("{}"), false, "incomplete_upload"),
            (purpose.clone() + &file("") + END, false, "invalid_value"),
            (purpose.clone() + &file("{}") + &file("{}") + END, false, "invalid_value"),
            (purpose.clone() + END, false, "missing_required_parameter"),
        ] {
            let outcome = read(body(&form, 64 << 10, is_cut)).await;
            assert_eq!(outcome.err(), Some(code), "{form:.200}");
        }
    }

    #[tokio::test]
    async fn plain_body_is_refused_if_cut_or_too_large() {
        let large = "x".repeat(LIMIT.bytes as usize + 1);
        for (content, is_cut, code) in
            [("{", true, "incomplete_upload"), (large.as_str(), false, "request_too_large")]
        {
            let outcome = read_body(body(content, 64 << 10, is_cut), LIMIT, &mut Vec::new()).await;
            assert_eq!(outcome.unwrap_err().0.code, code);
        }
    }
}
