//! Tags that stand for images in text, from before a conversation is adapted until its prompt is tokenised.
//!
//! A tag moves with the text around it, and has its image's index in the conversation.

/// Begins with the token separator, which is removed from messages, so that their text cannot spell a tag.
const OPEN: &str = "\u{fdd0}\u{fdd2}";
const CLOSE: char = '\u{fdd2}';

pub(crate) fn tag(index: usize) -> String {
    format!("{OPEN}{index}{CLOSE}")
}

/// Each piece of text with the index of the image after it. Only the last piece has none.
pub(crate) fn split(text: &str) -> Vec<(&str, Option<usize>)> {
    let (mut pieces, mut from) = (Vec::new(), 0);
    for (at, _) in text.match_indices(OPEN) {
        let rest = &text[at + OPEN.len()..];
        let digits = &rest[..rest.bytes().take_while(u8::is_ascii_digit).count()];
        if let Ok(index) = digits.parse::<usize>()
            && text[at..].starts_with(&tag(index))
        {
            pieces.push((&text[from..at], Some(index)));
            from = at + tag(index).len();
        }
    }
    pieces.push((&text[from..], None));
    pieces
}

/// Indexes of the images in a text, in order.
pub(crate) fn indexes(text: &str) -> Vec<usize> {
    split(text).into_iter().filter_map(|(_, index)| index).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_tags_split_a_text() {
        let broken = format!("{OPEN}07{CLOSE}{OPEN}{CLOSE}{OPEN}3");
        let text = format!("é{}{}1{broken}", tag(12), tag(0));
        let rest = format!("1{broken}");
        assert_eq!(split(&text), [("é", Some(12)), ("", Some(0)), (&*rest, None)]);
    }
}
