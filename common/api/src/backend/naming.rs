//! Resolves the model names that clients send.

use pomona_common::policy::class::split_alias;
use pomona_common::{Aliases, Class, Failure, ModelRecord};

use crate::backend::Backend;

/// The tag that Ollama's clients expect after a name without one.
pub(crate) const DEFAULT_TAG: &str = ":latest";

/// The models and aliases among which a name is resolved.
trait Names {
    fn model(&self, name: &str) -> Option<ModelRecord>;
    fn models(&self) -> Vec<ModelRecord>;
    fn aliases(&self) -> Aliases;
}

/// A name means the same model away from the cluster, so that no other one answers in its place.
struct EndpointNames<'a, B> {
    backend: &'a B,
    unreachable: &'a [ModelRecord],
}

impl<B: Backend> Names for EndpointNames<'_, B> {
    fn model(&self, name: &str) -> Option<ModelRecord> {
        let unreachable = || named(name, self.unreachable).cloned();
        self.backend.model(name).or_else(unreachable)
    }

    fn models(&self) -> Vec<ModelRecord> {
        let mut models = self.backend.models();
        models.extend_from_slice(self.unreachable);
        models
    }

    fn aliases(&self) -> Aliases {
        self.backend.aliases()
    }
}

struct ListedNames<'a> {
    models: &'a [ModelRecord],
    aliases: &'a Aliases,
}

impl Names for ListedNames<'_> {
    fn model(&self, name: &str) -> Option<ModelRecord> {
        named(name, self.models).cloned()
    }

    fn models(&self) -> Vec<ModelRecord> {
        self.models.to_vec()
    }

    fn aliases(&self) -> Aliases {
        self.aliases.clone()
    }
}

fn named<'a>(name: &str, models: &'a [ModelRecord]) -> Option<&'a ModelRecord> {
    models.iter().find(|record| record.name.as_str() == name)
}

/// The model that a request names, and the class from the end of the name. Exact names take precedence over aliases,
/// and both over names in a client's own notation.
pub fn find_model<B: Backend>(backend: &B, name: &str) -> Result<(ModelRecord, Option<Class>), Failure> {
    // Read before the names, which may arrive meanwhile.
    let why_missing = backend.why_models_may_be_missing();
    let unreachable = &backend.unreachable_models();

    let known = EndpointNames { backend, unreachable };
    let (record, class) = resolve(&known, name).ok_or_else(|| match why_missing {
        Some(why) => Failure::node_not_ready(name, why),
        None => Failure::unknown_model(name),
    })?;
    if named(record.name.as_str(), unreachable).is_some() {
        return Err(backend.unreachable_failure(record.name.to_string()));
    }
    Ok((record, class))
}

fn resolve(known: &impl Names, name: &str) -> Option<(ModelRecord, Option<Class>)> {
    let name = without_default_tag(known, name);
    let of_class = split_alias(name);
    let names = [Some((name, None)), of_class.map(|(name, class)| (name, Some(class)))];
    let names = || names.into_iter().flatten();
    let exact = names().find_map(|(name, class)| Some((known.model(name)?, class)));
    exact.or_else(|| {
        let aliases = known.aliases();
        // A pattern takes the class at the end for a part of the name.
        let alias = names().rev().find_map(|(name, class)| {
            let model = aliases.find(name)?;
            Some((known.model(model.as_str())?, class))
        });
        alias.or_else(|| {
            let models = known.models();
            names().find_map(|(name, class)| Some((resolve_model(name, &models)?.clone(), class)))
        })
    })
}

/// A name of the cluster that would mean another model, or none, if `new` joined its `models`. It is always a form of
/// the new model's own name, so it reveals no other.
pub fn taken_name(new: &ModelRecord, models: &[ModelRecord], aliases: &Aliases) -> Option<String> {
    let own = new.name.as_str();
    if named(own, models).is_some() {
        return None;
    }
    // An alias outlives its model, and would lead to the next one of that name.
    if aliases.models.values().any(|model| *model == new.name) {
        return Some(own.to_owned());
    }
    let with_new = [models, std::slice::from_ref(new)].concat();
    let meaning = |models: &[ModelRecord], name: &str| {
        resolve(&ListedNames { models, aliases }, name).map(|(record, _)| record.name)
    };
    notations(own).into_iter().find(|name| {
        let before = meaning(models, name);
        let is_in_use = before.is_some() || aliases.find(name).is_some();
        is_in_use && meaning(&with_new, name) != before
    })
}

/// The names under which [`resolve`] may find a model, the plainest first.
fn notations(model: &str) -> Vec<String> {
    let short = model.split_once('/').map(|(_, short)| short);
    let mut names = Vec::new();
    for name in [Some(model), short].into_iter().flatten() {
        names.extend([name.to_owned(), name.to_lowercase(), format!("{name}{DEFAULT_TAG}")]);
        names.extend(Class::ALL.map(|class| format!("{name}:{}", class.as_str())));
        names.extend(name.rsplit_once('-').map(|(model, tag)| format!("{model}:{tag}")));
    }
    names
}

/// Removes the tag that `/api/tags` adds to a model or an alias, so that no pattern takes the name for another model.
fn without_default_tag<'a>(known: &impl Names, name: &'a str) -> &'a str {
    let is_listed = |name: &str| {
        let aliases = known.aliases();
        known.model(name).is_some() || aliases.names().any(|(alias, _)| alias.as_str() == name)
    };
    let plain = name.strip_suffix(DEFAULT_TAG);
    plain.filter(|plain| is_listed(plain) && !is_listed(name)).unwrap_or(name)
}

/// The only model that matches a name in a client's own notation: `openai/org/Model:latest`, or else `Model` without
/// its publisher. Ollama's `model:tag` is `model-tag`.
pub fn resolve_model<'a>(name: &str, models: &'a [ModelRecord]) -> Option<&'a ModelRecord> {
    let plain = |name: &str| {
        let name = name.to_lowercase();
        let name = name.trim_suffix(DEFAULT_TAG);
        name.trim_prefix("openai/").replace(':', "-")
    };
    let name = plain(name);
    let matching = |is_match: &dyn Fn(&str) -> bool| -> Vec<&'a ModelRecord> {
        let same = models.iter().filter(|model| is_match(&plain(model.name.as_str())));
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
    let own = models.iter().map(|record| (record.name.to_string(), record.clone()));
    own.chain(more).collect()
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;

    fn record(name: &str) -> ModelRecord {
        ModelRecord {
            name: name.parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: 0,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s: 0,
        }
    }

    fn resolved(name: &str, stored: &[&str]) -> Option<String> {
        let models: Vec<_> = stored.iter().copied().map(record).collect();
        resolve_model(name, &models).map(|model| model.name.to_string())
    }

    #[test]
    fn a_new_model_takes_every_name_whose_meaning_it_changes() {
        let models = ["ours", "org/Large", "a/Twin", "b/Twin"].map(record);
        let mut aliases = Aliases::default();
        for (pattern, model) in [
            ("coder", "ours"),
            ("claude-*", "ours"),
            ("llama3:8b", "ours"),
            ("review:batch", "ours"),
            ("old", "removed"),
        ] {
            aliases.models.insert(pattern.parse().unwrap(), model.parse().unwrap());
        }
        for (new, taken) in [
            ("coder", Some("coder")),
            ("Coder", Some("Coder")),
            ("claude-opus", Some("claude-opus")),
            ("review", Some("review:batch")),
            ("old", Some("old")),
            ("x/old", Some("old")),
            ("removed", Some("removed")),
            ("OURS", Some("OURS")),
            ("openai/ours", Some("openai/ours")),
            ("large", Some("large")),
            ("org/large", Some("org/large")),
            ("other/Large", Some("Large")),
            ("large-batch", Some("large:batch")),
            // Exact names and aliases take precedence over these models' short names and tags.
            ("x/ours", None),
            ("x/coder", None),
            ("llama3-8b", None),
            ("c/Twin", None),
            ("ours", None),
            ("theirs", None),
        ] {
            let found = taken_name(&record(new), &models, &aliases);
            assert_eq!(found.as_deref(), taken, "{new}");
        }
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
            assert_eq!(resolved(name, &["a/Model", "a/Model-2"]).as_deref(), Some("a/Model"));
        }
        assert_eq!(resolved("model", &["a/Model", "MODEL"]).as_deref(), Some("MODEL"));
        assert_eq!(resolved("model", &["a/Model", "b/Model"]), None);
        assert_eq!(resolved("b/model", &["a/Model"]), None);
    }
}
