//! Finds the weight files that an earlier upload left beside those that the index names.

use std::collections::BTreeSet;

use serde_json::Value;

/// Returns the files among `shards` that are no part of the indexed model; none if the index names a missing shard.
/// A file that the index lacks stays if it only adds tensors, as a separate tower or MTP head does.
///
/// `tensors_of` gives the names in a file, or `None` if it has no valid header.
///
/// # Errors
/// Those of `tensors_of`.
pub fn leftover_shards<'a, E>(
    index: &[u8],
    shards: &[&'a str],
    mut tensors_of: impl FnMut(&str) -> Result<Option<BTreeSet<String>>, E>,
) -> Result<Vec<&'a str>, E> {
    let index: Value = serde_json::from_slice(index).unwrap_or_default();
    let places = index["weight_map"].as_object().into_iter().flatten();
    let places = places.filter_map(|(_, shard)| shard.as_str());
    let indexed: BTreeSet<&str> = places.filter(|name| is_shard(name)).collect();
    if indexed.is_empty() || !indexed.iter().all(|name| shards.contains(name)) {
        return Ok(Vec::new());
    }
    let others = shards.iter().copied().filter(|name| !indexed.contains(name));
    let (mut leftovers, undecided): (Vec<_>, Vec<_>) =
        others.partition(|name| is_of_other_series(name, &indexed));
    if undecided.is_empty() {
        return Ok(leftovers);
    }
    let mut taken = BTreeSet::new();
    for name in indexed {
        taken.extend(tensors_of(name)?.unwrap_or_default());
    }
    for name in undecided {
        if !tensors_of(name)?.is_some_and(|tensors| tensors.is_disjoint(&taken)) {
            leftovers.push(name);
        }
    }
    Ok(leftovers)
}

pub(super) fn is_shard(name: &str) -> bool {
    name.starts_with("model") && name.ends_with(".safetensors")
}

/// An old shard may hold only tensors that the new model lacks, such as a head, so its name decides.
fn is_of_other_series(name: &str, indexed: &BTreeSet<&str>) -> bool {
    let Some(own @ (stem, _)) = series(name) else {
        return false;
    };
    let indexed: Vec<_> = indexed.iter().filter_map(|name| series(name)).collect();
    let is_whole_model = stem == "model" || indexed.iter().any(|(other, _)| *other == stem);
    is_whole_model && !indexed.contains(&own)
}

/// `model` and `00003` of `model-00001-of-00003.safetensors`.
fn series(name: &str) -> Option<(&str, &str)> {
    let (start, count) = name.strip_suffix(".safetensors")?.rsplit_once("-of-")?;
    Some((start.rsplit_once('-')?.0, count))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use serde_json::json;

    use super::*;

    /// Files are given without their extension, with a letter for each tensor.
    fn leftovers(indexed: &[&str], files: &[(&str, Option<&str>)]) -> Vec<String> {
        let named = |stem: &str| format!("{stem}.safetensors");
        let places = indexed.iter().map(|stem| ((*stem).to_owned(), json!(named(stem))));
        let index = json!({ "weight_map": Value::Object(places.collect()) });
        let names: Vec<String> = files.iter().map(|(stem, _)| named(stem)).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let Ok(found) = leftover_shards(index.to_string().as_bytes(), &names, |name| {
            let (_, tensors) = files.iter().find(|(stem, _)| named(stem) == name).unwrap();
            Ok::<_, Infallible>(tensors.map(|tensors| tensors.chars().map(String::from).collect()))
        });
        found.iter().map(|name| name.replace(".safetensors", "")).collect()
    }

    #[test]
    fn other_sets_of_weights_go_and_additions_stay() {
        let pair = [("model-1-of-2", Some("a")), ("model-2-of-2", Some("b"))];
        let indexed = ["model-1-of-2", "model-2-of-2", "mtp"];
        for (other, tensors, is_leftover) in [
            ("model-1-of-3", Some("a"), true),
            ("model-3-of-3", Some("h"), true),
            ("model", Some("ab"), true),
            ("model.fp16", Some("ab"), true),
            ("model.fp16-2-of-2", Some("b"), true),
            ("model-damaged", None, true),
            ("model-tower", Some("v"), false),
            ("model-mtp-1-of-1", Some("m"), false),
        ] {
            let files = [pair[0], pair[1], (other, tensors)];
            let expected = Vec::from_iter(is_leftover.then_some(other));
            assert_eq!(leftovers(&indexed, &files), expected, "{other}");
        }
        let files = [pair[0], pair[1], ("model", Some("ab"))];
        assert_eq!(leftovers(&["model"], &files), indexed[..2]);
    }

    #[test]
    fn a_stale_index_leaves_nothing_out() {
        let files = [("model", Some("ab")), ("model-1-of-2", Some("a"))];
        for indexed in [&["model-1-of-2", "model-2-of-2"][..], &["mtp"], &[]] {
            assert!(leftovers(indexed, &files).is_empty(), "{indexed:?}");
        }
    }
}
