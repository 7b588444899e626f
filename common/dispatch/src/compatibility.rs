//! Keeps requests from peers that are too old for them.

use pomona_common::protocol::encoding::ENCODINGS_SINCE;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{Failure, Generation, limits};

/// Version of the protocol that brought frames of [`limits::REQUEST_FRAME_BYTES`].
const LARGE_REQUESTS_SINCE: u16 = 19;
/// Version of the protocol whose nodes translate `suffix` for an adopted server, which might ignore it otherwise.
const FILL_SINCE: u16 = 21;

/// Whether a peer with this version of the protocol knows a request, and reads a frame of its size.
pub(crate) fn is_understood(request: &StreamRequest, protocol: u16) -> bool {
    let is_small = |frame: Vec<u8>| frame.len() - pomona_wire::HEADER_BYTES <= limits::STREAM_FRAME_BYTES;
    request.since() <= protocol
        && (protocol >= LARGE_REQUESTS_SINCE || pomona_wire::encode(request).is_ok_and(is_small))
}

/// Refuses a request that a peer with this version of the protocol would reject, or answer without one of its fields.
pub(crate) fn check_features(generation: &Generation, protocol: u16) -> Result<(), Failure> {
    let has_suffix = || {
        generation
            .text
            .as_deref()
            .and_then(pomona_api::fill_body)
            .is_some()
    };
    let missing = if protocol < ENCODINGS_SINCE && generation.encoding.is_some() {
        "embeddings and reranking"
    } else if protocol < FILL_SINCE && has_suffix() {
        "`suffix`"
    } else {
        return Ok(());
    };
    Err(Failure::ModelNotLoaded {
        model: generation.model.to_string(),
        detail: format!(
            "its nodes or the coordinator are too old for {missing}: `pomona doctor` names the machines to update"
        ),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::control::{OLDEST_PROTOCOL, PROTOCOL};
    use pomona_common::{EncoderInput, Encoding, TextPrompt, TextRequest};

    use super::*;

    #[test]
    fn older_peers_get_no_encoding() -> Result<(), Box<dyn std::error::Error>> {
        let inputs = vec![EncoderInput::single(1)];
        let generation = Generation {
            encoding: Some(Encoding { inputs }.into()),
            ..Generation::canary("m".parse()?)
        };
        for protocol in OLDEST_PROTOCOL..=PROTOCOL {
            let request = StreamRequest::generate(generation.clone(), protocol);
            assert_eq!(is_understood(&request, protocol), protocol >= 21, "{protocol}");
            assert_eq!(check_features(&generation, protocol).is_ok(), protocol >= 21);
        }
        Ok(())
    }

    #[test]
    fn released_peers_get_no_suffix() -> Result<(), Box<dyn std::error::Error>> {
        for (body, protocol, is_sent) in [
            (r#"{"prompt":"a","suffix":"b"}"#, 17, false),
            (r#"{"prompt":"a","suffix":"b"}"#, PROTOCOL, true),
            (r#"{"prompt":"a","metadata":{"suffix":"b"}}"#, 17, true),
        ] {
            let text = TextRequest {
                body: Some(body.into()),
                ..TextRequest::new("m".parse()?, TextPrompt::Text("a".into()), 1)
            };
            let generation = Generation {
                text: Some(text.into()),
                ..Generation::canary("m".parse()?)
            };
            assert_eq!(check_features(&generation, protocol).is_ok(), is_sent, "{body}");
        }
        Ok(())
    }

    #[test]
    fn released_peers_get_no_frame_beyond_their_limit() -> Result<(), Box<dyn std::error::Error>> {
        for (bytes, protocol, is_sent) in [
            (3 << 20, 17, true),
            (5 << 20, 17, false),
            (limits::CHAT_BODY_BYTES, 19, true),
        ] {
            let text = TextRequest {
                body: Some("a".repeat(bytes).into()),
                ..TextRequest::new("m".parse()?, TextPrompt::Text("a".into()), 1)
            };
            let request = StreamRequest::spill(&text, protocol);
            assert_eq!(is_understood(&request, protocol), is_sent, "{bytes}");
            pomona_wire::encode(&request)?;
        }
        Ok(())
    }
}
