//! Turns the bytes of a user's file into text. Nothing is guessed: a wrong guess would garble the text unnoticed.

use std::borrow::Cow;

pub use encoding_rs::{Encoding, UTF_8};

/// The first line that is no text in the file's encoding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not {encoding} text")]
pub struct NotText {
    /// Counted from 1.
    pub line: usize,
    pub encoding: &'static str,
}

/// Decodes by the byte order mark, and without one as `encoding`.
///
/// # Errors
/// A byte is invalid, or the text has NUL, as binary files and UTF-16 without its mark do.
pub fn decode<'a>(bytes: &'a [u8], encoding: &'static Encoding) -> Result<Cow<'a, str>, NotText> {
    let (text, used, has_errors) = encoding.decode(bytes);
    let invalid = has_errors.then(|| first_invalid(bytes, &text, used));
    let Some(at) = invalid.into_iter().chain(text.find('\0')).min() else {
        return Ok(text);
    };

    let before = &text[..at];
    let line_ends = before.matches(['\n', '\r']).count() - before.matches("\r\n").count();
    Err(NotText { line: line_ends + 1, encoding: used.name() })
}

/// The offset in `text` of the first replacement for invalid bytes. UTF-8 may have that character as valid text too.
fn first_invalid(bytes: &[u8], text: &str, used: &'static Encoding) -> usize {
    if used == UTF_8 {
        let mark_bytes = Encoding::for_bom(bytes).map_or(0, |(_, length)| length);
        Encoding::utf8_valid_up_to(&bytes[mark_bytes..])
    } else {
        text.find(char::REPLACEMENT_CHARACTER).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use encoding_rs::{MACINTOSH, SHIFT_JIS, WINDOWS_1250};

    use super::*;

    #[test]
    fn a_byte_order_mark_decides_and_otherwise_the_named_encoding() {
        let cases: [(&[u8], &Encoding, &str); 7] = [
            (b"", UTF_8, ""),
            ("é\u{fffd}".as_bytes(), UTF_8, "é\u{fffd}"),
            (b"\xef\xbb\xbf\xc3\xa9", MACINTOSH, "é"),
            (b"\xff\xfe\xe9\0", UTF_8, "é"),
            (b"\xfe\xff\0\xe9", UTF_8, "é"),
            (b"it\xd5s", MACINTOSH, "it’s"),
            (b"Za\xbf\xf3\xb3\xe6", WINDOWS_1250, "Zażółć"),
        ];
        for (bytes, encoding, expected) in cases {
            assert_eq!(decode(bytes, encoding).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        let cases: [(&[u8], &Encoding, &str); 6] = [
            (b"it\xd5s", UTF_8, "line 1 is not UTF-8 text"),
            (b"a\r\nb\rc\n\xe9", UTF_8, "line 4 is not UTF-8 text"),
            (b"\xef\xbb\xbf\xef\xbf\xbd\n\xe9\n\n\n", UTF_8, "line 2 is not UTF-8 text"),
            (b"a\0\n\0\xe9\0", UTF_8, "line 1 is not UTF-8 text"),
            (b"\xff\xfe\n\0a", UTF_8, "line 2 is not UTF-16LE text"),
            (b"a\n\xff", SHIFT_JIS, "line 2 is not Shift_JIS text"),
        ];
        for (bytes, encoding, expected) in cases {
            assert_eq!(decode(bytes, encoding).unwrap_err().to_string(), expected, "{bytes:?}");
        }
    }
}
