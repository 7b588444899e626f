//! The server-sent events of a streamed answer, from bytes as they come. Bounded, and total on any bytes.

use pomona_common::sse::{DecodeError, Decoder};
use pomona_common::{FinishReason, TextPart, Usage};
use serde_json::Value;

use crate::error::UpstreamError;

/// Part of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Piece {
    Text(String),
    /// Reasoning, or a call of a tool.
    Part(TextPart),
    /// The answer is complete.
    End {
        reason: FinishReason,
        /// Tokens as the server counts them, if it does.
        usage: Option<Usage>,
    },
}

/// One event: a token with everything that servers add to it is far shorter.
const EVENT_BYTES: usize = 128 * 1024;
/// Calls of one answer.
const MAX_TOOL_CALLS: usize = 256;
/// Arguments of one call: files that agents write.
const ARGUMENTS_BYTES: usize = 2 * 1024 * 1024;
/// A whole answer, with what servers put around its tokens.
const ANSWER_BYTES: usize = 64 * 1024 * 1024;

/// Bytes in, pieces of the answer out.
#[derive(Debug, Default)]
pub struct Events {
    decoder: Decoder<EVENT_BYTES>,
    taken: usize,
    reason: Option<FinishReason>,
    usage: Option<Usage>,
    /// Calls come in pieces.
    calls: Vec<PartialCall>,
    ended: bool,
}

#[derive(Debug, Default)]
struct PartialCall {
    /// Some servers leave it out, or number every call 0.
    index: Option<u64>,
    id: String,
    name: String,
    arguments: String,
}

impl Events {
    /// Takes what has come.
    ///
    /// # Errors
    /// It is no answer, or longer than any.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<Vec<Piece>, UpstreamError> {
        self.taken = self.taken.saturating_add(bytes.len());
        if self.taken > ANSWER_BYTES {
            return Err(garbage("the body exceeds the size limit"));
        }
        let mut pieces = Vec::new();
        while !self.ended
            && let Some(data) = self.decoder.next_event(&mut bytes).map_err(undecodable)?
        {
            self.on_event(data.trim(), &mut pieces)?;
        }
        Ok(pieces)
    }

    /// No more comes.
    ///
    /// # Errors
    /// The answer was not over.
    pub fn finish(&mut self) -> Result<Option<Piece>, UpstreamError> {
        if self.ended {
            return Ok(None);
        }
        match self.reason {
            // Some servers leave the last line out.
            Some(_) => Ok(Some(self.end())),
            None => Err(UpstreamError::BrokeOff),
        }
    }

    fn end(&mut self) -> Piece {
        self.ended = true;
        Piece::End { reason: self.reason.unwrap_or(FinishReason::Stop), usage: self.usage }
    }

    fn on_event(&mut self, data: &str, pieces: &mut Vec<Piece>) -> Result<(), UpstreamError> {
        if data == "[DONE]" {
            if self.reason.is_none() {
                return Err(UpstreamError::BrokeOff);
            }
            pieces.push(self.end());
            return Ok(());
        }
        let event: Value = serde_json::from_str(data).map_err(|_| garbage("events that are not JSON"))?;
        if event.get("error").is_some_and(|error| !error.is_null()) {
            return Err(garbage("an error event in the stream"));
        }
        if event["stop"].is_boolean() && event["choices"].is_null() {
            self.on_infill(&event, pieces);
            return Ok(());
        }
        let count = |name: &str| event["usage"][name].as_u64();
        if let (Some(prompt), Some(answer)) = (count("prompt_tokens"), count("completion_tokens")) {
            let cached = &event["usage"]["prompt_tokens_details"]["cached_tokens"];
            self.usage = Some(Usage { prompt, answer, cached: cached.as_u64().unwrap_or(0) });
        }
        let choice = &event["choices"][0];
        let delta = &choice["delta"];
        let filled = |text: &Value| text.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        // By the names of DeepSeek's API and of OpenRouter's.
        let reasoning = filled(&delta["reasoning_content"]).or_else(|| filled(&delta["reasoning"]));
        pieces.extend(reasoning.map(|text| Piece::Part(TextPart::Reasoning(text))));
        let text = filled(&delta["content"]).or_else(|| filled(&choice["text"]));
        pieces.extend(text.map(Piece::Text));
        for call in delta["tool_calls"].as_array().into_iter().flatten() {
            self.on_call(call)?;
            // Its client hears that something is made.
            pieces.push(Piece::Part(TextPart::Reasoning(String::new())));
        }
        if choice["finish_reason"].is_string() {
            let calls = std::mem::take(&mut self.calls).into_iter();
            pieces.extend(
                calls.map(|PartialCall { name, arguments, .. }| {
                    Piece::Part(TextPart::Call { name, arguments })
                }),
            );
        }
        match choice["finish_reason"].as_str() {
            None => {}
            Some("length") => self.reason = Some(FinishReason::Length),
            Some("content_filter") => return Err(UpstreamError::Filtered),
            Some(_) => self.reason = Some(FinishReason::Stop),
        }
        Ok(())
    }
}

impl Events {
    /// Reads an event of llama-server's `/infill`, whose stream has no `[DONE]`.
    fn on_infill(&mut self, event: &Value, pieces: &mut Vec<Piece>) {
        let text = event["content"].as_str().filter(|text| !text.is_empty());
        pieces.extend(text.map(|text| Piece::Text(text.to_owned())));
        if event["stop"] == true {
            self.reason = (event["stop_type"] == "limit").then_some(FinishReason::Length);
            let counts = event["tokens_evaluated"].as_u64().zip(event["tokens_predicted"].as_u64());
            self.usage = counts.map(|(prompt, answer)| Usage {
                prompt,
                answer,
                cached: event["timings"]["cache_n"].as_u64().unwrap_or(0),
            });
            pieces.push(self.end());
        }
    }

    /// Adds a piece to the call that it belongs to, or begins one.
    fn on_call(&mut self, call: &Value) -> Result<(), UpstreamError> {
        let index = call["index"].as_u64();
        let id = call["id"].as_str().unwrap_or_default();
        let name = call["function"]["name"].as_str().unwrap_or_default();
        let goes_on = |known: &PartialCall| {
            let is_same = id == known.id || (id.is_empty() && (name.is_empty() || known.name.is_empty()));
            known.index == index && is_same
        };
        let position = self.calls.iter().rposition(goes_on).unwrap_or(self.calls.len());
        if position >= MAX_TOOL_CALLS {
            return Err(garbage("too many tool calls"));
        }
        if position == self.calls.len() {
            self.calls.push(PartialCall { index, id: id.to_owned(), ..PartialCall::default() });
        }
        let part = &mut self.calls[position];
        part.name.push_str(name);
        match &call["function"]["arguments"] {
            Value::String(text) => part.arguments.push_str(text),
            Value::Null => {}
            // Ollama writes an object.
            value => part.arguments.push_str(&value.to_string()),
        }
        if part.arguments.len() > ARGUMENTS_BYTES {
            return Err(garbage("a tool call exceeds the size limit"));
        }
        Ok(())
    }
}

fn undecodable(error: DecodeError) -> UpstreamError {
    garbage(match error {
        DecodeError::TooLong => "an event that exceeds the size limit",
        DecodeError::NotUtf8 => "invalid UTF-8",
    })
}

fn garbage(what: &str) -> UpstreamError {
    UpstreamError::Garbage(what.to_owned())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    const ANSWER: &str = ": keep-alive\r\n\r\ndata: {\"choices\":[{\"delta\":{\"role\":\"assistant\",\"content\":\"\"}}]}\n\n\
        data: {\"choices\":[{\"delta\":{\"content\":\"Äp\"},\"finish_reason\":null}],\"usage\":null}\n\n\
        data: {\"choices\":[{\"delta\":{\"reasoning_content\":\"hm\"}}]}\n\n\
        data: {\"choices\":[{\"delta\":{\"tool_calls\":[{\"index\":0,\"function\":{\"name\":\"f\",\"arguments\":\"{\"}}]}}]}\n\n\
        data: {\"choices\":[{\"delta\":{\"tool_calls\":[{\"index\":0,\"function\":{\"arguments\":\"}\"}}]}}]}\n\n\
        event: message\ndata: {\"choices\":[{\"text\":\"fel\",\"finish_reason\":\"length\"}]}\n\n\
        data: {\"choices\":[],\"usage\":{\"prompt_tokens\":7,\"completion_tokens\":2,\
        \"prompt_tokens_details\":{\"cached_tokens\":4}}}\n\ndata: [DONE]\n\n";

    #[test]
    fn infill_stream_ends_with_its_counts() {
        let stream = "data: {\"content\":\" a\",\"stop\":false}\n\n\
            data: {\"content\":\"\",\"stop\":true,\"stop_type\":\"limit\",\"tokens_evaluated\":7,\
            \"tokens_predicted\":1,\"timings\":{\"cache_n\":4}}\n\n";
        let end = Piece::End {
            reason: FinishReason::Length,
            usage: Some(Usage { prompt: 7, answer: 1, cached: 4 }),
        };
        let read = Events::default().push(stream.as_bytes());
        assert_eq!(read, Ok(vec![Piece::Text(" a".into()), end]));
    }

    fn pieces() -> Vec<Piece> {
        vec![
            Piece::Text("Äp".into()),
            Piece::Part(TextPart::Reasoning("hm".into())),
            Piece::Part(TextPart::Reasoning(String::new())),
            Piece::Part(TextPart::Reasoning(String::new())),
            Piece::Text("fel".into()),
            Piece::Part(TextPart::Call { name: "f".into(), arguments: "{}".into() }),
            Piece::End {
                reason: FinishReason::Length,
                usage: Some(Usage { prompt: 7, answer: 2, cached: 4 }),
            },
        ]
    }

    proptest! {
        #[test]
        fn event_parsing_is_independent_of_chunking(cuts in prop::collection::vec(0..400usize, 0..12)) {
            let bytes = ANSWER.as_bytes();
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(bytes.len())).collect();
            cuts.extend([0, bytes.len()]);
            cuts.sort_unstable();
            let (mut events, mut got) = (Events::default(), Vec::new());
            for pair in cuts.windows(2) {
                got.extend(events.push(&bytes[pair[0]..pair[1]]).map_err(|error| TestCaseError::fail(error.to_string()))?);
            }
            prop_assert_eq!(got, pieces());
            prop_assert_eq!(events.finish(), Ok(None));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            let mut events = Events::default();
            let _ = events.push(&bytes);
            let _ = events.finish();
        }
    }

    #[test]
    fn tool_calls_are_separated_regardless_of_index() {
        let call = |index: &str, id: &str, name: &str| {
            format!("{{{index}\"id\":\"{id}\",\"function\":{{\"name\":\"{name}\",\"arguments\":\"{{}}\"}}}}")
        };
        for index in ["", "\"index\":0,"] {
            let mut text = String::new();
            for (id, name) in [("1", "read"), ("2", "write")] {
                let call = call(index, id, name);
                text += &format!("data: {{\"choices\":[{{\"delta\":{{\"tool_calls\":[{call}]}}}}]}}\n\n");
            }
            text += "data: {\"choices\":[{\"finish_reason\":\"tool_calls\"}]}\n\n";
            let pieces = Events::default().push(text.as_bytes()).unwrap_or_default();
            let name = |piece: &Piece| match piece {
                Piece::Part(TextPart::Call { name, .. }) => Some(name.clone()),
                _ => None,
            };
            let names: Vec<String> = pieces.iter().filter_map(name).collect();
            assert_eq!(names, ["read", "write"], "{index}");
        }
    }

    #[test]
    fn malformed_events_are_errors() {
        for (text, why) in [
            ("data: <html>\n\n", "not JSON"),
            ("data: {\"error\":{\"message\":\"no\"}}\n\n", "an error event in the stream"),
            ("data: {\"choices\":[{\"finish_reason\":\"content_filter\"}]}\n\n", "content filter"),
            ("data: [DONE]\n\n", "closed mid-response"),
        ] {
            let outcome = Events::default().push(text.as_bytes());
            assert!(outcome.is_err_and(|error| error.to_string().contains(why)), "{text}");
        }
        let outcome = Events::default().push(&[0xff, b'\n']);
        assert!(outcome.is_err());
        let endless = vec![b'a'; EVENT_BYTES + 1];
        assert!(Events::default().push(&endless).is_err());
        // Cut off, and finished without `[DONE]`.
        let mut events = Events::default();
        assert!(events.push(b"data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n").is_ok());
        assert_eq!(events.finish(), Err(UpstreamError::BrokeOff));
        assert!(events.push(b"data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\n").is_ok());
        assert_matches!(events.finish(), Ok(Some(Piece::End { .. })));
    }
}
