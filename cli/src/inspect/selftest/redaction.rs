//! Takes paths, addresses and known names out of error messages, which no choice of fields can do without.

use std::cmp::Reverse;
use std::net::{Ipv4Addr, Ipv6Addr};

use serde_json::Value;

const PATH: &str = "<path>";
const ADDRESS: &str = "<address>";
const NAME: &str = "<name>";
/// Endings of files whose names explain a failure of the engine: libraries, programs and sources.
const KEPT_FILES: [&str; 8] = [".so", ".dylib", ".metallib", "pomona-engine", ".rs", ".metal", ".h", ".cpp"];

/// Redacts every string in `value`. Names match as whole words, in any letter case.
pub(super) fn redact(value: &mut Value, names: &[String]) {
    match value {
        Value::String(text) => {
            let lines = text.lines().map(|line| without_addresses(&without_paths(line)));
            *text = without_names(lines.collect::<Vec<_>>().join("\n"), names);
        }
        Value::Array(values) => values.iter_mut().for_each(|value| redact(value, names)),
        Value::Object(fields) => fields.values_mut().for_each(|value| redact(value, names)),
        _ => {}
    }
}

/// Paths may have spaces, so all from the first path or URL to the end of the last one goes.
fn without_paths(line: &str) -> String {
    let begins_path = |at: &usize| {
        !line[..*at].ends_with(char::is_alphanumeric) && !line[at + 1..].starts_with(char::is_whitespace)
    };
    let Some(start) = line.match_indices('/').map(|(at, _)| at).find(begins_path) else {
        return line.to_owned();
    };
    let (before, last) = (&line[..start], line.rsplit('/').next().unwrap_or_default());
    let file = last.split(|letter| !is_of_word(letter)).next().unwrap_or_default();
    let file = file.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    if KEPT_FILES.iter().any(|ending| file.ends_with(ending)) {
        return format!("{before}{PATH}/{last}");
    }
    let after = last.find(": ").map_or("", |at| &last[at..]);
    format!("{before}{PATH}{after}")
}

fn is_of_word(letter: char) -> bool {
    letter.is_alphanumeric() || matches!(letter, '.' | '_' | '-')
}

fn without_addresses(line: &str) -> String {
    let is_separator = |letter: char| !is_of_word(letter) && letter != ':';
    let mut redacted = String::new();
    for piece in line.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator).trim_end_matches(['.', ':']);
        let is_address =
            word.parse::<Ipv6Addr>().is_ok() || word.split(':').any(|part| part.parse::<Ipv4Addr>().is_ok());
        redacted.push_str(if is_address { ADDRESS } else { word });
        redacted.push_str(&piece[word.len()..]);
    }
    redacted
}

fn without_names(mut text: String, names: &[String]) -> String {
    let mut names: Vec<_> = names.iter().filter(|name| !name.is_empty()).collect();
    // A short name may be a part of a longer one.
    names.sort_by_key(|name| Reverse(name.len()));
    for name in names {
        let lower = text.to_ascii_lowercase();
        for (at, found) in lower.rmatch_indices(name.to_ascii_lowercase().as_str()) {
            let end = at + found.len();
            if !lower[..at].ends_with(char::is_alphanumeric)
                && !lower[end..].starts_with(char::is_alphanumeric)
            {
                text.replace_range(at..end, NAME);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redacted(text: &str) -> Value {
        let mut value = json!({ "log": [text] });
        redact(&mut value, &["", "ada", "ada-studio", "zoë"].map(str::to_owned));
        value["log"][0].take()
    }

    #[test]
    fn paths_addresses_and_names_go_and_the_cause_stays() {
        for (text, expected) in [
            ("cannot use /Volumes/Grace Hopper: Permission denied", "cannot use <path>: Permission denied"),
            ("run it in /Users/grace/My Tools/", "run it in <path>"),
            ("copy /a/grace to ~/b c/grace's notes\nnext", "copy <path>\nnext"),
            (
                "not loaded (/Users/grace/mlx/libmlx.dylib): install",
                "not loaded (<path>/libmlx.dylib): install",
            ),
            ("/opt/grace/libopenblas.so.0: no such file", "<path>/libopenblas.so.0: no such file"),
            ("via http://grace:secret@proxy.example:3128: refused", "via http:<path>: refused"),
            ("peer=10.1.2.3:7712, to:10.1.2.4. [fe80::1%en0]", "peer=<address>, <address>. [<address>%en0]"),
            ("ADA on Ada-Studio.local, and zoë", "<name> on <name>.local, and <name>"),
        ] {
            assert_eq!(redacted(text), expected);
        }
    }

    #[test]
    fn technical_text_is_unchanged() {
        for text in [
            "attention/width 64, ragged rows: error 1.0e-2 / 4",
            "Library not loaded: @rpath/libmlx.dylib",
            "2026-01-02T03:04:05Z pomona_node::engine: MLX 0.32.2 has no metadata",
            "mlx/backend/metal/kernels/utils.h:12:3: error: unknown type",
        ] {
            assert_eq!(redacted(text), text);
        }
    }
}
