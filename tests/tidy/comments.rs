//! A doc comment names its subject, so its first word is not "Of".

use std::fs;

use crate::sources;

#[test]
fn doc_comments_name_their_subject() {
    let mut places = Vec::new();
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        for number in openings_with_of(&text) {
            places.push(format!("{}:{number}", path.display()));
        }
    }
    assert!(places.is_empty(), "begin these doc comments with their subject, not with \"Of\": {places:#?}");
}

#[test]
fn of_is_refused_only_as_a_doc_comments_first_word() {
    for (refused, number) in [
        ("/// Of the model.", 1),
        ("//! Of the model.", 1),
        ("/// A model.\nstruct Model {\n    /// Of the model.", 3),
        ("//! Models.\n/// Of the model.", 2),
    ] {
        assert_eq!(openings_with_of(refused), [number], "{refused}");
    }
    for accepted in [
        "/// Offset in bytes.",
        "/// Picks a model.\n/// Of two, the newer wins.",
        "//! Picks a model.\n//!\n//! Of two, the newer wins.",
        "// Of two, the newer wins.",
    ] {
        assert!(openings_with_of(accepted).is_empty(), "{accepted}");
    }
}

/// Returns the numbers, from 1, of the lines that open a doc comment with the word "Of".
fn openings_with_of(text: &str) -> Vec<usize> {
    let mut numbers = Vec::new();
    let mut previous = "";
    for (index, line) in text.lines().map(str::trim_start).enumerate() {
        for marker in ["///", "//!"] {
            let Some(comment) = line.strip_prefix(marker) else { continue };
            let first_word = comment.trim_start().split(|letter: char| !letter.is_alphanumeric()).next();
            if first_word == Some("Of") && !previous.starts_with(marker) {
                numbers.push(index + 1);
            }
        }
        previous = line;
    }
    numbers
}
