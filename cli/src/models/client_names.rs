//! Warns of what a change of aliases or models does to the names that clients send.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_admin::status::STATUS;
use pomona_admin::{aliases, shell_word};
use pomona_cluster_config::Config;
use pomona_common::policy::alias::DEFAULT_ALIAS;
use pomona_common::{Aliases, ModelName};

use crate::client::admin;
use crate::models::affected_jobs;
use crate::terminal::tables;

/// A warning is not worth a wait for a frozen coordinator.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Names {
    /// The catalogue, with each model's usable context.
    models: BTreeMap<String, u32>,
    aliases: Aliases,
    /// Whether other machines reach the team's endpoint.
    has_colleagues: bool,
}

/// Warns after a model has left the catalogue.
pub(super) fn warn_of_removal(config: &Config, model: &ModelName) {
    for warning in Names::fetch(config).unwrap_or_default().warnings_of_removal(model) {
        tables::inform(&format!("warning: {warning}"));
    }
    affected_jobs::warn(config, Some(model));
}

impl Names {
    pub(super) fn fetch(config: &Config) -> Option<Self> {
        let status = admin::call_within(config, LISTING_TIMEOUT, &STATUS, [])?;
        let listed = admin::call_within(config, LISTING_TIMEOUT, &aliases::SHOW, [])?;

        let models = status.models.iter().map(|model| {
            (model.record.name.to_string(), model.usable_context.unwrap_or(model.record.context))
        });
        Some(Self {
            models: models.collect(),
            aliases: Aliases { version: listed.version, models: listed.aliases },
            has_colleagues: status.team.is_some_and(|team| team.url.is_some()),
        })
    }

    pub(super) fn has_model(&self, name: &str) -> bool {
        self.models.contains_key(name)
    }

    /// `model` is the alias's new one, or `None` for its removal.
    pub(super) fn warning_of_change(mut self, alias: &str, model: Option<&ModelName>) -> Option<String> {
        let Some(model) = model else {
            self.aliases.models.retain(|pattern, _| !pattern.as_str().eq_ignore_ascii_case(alias));
            let still_answers =
                self.has_model(alias) || alias == DEFAULT_ALIAS || self.aliases.find(alias).is_some();
            return (!still_answers).then(|| format!("clients that ask for {alias} get 404 now"));
        };
        if self.has_model(alias) && alias != model.as_str() {
            return Some(format!(
                "the alias has no effect while a model is called {alias}: `pomona rm {alias} --all` removes that"
            ));
        }

        let before = *self.models.get(self.aliases.named(alias)?.as_str())?;
        let now = *self.models.get(model.as_str())?;
        (now < before).then(|| {
            format!(
                "{model} has {now} tokens of context instead of {before}. Invited agents keep the old figure, so a long \
                 conversation is refused once, and then shortened: `pomona key rotate NAME` prints a new invitation"
            )
        })
    }

    fn warnings_of_removal(&self, model: &ModelName) -> Vec<String> {
        let leading_there = self.aliases.models.iter().filter(|(_, target)| *target == model);
        let mut warnings: Vec<String> = leading_there
            .map(|(alias, _)| {
                let effect = if alias.as_str() == DEFAULT_ALIAS { "get the endpoint's choice" } else { "get 404" };
                let word = shell_word(alias.as_str());
                format!("clients that ask for {alias} {effect} now: `pomona model alias {word} MODEL` gives them a model")
            })
            .collect();

        let is_replaced =
            self.aliases.find(model.as_str()).is_some_and(|target| self.has_model(target.as_str()));
        if self.has_colleagues && !is_replaced {
            warnings.push(format!(
                "clients that name {model}, as invitations before 0.8.0 do, get 404 now: `pomona model alias {model} MODEL` \
                 gives them a model"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(aliases: &[(&str, &str)]) -> Names {
        let aliases = aliases.iter().map(|(alias, model)| (alias.parse().unwrap(), model.parse().unwrap()));
        Names {
            models: [("long".to_owned(), 100_000), ("short".to_owned(), 32_000)].into(),
            aliases: Aliases { version: 1, models: aliases.collect() },
            has_colleagues: true,
        }
    }

    #[test]
    fn a_change_warns_only_if_it_has_no_effect_or_harms_clients() {
        for (alias, model, expected) in [
            ("long", Some("short"), Some("has no effect")),
            ("default", Some("short"), Some("32000 tokens of context instead of 100000")),
            ("coder", Some("long"), None),
            ("new", Some("short"), None),
            ("coder", None, Some("get 404")),
            ("default", None, None),
            ("gpt-4o", None, None),
        ] {
            let names =
                names(&[("default", "long"), ("coder", "short"), ("gpt-4o", "long"), ("gpt-*", "long")]);
            let warning = names.warning_of_change(alias, model.map(|model| model.parse().unwrap()).as_ref());
            assert_eq!(warning.is_some(), expected.is_some(), "{alias}: {warning:?}");
            assert!(warning.unwrap_or_default().contains(expected.unwrap_or_default()), "{alias}");
        }
    }

    #[test]
    fn a_removal_names_the_clients_that_lose_their_model() {
        let old = "old".parse().unwrap();
        let warnings = names(&[("claude-*", "old"), ("default", "old")]).warnings_of_removal(&old).join("\n");
        for part in
            ["claude-* get 404", "default get the endpoint's choice", "`pomona model alias old MODEL`"]
        {
            assert!(warnings.contains(part), "{warnings}");
        }

        assert!(names(&[("old", "long")]).warnings_of_removal(&old).is_empty());
        assert!(Names { has_colleagues: false, ..names(&[]) }.warnings_of_removal(&old).is_empty());
    }
}
