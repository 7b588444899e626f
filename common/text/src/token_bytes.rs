//! The bytes of a token, which may be a part of a character.

use crate::ModelText;

impl ModelText {
    /// The bytes that a token adds to a text, for clients that join the characters of log-probabilities.
    /// `text` is the token's [`token_text`](Self::token_text).
    pub fn token_bytes(&self, id: u32, text: &str) -> Vec<u8> {
        let entry = self.tokenizer.id_to_token(id).unwrap_or_default();
        bytes_of(&entry, text)
    }
}

/// `entry`: the token as its vocabulary writes it. `text`: the decoded token.
fn bytes_of(entry: &str, text: &str) -> Vec<u8> {
    if !text.contains(char::REPLACEMENT_CHARACTER) {
        return text.into();
    }

    let fallback = entry.strip_prefix("<0x").and_then(|rest| rest.strip_suffix('>'));
    match fallback.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
        Some(byte) => vec![byte],
        None => entry.chars().map(byte_of).collect::<Option<_>>().unwrap_or_else(|| text.into()),
    }
}

/// Byte-level vocabularies write a printable byte as that character, and the others in their order from U+0100 on.
fn byte_of(letter: char) -> Option<u8> {
    let is_printable = |byte: &u8| matches!(byte, 0x21..=0x7e | 0xa1..=0xac | 0xae..);
    match u8::try_from(letter) {
        Ok(byte) => Some(byte).filter(is_printable),
        Err(_) => (0..=u8::MAX).filter(|byte| !is_printable(byte)).nth(letter as usize - 0x100),
    }
}

/// The 256 tokens of single bytes.
#[cfg(test)]
pub(crate) fn byte_tokens() -> impl Iterator<Item = String> {
    ('!'..='\u{143}').filter(|letter| byte_of(*letter).is_some()).map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_characters_and_first_spaces_keep_their_bytes() {
        for (entry, text, expected) in [
            ("æ¢", "\u{fffd}", &[0xe6, 0xa2][..]),
            ("¨ĠðŁ", "\u{fffd} \u{fffd}", &[0xa8, 0x20, 0xf0, 0x9f]),
            ("Ń", "\u{fffd}", &[0xad]),
            ("<0xE6>", "\u{fffd}", &[0xe6]),
            ("Ġpear", " pear", b" pear"),
            ("▁pear", " pear", b" pear"),
            ("▁▁", "  ", b"  "),
            ("é", "é", "é".as_bytes()),
            ("\u{fffd}", "\u{fffd}", "\u{fffd}".as_bytes()),
        ] {
            assert_eq!(bytes_of(entry, text), expected, "{entry}");
        }
    }
}
