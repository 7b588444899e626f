//! Decodes server-sent events. Only the `data` field is read.

/// Returns the value of a `data` line. Enough for Pomona's own streams, whose events have one such line.
pub fn data(line: &str) -> Option<&str> {
    let value = line.strip_prefix("data:")?;
    Some(value.trim_prefix(' '))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("an event exceeds the size limit")]
    TooLong,
    #[error("an event is not valid UTF-8")]
    NotUtf8,
}

/// Incremental decoder for a stream that arrives in arbitrary chunks.
#[derive(Debug, Default)]
pub struct Decoder<const MAX_EVENT_BYTES: usize> {
    partial_line: Vec<u8>,
    partial_data: String,
}

impl<const MAX_EVENT_BYTES: usize> Decoder<MAX_EVENT_BYTES> {
    /// Consumes `input` up to the end of the next event and returns its data; `None` once `input` is used up.
    ///
    /// # Errors
    /// The event is too long or not UTF-8.
    pub fn next_event(&mut self, input: &mut &[u8]) -> Result<Option<String>, DecodeError> {
        while !input.is_empty() {
            let newline = input.iter().position(|byte| *byte == b'\n');
            let (part, rest) = input.split_at(newline.map_or(input.len(), |at| at + 1));
            *input = rest;
            if self.partial_line.len() + self.partial_data.len() + part.len() > MAX_EVENT_BYTES {
                return Err(DecodeError::TooLong);
            }
            self.partial_line.extend_from_slice(part);
            if newline.is_none() {
                break;
            }
            let line = std::mem::take(&mut self.partial_line);
            let line = std::str::from_utf8(&line).map_err(|_| DecodeError::NotUtf8)?;
            let line = line.trim_end_matches(['\r', '\n']);
            if let Some(value) = data(line) {
                if !self.partial_data.is_empty() {
                    self.partial_data.push('\n');
                }
                self.partial_data.push_str(value);
            } else if line.is_empty() && !self.partial_data.is_empty() {
                return Ok(Some(std::mem::take(&mut self.partial_data)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(stream: &[u8], chunk_bytes: usize) -> Result<Vec<String>, DecodeError> {
        let (mut decoder, mut events) = (Decoder::<32>::default(), Vec::new());
        for mut chunk in stream.chunks(chunk_bytes) {
            while let Some(event) = decoder.next_event(&mut chunk)? {
                events.push(event);
            }
        }
        Ok(events)
    }

    #[test]
    fn events_do_not_depend_on_chunk_boundaries() {
        let stream = ": ping\r\n\r\nevent: x\ndata: ä\r\ndata:b\r\n\r\ndata:  c\n\ndata: incomplete\n";
        for chunk_bytes in 1..=stream.len() {
            assert_eq!(decode(stream.as_bytes(), chunk_bytes), Ok(vec!["ä\nb".to_owned(), " c".to_owned()]));
        }
    }

    #[test]
    fn oversized_and_non_utf8_events_are_rejected() {
        assert_eq!(decode(&[b'a'; 33], 4), Err(DecodeError::TooLong));
        assert_eq!(decode(&b"data: abcd\n".repeat(9), 4), Err(DecodeError::TooLong));
        assert_eq!(decode(b"data: \xff\n\n", 4), Err(DecodeError::NotUtf8));
    }
}
