//! Detects the encoding of a text file, as editors and spreadsheets save it.

use std::io::{self, BufRead, Read};

use encoding_rs::{Encoding, MACINTOSH, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

/// Bounds the memory for a file without line feeds.
const PIECE_BYTES: u64 = 1 << 20;

/// Whether a file that begins with these bytes is a ZIP archive (.xlsx, .ods, .numbers) or an old .xls.
pub fn is_workbook(start: &[u8]) -> bool {
    start.starts_with(b"PK\x03\x04") || start.starts_with(b"\xd0\xcf\x11\xe0")
}

/// Returns UTF-8, UTF-16, Windows-1252 or Mac Roman. UTF-8 with a few damaged bytes is still UTF-8.
pub fn detect(mut input: impl BufRead) -> io::Result<&'static Encoding> {
    match input.fill_buf()? {
        [0xef, 0xbb, 0xbf, ..] => return Ok(UTF_8),
        [0xff, 0xfe, ..] | [_, 0, ..] => return Ok(UTF_16LE),
        [0xfe, 0xff, ..] | [0, ..] => return Ok(UTF_16BE),
        _ => {}
    }
    let (mut multibyte, mut invalid, mut mac_letters, mut windows_letters) = (0, 0, 0_u64, 0_u64);
    let mut piece = Vec::new();
    while input.by_ref().take(PIECE_BYTES).read_until(b'\n', &mut piece)? > 0 {
        for chunk in piece.utf8_chunks() {
            if !chunk.valid().is_ascii() {
                multibyte += chunk.valid().chars().filter(|sign| !sign.is_ascii()).count();
            }
            invalid += chunk.invalid().len();
            for byte in chunk.invalid() {
                // Small accented letters of one encoding, which are rare signs in the other.
                match byte {
                    0x87..=0x90 | 0x9a | 0x9d..=0x9f => mac_letters += 1,
                    0xe0..=0xff => windows_letters += 1,
                    _ => {}
                }
            }
        }
        piece.clear();
    }
    Ok(if multibyte >= invalid {
        UTF_8
    } else if mac_letters > windows_letters {
        MACINTOSH
    } else {
        WINDOWS_1252
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_are_detected_from_the_whole_file() {
        let late = [&b"plain\n".repeat(10_000)[..], b"caf\xe9"].concat();
        let cases: [(&[u8], &Encoding); 8] = [
            (b"", UTF_8),
            ("caf\u{e9}".as_bytes(), UTF_8),
            (b"\xc3\xa4\xc3\xb6 \xe9", UTF_8),
            (b"\xff\xfea\0", UTF_16LE),
            (b"\0a\0b", UTF_16BE),
            (b"it\x92s \x93fine\x94", WINDOWS_1252),
            (b"M\x9fller caf\x8e", MACINTOSH),
            (&late, WINDOWS_1252),
        ];
        for (index, (bytes, expected)) in cases.into_iter().enumerate() {
            assert_eq!(detect(bytes).unwrap(), expected, "case {index}");
        }
    }
}
