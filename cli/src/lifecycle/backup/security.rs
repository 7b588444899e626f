//! The `security.*` settings in a backup, without which a restored coordinator would admit more than before.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use pomona_cluster_config::{Config, Environment, Source, edit};
use pomona_common::durable;
use serde_json::Value;

const SECTION: &str = "security.";

/// The values by their keys, apart from defaults.
pub(crate) fn of(config: &Config) -> BTreeMap<String, Value> {
    let none = BTreeMap::<String, String>::new();
    let defaults = Config::inspect("", &none).0.settings("", &none);
    let mut settings = config.settings("", &none);
    settings.retain(|one| {
        one.key.starts_with(SECTION)
            && !defaults.iter().any(|default| (&default.key, &default.value) == (&one.key, &one.value))
    });
    settings.into_iter().map(|one| (one.key, one.value)).collect()
}

/// Adds them to a configuration file, and returns their keys. A setting that this machine has made itself stays.
pub(crate) fn restore(
    settings: &BTreeMap<String, Value>,
    file: &Path,
    environment: &dyn Environment,
) -> anyhow::Result<Vec<String>> {
    // A symbolic link stays one.
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let mut text = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };

    let mut added = Vec::new();
    for own in Config::load(&text, environment)?.settings(&text, environment) {
        let is_open = own.key.starts_with(SECTION) && own.source == Source::Default;
        if let Some(value) = settings.get(&own.key).filter(|_| is_open) {
            text =
                edit::set(&text, &own.key, &value.as_str().map_or_else(|| value.to_string(), str::to_owned))?;
            added.push(own.key);
        }
    }
    if !added.is_empty() {
        Config::load(&text, environment)?;
        durable::write(&file, text)?;
    }
    Ok(added)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_of_them_return_apart_from_those_that_the_new_machine_sets() -> anyhow::Result<()> {
        let none = BTreeMap::<String, String>::new();
        let before = "[security]\napprove = 'manual'\nrequire_keys = true\nproxies_need_keys = false\nmetrics_keys = ['a', 'b']";
        let carried = of(&Config::load(before, &none)?);
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("config.toml");

        assert_eq!(restore(&of(&Config::load("", &none)?), &file, &none)?, [""; 0]);
        assert!(!file.exists());

        fs::write(&file, "# Mine\n[security]\nproxies_need_keys = true\n")?;
        assert_eq!(restore(&carried, &file, &none)?.len(), 3);
        let text = fs::read_to_string(&file)?;
        let after = Config::load(&text, &none)?;
        assert!(
            after.approve_manually
                && after.require_keys
                && after.proxies_need_keys
                && text.contains("# Mine")
        );
        assert_eq!(after.metrics_keys, Some(vec!["a".to_owned(), "b".to_owned()]));
        Ok(())
    }
}
