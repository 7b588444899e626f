//! Resolves the model names that clients send.

use pomona_common::policy::class::split_alias;
use pomona_common::{Aliases, Class, Failure, ModelRecord};

use crate::backend::Backend;

/// The tag that Ollama's clients expect after a name without one.
pub(crate) const DEFAULT_TAG: &str = ":latest";

/// The model that a request names, and the class from the end of the name. Exact names take precedence over aliases,
/// and both over names in a client's own notation.
pub fn find_model<B: Backend>(backend: &B, name: &str) -> Result<(ModelRecord, Option<Class>), Failure> {
    let name = without_default_tag(backend, name);
    let of_class = split_alias(name);
    let names = [
        Some((name, None)),
        of_class.map(|(name, class)| (name, Some(class))),
    ];
    let names = || names.into_iter().flatten();
    // A name means the same model away from the cluster, so that no other one answers in its place.
    let unreachable = backend.unreachable_models();
    let find_unreachable = |name: &str| unreachable.iter().find(|record| record.name.as_str() == name);
    let find = |name: &str| backend.model(name).or_else(|| find_unreachable(name).cloned());
    let exact = names().find_map(|(name, class)| Some((find(name)?, class)));
    let found = exact.or_else(|| {
        let aliases = backend.aliases();
        // A pattern takes the class at the end for a part of the name.
        let alias = names().rev().find_map(|(name, class)| {
            let model = aliases.find(name)?;
            Some((find(model.as_str())?, class))
        });
        alias.or_else(|| {
            let mut models = backend.models();
            models.extend(unreachable.iter().cloned());
            names().find_map(|(name, class)| Some((resolve_model(name, &models)?.clone(), class)))
        })
    });
    let (record, class) = found.ok_or_else(|| Failure::unknown_model(name))?;
    if find_unreachable(record.name.as_str()).is_some() {
        let model = record.name.to_string();
        return Err(Failure::Unreachable { model });
    }
    Ok((record, class))
}

/// Removes the tag that `/api/tags` adds to a model or an alias, so that no pattern takes the name for another model.
fn without_default_tag<'a, B: Backend>(backend: &B, name: &'a str) -> &'a str {
    let is_listed = |name: &str| {
        let aliases = backend.aliases();
        backend.model(name).is_some() || aliases.names().any(|(alias, _)| alias.as_str() == name)
    };
    let plain = name.strip_suffix(DEFAULT_TAG);
    plain
        .filter(|plain| is_listed(plain) && !is_listed(name))
        .unwrap_or(name)
}

/// The only model that matches a name in a client's own notation: `openai/org/Model:latest`, or else `Model` without
/// its publisher. Ollama's `model:tag` is `model-tag`.
pub fn resolve_model<'a>(name: &str, models: &'a [ModelRecord]) -> Option<&'a ModelRecord> {
    let plain = |name: &str| {
        let name = name.to_lowercase();
        let name = name.strip_suffix(DEFAULT_TAG).unwrap_or(&name);
        name.strip_prefix("openai/").unwrap_or(name).replace(':', "-")
    };
    let name = plain(name);
    let matching = |is_match: &dyn Fn(&str) -> bool| -> Vec<&'a ModelRecord> {
        let same = models
            .iter()
            .filter(|model| is_match(&plain(model.name.as_str())));
        same.collect()
    };
    let mut same = matching(&|whole| whole == name);
    if same.is_empty() {
        same = matching(&|whole| whole.split_once('/').is_some_and(|(_, short)| short == name));
    }
    same.pop().filter(|_| same.is_empty())
}

/// Models as clients list them, under each of their names.
pub(crate) fn listed(models: Vec<ModelRecord>, aliases: &Aliases) -> Vec<(String, ModelRecord)> {
    let of_alias = |(alias, model): (&pomona_common::AliasPattern, &pomona_common::ModelName)| {
        let is_free = models.iter().all(|record| record.name.as_str() != alias.as_str());
        let record = models.iter().find(|record| record.name == *model)?;
        is_free.then(|| (alias.to_string(), record.clone()))
    };
    let more: Vec<_> = aliases.names().filter_map(of_alias).collect();
    let own = models
        .iter()
        .map(|record| (record.name.to_string(), record.clone()));
    own.chain(more).collect()
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;

    fn resolved(name: &str, stored: &[&str]) -> Option<String> {
        let record = |name: &&str| ModelRecord {
            name: name.parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: 0,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s: 0,
        };
        let models: Vec<ModelRecord> = stored.iter().map(record).collect();
        resolve_model(name, &models).map(|model| model.name.to_string())
    }

    #[test]
    fn ollama_tag_resolves_to_its_derived_name() {
        let stored = ["smollm2-135m", "smollm2"];
        assert_eq!(resolved("smollm2:135m", &stored).as_deref(), Some(stored[0]));
        assert_eq!(resolved("smollm2:360m", &stored), None);
    }

    #[test]
    fn name_without_publisher_resolves_if_unique() {
        for name in ["model", "openai/Model:latest"] {
            assert_eq!(
                resolved(name, &["a/Model", "a/Model-2"]).as_deref(),
                Some("a/Model")
            );
        }
        assert_eq!(resolved("model", &["a/Model", "MODEL"]).as_deref(), Some("MODEL"));
        assert_eq!(resolved("model", &["a/Model", "b/Model"]), None);
        assert_eq!(resolved("b/model", &["a/Model"]), None);
    }
}
