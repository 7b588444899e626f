//! Names in messages: suggestions for misspelt ones, and quoting for printed commands.

/// Names listed when none is near.
const MAX_LISTED: usize = 8;
/// The distance costs the product of both lengths, and no name is longer.
const MAX_TYPED_BYTES: usize = 256;

/// The known name that is at most a third of `typed` away in edit distance, or else one that contains it. Ignores case.
pub fn nearest<S: AsRef<str>>(typed: &str, known: impl IntoIterator<Item = S>) -> Option<S> {
    if typed.is_empty() || typed.len() > MAX_TYPED_BYTES {
        return None;
    }
    let typed = typed.to_lowercase();
    let length = typed.chars().count();
    let scored = known.into_iter().filter_map(|name| {
        let whole = name.as_ref().to_lowercase();
        // People leave out a model's organisation.
        let last = whole.rsplit('/').next().unwrap_or_default();
        let distance = distance(&typed, &whole).min(distance(&typed, last));
        let is_near = distance <= (length / 3).max(1) || (length >= 3 && whole.contains(&typed));
        is_near.then_some((distance, name))
    });
    scored.min_by_key(|(distance, _)| *distance).map(|(_, name)| name)
}

/// The known model that `typed` can only be a misspelling of. Stricter than [`nearest`], for commands that also accept
/// an unknown model: another size, version or variant of a known model is no misspelling.
pub fn misspelling_of<S: AsRef<str>>(typed: &str, known: impl IntoIterator<Item = S>) -> Option<S> {
    if typed.len() > MAX_TYPED_BYTES {
        return None;
    }
    let typed = typed.to_lowercase();
    known.into_iter().find(|name| {
        let whole = name.as_ref().to_lowercase();
        is_typo(&typed, &whole) || is_typo(&typed, whole.rsplit('/').next().unwrap_or_default())
    })
}

/// At most one edit, which changes neither a number nor a short tag such as the `m` of `q4_k_m`.
fn is_typo(typed: &str, name: &str) -> bool {
    const SEPARATORS: [char; 5] = ['-', '_', '.', ':', '/'];
    let digits = |text: &str| text.matches(char::is_numeric).collect::<String>();
    let is_tag = |part: &str| part.matches(char::is_alphabetic).count() <= 2;
    let mut parts = typed.split(SEPARATORS).zip(name.split(SEPARATORS));
    let is_variant =
        parts.find(|(one, other)| one != other).is_some_and(|(one, other)| is_tag(one) && is_tag(other));
    distance(typed, name) <= 1 && digits(typed) == digits(name) && !is_variant
}

/// Edit distance in which a character typed two places early or late is one edit: `tnyi` for `tiny`.
fn distance(typed: &str, name: &str) -> usize {
    let edits = strsim::osa_distance(typed, name);
    let (typed, name) = (typed.chars().collect::<Vec<_>>(), name.chars().collect::<Vec<_>>());
    let is_moved = |from: usize, to: usize| {
        let mut moved = typed.clone();
        let character = moved.remove(from);
        moved.insert(to, character);
        moved == name
    };
    let has_one_move = || (2..typed.len()).any(|at| is_moved(at, at - 2) || is_moved(at - 2, at));
    if edits == 2 && has_one_move() { 1 } else { edits }
}

/// The message for an unknown node, model, key or pool: with the nearest name, or else with the known ones.
pub fn unknown_name<S: AsRef<str>>(kind: &str, typed: &str, known: impl IntoIterator<Item = S>) -> String {
    let known: Vec<S> = known.into_iter().collect();
    let mut names: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    names.sort_unstable();
    names.dedup();
    let hint = match nearest(typed, &names) {
        Some(name) => format!("did you mean `{name}`?"),
        None if names.is_empty() => format!("there are no {kind}s yet"),
        None if names.len() <= MAX_LISTED => format!("the {kind}s are {}", names.join(", ")),
        None => format!(
            "the {kind}s are {} and {} more",
            names[..MAX_LISTED].join(", "),
            names.len() - MAX_LISTED
        ),
    };
    format!("no {kind} is named `{typed}`: {hint}")
}

/// Quotes a name, a path or an address where a shell needs that, so that a command works as printed.
pub fn shell_word(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "/._-:@".contains(c));
    if is_plain { word.to_owned() } else { shell_quoted(word) }
}

/// Puts any text into single quotes for a shell.
pub fn shell_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The first names of a list, and a count of the others.
pub fn some_of(names: &[String]) -> String {
    const NAMED: usize = 5;
    match names.len().saturating_sub(NAMED) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..NAMED].join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_that_zsh_would_expand_are_quoted() {
        for word in
            ["[fd00::1]:7712", "https://hub/m.gguf?download=true", "Jo (2)", "=mini", "~jo", "hi!", "#1", ""]
        {
            assert_eq!(shell_word(word), format!("'{word}'"));
        }
        for word in ["192.168.1.20:7712", "http://127.0.0.1:8080/v1", "admin@mini.local"] {
            assert_eq!(shell_word(word), word);
        }
    }

    #[test]
    fn the_nearest_name_is_suggested() {
        let known = ["studio", "mini-1", "mlx-community/Qwen3-8B-4bit", "tiny"];
        for (typed, expected) in [
            ("stuido", Some(known[0])),
            ("STUDIO", Some(known[0])),
            ("tnyi", Some(known[3])),
            ("mini1", Some(known[1])),
            ("qwen3-8b-4bti", Some(known[2])),
            ("qwen3", Some(known[2])),
            ("laptop", None),
            ("", None),
        ] {
            assert_eq!(nearest(typed, known), expected, "{typed}");
        }
    }

    #[test]
    fn a_sibling_of_a_known_model_is_not_a_misspelling() {
        let known = ["org/Qwen3-8B-4bit", "gemma-3-4b-it", "phi-q4_k_m", "own"];
        for typed in [
            "qwen3-8b-4bit",
            "org/qwen3-8b-4bti",
            "org/qwen38b-4bit",
            "gema-3-4b-it",
            "onw",
            "wno",
            "gmmea-3-4b-it",
        ] {
            assert!(misspelling_of(typed, known).is_some(), "{typed}");
        }
        for typed in [
            "org/Qwen3-4B-4bit",
            "org/Qwen3-8B-8bit",
            "org/Qwen3-8B",
            "org/Qwen3-8B-4bit-DWQ",
            "other/Qwen3-8B-4bit",
            "gemma-3-4b-pt",
            "phi-q4_k_s",
            "own2",
        ] {
            assert_eq!(misspelling_of(typed, known), None, "{typed}");
        }
    }

    #[test]
    fn without_a_near_name_the_known_ones_are_listed() {
        let message = |count| unknown_name("key", "zzzz", (0..count).map(|n| format!("k{n}")));
        assert_eq!(message(0), "no key is named `zzzz`: there are no keys yet");
        assert_eq!(message(2), "no key is named `zzzz`: the keys are k0, k1");
        assert!(message(10).ends_with("k7 and 2 more"));
    }
}
