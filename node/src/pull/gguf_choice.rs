//! Selects one model among the GGUF files of a repository.

use std::collections::BTreeMap;

/// Selects one model among the GGUF files of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum GgufChoice {
    /// As in `Q4_K_M`.
    Quantization(String),
    /// A file or a folder.
    Path(String),
}

/// The quantisation that llama.cpp and Ollama take from the hub when none is named.
const DEFAULT_QUANTIZATION: &str = "Q4_K_M";
/// Models that a refusal lists.
const MAX_LISTED: usize = 40;

/// Returns the paths of the model's parts in order, or a message that lists the choices.
pub(super) fn select<'a>(paths: &[&'a str], choice: Option<&GgufChoice>) -> Result<Vec<&'a str>, String> {
    let all = models(paths);
    let mut found: Vec<&Vec<&str>> = match choice {
        None if all.len() == 1 => all.iter().collect(),
        None => with_quantization(&all, DEFAULT_QUANTIZATION),
        Some(GgufChoice::Quantization(tag)) => with_quantization(&all, tag),
        Some(GgufChoice::Path(chosen)) => {
            let is_chosen = |path: &&str| path == chosen || path.starts_with(&format!("{chosen}/"));
            all.iter().filter(|parts| parts.iter().any(is_chosen)).collect()
        }
    };
    // Some publishers offer a model both whole and split.
    found.sort_by_key(|parts| (stem(parts[0]), parts.len()));
    found.dedup_by_key(|parts| stem(parts[0]));
    match found.as_slice() {
        [parts] => complete(parts),
        [] if all.is_empty() => Err("it has no GGUF file".to_owned()),
        [] => Err(format!(
            "choose one of its GGUF files, as OWNER/MODEL:QUANTISATION or by the file's URL: {}",
            listed(all.iter())
        )),
        _ => Err(format!("several files match, pull one by its URL: {}", listed(found.into_iter()))),
    }
}

/// A file's name without folder, part number and extension.
pub(super) fn stem(path: &str) -> &str {
    let name = path.rsplit('/').next().unwrap_or(path);
    let stem = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
    match part(name) {
        Some(_) => stem.rsplitn(4, '-').last().unwrap_or(stem),
        None => stem,
    }
}

/// Which part of a split model a file is: `NAME-00002-of-00003.gguf`.
pub(super) fn part(name: &str) -> Option<u32> {
    let (before, after) = name.rsplit_once("-of-")?;
    let number = before.rsplit_once('-')?.1;
    let is_number = |text: &str| text.len() == 5 && text.bytes().all(|b| b.is_ascii_digit());
    (is_number(number) && is_number(after.split('.').next()?)).then(|| number.parse().ok())?
}

/// Groups files into models, none of them empty.
fn models<'a>(paths: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut models: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for path in paths.iter().copied().filter(|path| is_gguf(path)) {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        if !is_sidecar(stem(name)) {
            models.entry((folder, stem(name), part(name).is_some())).or_default().push(path);
        }
    }
    models.into_values().collect()
}

/// Vision projectors, importance matrices and MTP heads, which llama.cpp's converter names `mtp-MODEL`.
fn is_sidecar(stem: &str) -> bool {
    let stem = stem.to_ascii_lowercase();
    stem.contains("mmproj")
        || stem.starts_with("imatrix")
        || stem.ends_with("imatrix")
        || stem.starts_with("mtp-")
}

fn with_quantization<'a, 'b>(models: &'a [Vec<&'b str>], tag: &str) -> Vec<&'a Vec<&'b str>> {
    let matching = models.iter().filter(|parts| has_tag(stem(parts[0]), tag));
    // Unsloth's `UD-Q4_K_M` is another quantisation than the `Q4_K_M` beside it.
    let (dynamic, plain): (Vec<_>, Vec<_>) =
        matching.partition(|parts| has_tag(stem(parts[0]), &format!("UD-{tag}")));
    if plain.is_empty() { dynamic } else { plain }
}

/// Matches whole words: `F16` is not in `BF16`, nor `Q6_K` in `Q6_K_L`.
fn has_tag(stem: &str, tag: &str) -> bool {
    let (stem, tag) = (stem.to_ascii_lowercase(), tag.to_ascii_lowercase());
    stem.match_indices(&tag).any(|(at, _)| {
        let (before, after) = (&stem[..at], &stem[at + tag.len()..]);
        (before.is_empty() || before.ends_with(['-', '.', '_']))
            && (after.is_empty() || after.starts_with(['-', '.']))
    })
}

fn complete<'a>(parts: &[&'a str]) -> Result<Vec<&'a str>, String> {
    let mut parts = parts.to_vec();
    parts.sort_unstable();
    let count = format!("-of-{:05}.", parts.len());
    match parts.iter().find(|path| part(path).is_some() && !path.contains(&count)) {
        Some(path) => Err(format!("other parts of `{path}` are missing")),
        None => Ok(parts),
    }
}

fn listed<'a>(models: impl Iterator<Item = &'a Vec<&'a str>>) -> String {
    let firsts = models.take(MAX_LISTED).map(|parts| parts[0]);
    firsts.collect::<Vec<_>>().join(", ")
}

pub(super) fn is_gguf(path: &str) -> bool {
    path.to_ascii_lowercase().ends_with(".gguf")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 14] = [
        "README.md",
        "imatrix_unsloth.gguf",
        "mmproj-F16.gguf",
        "m-BF16.gguf",
        "m-Q4_K_M.gguf",
        "m-UD-Q4_K_M.gguf",
        "m-UD-Q4_K_XL.gguf",
        "m-Q6_K_L.gguf",
        "m.q5_0.gguf",
        "m.q5_0-00001-of-00002.gguf",
        "m.q5_0-00002-of-00002.gguf",
        "Q8_0/m-Q8_0-00002-of-00002.gguf",
        "Q8_0/m-Q8_0-00001-of-00002.gguf",
        "m-Q4_1-00001-of-00002.gguf",
    ];

    fn tagged(files: &[&'static str], tag: &str) -> Result<Vec<&'static str>, String> {
        select(files, Some(&GgufChoice::Quantization(tag.to_owned())))
    }

    #[test]
    fn a_quantisation_selects_one_model_with_all_its_parts() {
        let split = [FILES[12], FILES[11]];
        assert_eq!(select(&FILES, None).unwrap(), ["m-Q4_K_M.gguf"]);
        assert_eq!(select(&FILES[..4], None).unwrap(), ["m-BF16.gguf"]);
        assert_eq!(tagged(&FILES, "q4_k_m").unwrap(), ["m-Q4_K_M.gguf"]);
        assert_eq!(tagged(&FILES, "UD-Q4_K_M").unwrap(), ["m-UD-Q4_K_M.gguf"]);
        assert_eq!(tagged(&FILES, "Q4_K_XL").unwrap(), ["m-UD-Q4_K_XL.gguf"]);
        assert_eq!(tagged(&FILES, "Q5_0").unwrap(), ["m.q5_0.gguf"]);
        assert_eq!(tagged(&FILES, "Q8_0").unwrap(), split);
        for path in ["Q8_0", FILES[11]] {
            assert_eq!(select(&FILES, Some(&GgufChoice::Path(path.into()))).unwrap(), split);
        }
    }

    #[test]
    fn near_or_ambiguous_match_is_rejected() {
        for tag in ["F16", "Q6_K", "Q4"] {
            assert!(tagged(&FILES, tag).unwrap_err().contains("m-BF16.gguf, "), "{tag}");
        }
        assert!(tagged(&FILES, "Q4_1").unwrap_err().contains("missing"));
        let sizes = ["7b-Q4_0.gguf", "13b-Q4_0.gguf"];
        assert!(tagged(&sizes, "Q4_0").unwrap_err().contains("several"));
    }
}
