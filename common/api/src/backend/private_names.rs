//! Finds the names by which clients reach a private model, so that no open model takes one unasked.

use std::collections::BTreeSet;

use pomona_common::{Aliases, ModelName, ModelRecord};

use super::naming::resolve_model;

/// The private model whose prompts a `new` model would get, if that is not private itself.
pub fn hidden_private_model(
    new: &ModelName,
    models: &[ModelRecord],
    aliases: &Aliases,
    private: &BTreeSet<ModelName>,
) -> Option<ModelName> {
    let former = former_model(new.as_str(), models, aliases, private);
    former.filter(|former| private.contains(former) && !private.contains(new))
}

/// The model that clients have meant by a name which no model has: an alias's, or a private one that has the name in another
/// notation. The alias `*` covers every new name, which says nothing of clients, except for `default`, which invitations ask for.
/// A removed model's name keeps its privacy.
pub fn former_model(
    name: &str,
    models: &[ModelRecord],
    aliases: &Aliases,
    private: &BTreeSet<ModelName>,
) -> Option<ModelName> {
    if models.iter().any(|model| model.name.as_str() == name) {
        return None;
    }
    let mut specific = aliases.clone();
    specific.models.retain(|alias, _| alias.as_str() != "*" || matches!(name, "*" | "default"));
    let removed = || private.iter().find(|model| model.as_str().eq_ignore_ascii_case(name));
    let by_notation = || {
        let found = resolve_model(name, models).filter(|_| aliases.find(name).is_none());
        private.get(&found?.name)
    };
    specific.find(name).or_else(removed).or_else(by_notation).cloned()
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;

    #[test]
    fn aliases_patterns_and_short_names_of_a_private_model_are_private_names() {
        let name = |text: &str| text.parse::<ModelName>().unwrap();
        let models = ["acme/Secret", "acme/open", "listed"].map(|model| ModelRecord {
            name: name(model),
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        });
        let mut aliases = Aliases::default();
        for (alias, model) in [
            ("support", "acme/Secret"),
            ("claude-*", "acme/Secret"),
            ("listed", "acme/Secret"),
            ("fast", "acme/open"),
        ] {
            aliases.models.insert(alias.parse().unwrap(), name(model));
        }
        let private = ["acme/Secret", "claude-own"].map(name).into();

        for (new, is_hiding) in [
            ("support", true),
            ("claude-x", true),
            ("secret", true),
            ("fast", false),
            ("open", false),
            ("other/support", false),
            ("listed", false),
            ("claude-own", false),
        ] {
            assert_eq!(
                hidden_private_model(&name(new), &models, &aliases, &private).is_some(),
                is_hiding,
                "{new}"
            );
        }

        aliases.models.insert("*".parse().unwrap(), name("acme/Secret"));
        let is_hiding = |new| hidden_private_model(&name(new), &models, &aliases, &private).is_some();
        assert_eq!(["default", "other"].map(is_hiding), [true, false]);
    }
}
