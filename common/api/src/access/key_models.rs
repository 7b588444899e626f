//! The models that an API key may use.

use std::collections::BTreeSet;

use pomona_common::policy::key::KeyTerms;
use pomona_common::{Aliases, ModelName};

/// The default allows all.
#[derive(Debug, Clone, Default)]
pub struct KeyModels(Option<BTreeSet<ModelName>>);

impl KeyModels {
    /// A name in the key's terms also allows the model of the alias with that name. Patterns do not count, or `*`
    /// would widen every key.
    pub fn with_aliases(terms: &KeyTerms, aliases: &Aliases, is_model: impl Fn(&ModelName) -> bool) -> Self {
        let names = terms.models.iter().filter(|name| !is_model(name));
        let aliased = names.filter_map(|name| aliases.named(name.as_str()));
        let all = || terms.models.iter().chain(aliased).cloned().collect();
        Self((!terms.models.is_empty()).then(all))
    }

    pub fn allow(&self, model: &ModelName) -> bool {
        self.0.as_ref().is_none_or(|models| models.contains(model))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gets_the_model_of_an_alias_that_it_names_and_of_no_pattern() {
        let mut aliases = Aliases::default();
        for (alias, model) in [("coder", "new"), ("*", "large"), ("stored", "shadowed")] {
            aliases.models.insert(alias.parse().unwrap(), model.parse().unwrap());
        }
        let models = ["Coder", "removed", "stored"].map(|name| name.parse().unwrap()).into();
        let terms = KeyTerms { models, ..KeyTerms::default() };

        let allowed = KeyModels::with_aliases(&terms, &aliases, |name| name.as_str() == "stored");

        let seen = ["new", "stored", "large", "shadowed"].map(|name| allowed.allow(&name.parse().unwrap()));
        assert_eq!(seen, [true, true, false, false]);
    }
}
