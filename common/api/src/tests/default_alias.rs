//! The model that the name `default` leads to, for keys with and without a list of models.

use pomona_common::policy::key::{KeyRecord, KeyTerms};
use pomona_common::protocol::control::TextBundle;
use pomona_common::{Aliases, Class, Failure, KeyId, ModelRecord, Request};
use pomona_keys::KeySecret;

use super::fake::{Base, Events, Fake};
use crate::Backend;
use crate::backend::default_model::{find_model_for, with_aliased_models};

/// Has three models, and `default` leads to `target`.
struct Team {
    base: Base,
    target: &'static str,
}

impl Fake for Team {
    /// The last one is the usual choice, as all are alike.
    const LISTED: &'static [&'static str] = &["small", "chosen", "usual"];

    fn base(&self) -> &Base {
        &self.base
    }

    fn has_model(name: &str) -> bool {
        Self::LISTED.contains(&name)
    }

    fn aliases_in_force(&self) -> Aliases {
        Aliases { version: 1, models: [("default".parse().unwrap(), self.target.parse().unwrap())].into() }
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        unreachable!("no request is sent")
    }

    fn start(&self, _: Request, _: bool) -> Result<Events, Failure> {
        unreachable!("no request is sent")
    }
}

/// The model that a key with `models` gets for a name, and the class in that name.
fn found(target: &'static str, models: &[&str], name: &str) -> Option<(String, Option<Class>)> {
    let team = Team { base: Base::new(), target };
    let key = KeySecret::new(KeyId::from_bits(1), 7);
    let terms = KeyTerms {
        models: models.iter().map(|model| model.parse().unwrap()).collect(),
        ..KeyTerms::default()
    };
    team.access().learn(|ring| {
        ring.keys.insert(key.id(), KeyRecord { terms, ..KeyRecord::new("anna", key.hash(), 0) });
    });

    let caller = with_aliased_models(&team, team.access().owner(Some(key.id())).unwrap());
    let (model, class) = find_model_for(&team, &caller, name).ok()?;
    caller.may_ask(&model.name).is_ok().then(|| (model.name.to_string(), class))
}

#[test]
fn default_falls_back_only_where_the_alias_leads_to_no_usable_model() {
    for (target, models, name, expected) in [
        ("chosen", &[][..], "default", Some("chosen")),
        ("chosen", &["default"], "default", Some("chosen")),
        ("chosen", &["small"], "default", Some("small")),
        ("removed", &[], "default", Some("usual")),
        ("removed", &["small"], "default", Some("small")),
        ("removed", &["removed"], "default", None),
        ("chosen", &["small"], "chosen", None),
        ("chosen", &[], "removed", None),
    ] {
        let model = found(target, models, name).map(|(model, _)| model);
        assert_eq!(model.as_deref(), expected, "{name} with the alias at {target} and a key for {models:?}");
    }
}

#[test]
fn the_fallback_keeps_the_class_in_the_name() {
    assert_eq!(found("removed", &[], "default:batch"), Some(("usual".to_owned(), Some(Class::Batch))));
}
