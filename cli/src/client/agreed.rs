//! Versioned settings of the whole cluster: what their commands share.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use pomona_admin::versioned::{Change, Version};
use pomona_admin::{Changed, Endpoint, Reply};
use pomona_cluster_config::Config;
use serde::Serialize;

use crate::client::admin;
use crate::terminal::tables;

/// A change of these values in the current version.
pub(crate) fn setting<V>(values: impl Into<BTreeMap<String, V>>) -> Change<V> {
    Change { set: values.into(), ..Change::default() }
}

/// A return to an earlier version.
pub(crate) fn rollback<V>(version: u64) -> Change<V> {
    Change { to_version: Some(version), ..Change::default() }
}

/// Makes a new version in the name of the shell's user, and prints `done`.
pub(crate) fn change<V: Serialize>(
    config: &Config,
    endpoint: &Endpoint<Change<V>, Changed>,
    change: Change<V>,
    done: &str,
) -> anyhow::Result<()> {
    let by = admin::user(config);
    admin::call(config, endpoint, [], &Change { by, ..change })?;
    tables::say(done);
    Ok(())
}

/// Prints a response as JSON, or with `show`.
pub(crate) fn print<T>(reply: &Reply<T>, json: bool, show: impl FnOnce(&T)) {
    if json {
        tables::print_json(&reply.json);
    } else {
        show(&reply.value);
    }
}

/// Parses arguments of the form NAME=VALUE. `form` describes them, with an example.
pub(crate) fn assignments<V>(
    texts: &[String],
    form: &str,
    parse: impl Fn(&str, &str) -> anyhow::Result<V>,
) -> anyhow::Result<BTreeMap<String, V>> {
    let mut values = BTreeMap::new();
    for text in texts {
        let (name, value) = text.split_once('=').with_context(|| format!("`{text}` is not {form}"))?;
        let earlier = values.insert(name.to_owned(), parse(name, value)?);
        ensure!(earlier.is_none(), "{name} is given twice: keep one");
    }
    Ok(values)
}

/// Parses whole numbers by name, written as in `example`.
pub(crate) fn numbers(texts: &[String], example: &str) -> anyhow::Result<BTreeMap<String, u32>> {
    assignments(texts, &format!("NAME=VALUE, such as {example}"), |name, value| {
        let invalid = || format!("{name} must be a whole number from 0 to {}, not `{value}`", u32::MAX);
        value.parse().ok().with_context(invalid)
    })
}

/// Prints the author of each version.
pub(crate) fn versions(history: &[Version]) {
    for Version { version, by, .. } in history {
        tables::say(&format!("version {version} by {by}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_assignment_error_shows_the_expected_form() {
        let parse = |texts: &str| numbers(&texts.split(' ').map(String::from).collect::<Vec<_>>(), "a=1");
        assert_eq!(parse("a=1 b=2").unwrap(), [("a".into(), 1), ("b".into(), 2)].into());
        for (texts, why) in [("a", "such as a=1"), ("a=-1", "whole number"), ("a=1 a=2", "given twice")] {
            assert!(parse(texts).unwrap_err().to_string().contains(why), "{texts}");
        }
    }
}
