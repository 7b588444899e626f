//! Warnings about variables that look like Pomona's, but are misspelt or have no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_admin::nearest;
use pomona_admin::tools::API_KEY_VARIABLE;
use pomona_cluster_config::{CloudKey, Config, Setting, Source, variable_names};
use pomona_report::document::printable;

use super::no_effect::{self, MachineFacts};
use crate::client::admin;
use crate::host::part::Part;
use crate::host::settings::Settings;
use crate::host::wait::wait_for;
use crate::terminal::tables;

/// The prefix of mlx-batch-server's variables.
const BATCH_PREFIX: &str = "MLX_BATCH_";
const PREFIXES: [&str; 2] = ["POMONA_", BATCH_PREFIX];
/// Variables that commands read, and that are no settings.
const OF_COMMANDS: [&str; 5] =
    [API_KEY_VARIABLE, "POMONA_URL", "POMONA_CACERT", "POMONA_CONFIG", "POMONA_LOG"];
/// Prefixes of the variables of this project's tests and benchmarks.
const OF_DEVELOPERS: [&str; 2] = ["POMONA_TEST_", "POMONA_BENCH_"];
/// Settings of addresses and names, which a team may well export alike on all its machines.
const HARMLESS_KEYS: [&str; 3] = ["http.", "quic.", "node.name"];
/// Longest wait of a process that has just started for a coordinator, which knows the agreed knobs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

type Variables = BTreeMap<String, String>;

/// Prints the warnings about this shell's variables, and about those of the running parts.
pub(crate) fn warn(config: &Config) {
    for note in notes(config, &MachineFacts::read(config, &[])) {
        tables::inform(&format!("warning: {note}"));
    }
}

/// As [`warn`], in the background of a process that has just started.
pub(crate) fn warn_once_connected(config: &Config) {
    let config = config.clone();
    std::thread::spawn(move || {
        wait_for(CONNECT_TIMEOUT, || admin::status(&config).ok());
        warn(&config);
    });
}

/// The variable that sets a knob of this machine's running node.
pub(crate) fn variable_of_knob(config: &Config, knob: &str) -> Option<&'static str> {
    let node = Settings::of_running(&config.state, Part::Node)?;
    pomona_cluster_config::overriding_variable(&format!("engine.{knob}"), &node.variables)
}

/// The warnings that need no coordinator.
pub(crate) fn unknown(config: &Config) -> BTreeSet<String> {
    let names = environments(config).into_iter().flat_map(|(_, variables)| variables.into_keys());
    names.filter_map(|name| unknown_note(&name, config)).collect()
}

pub(super) fn notes(config: &Config, machine: &MachineFacts) -> BTreeSet<String> {
    let mut notes = unknown(config);
    for (file, variables) in environments(config) {
        notes.extend(idle_notes(&file, &variables, machine));
    }
    notes
}

/// The text of the file and the variables, of each running part and of this shell.
fn environments(config: &Config) -> Vec<(String, Variables)> {
    let running = Part::ALL.into_iter().filter_map(|part| Settings::of_running(&config.state, part));
    let mut all: Vec<_> = running.map(|one| (one.loaded_text().unwrap_or_default(), one.variables)).collect();

    let of_shell = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let file = match all.first() {
        Some((file, _)) => file.clone(),
        None => std::fs::read_to_string(config.state_folder().config_file()).unwrap_or_default(),
    };
    all.push((file, of_shell.filter(|(_, value)| !value.is_empty()).collect()));
    all
}

/// Names a variable with one of Pomona's prefixes that nothing reads. Its value may be a secret.
fn unknown_note(name: &str, config: &Config) -> Option<String> {
    let prefix = PREFIXES.into_iter().find(|prefix| name.to_uppercase().starts_with(prefix))?;
    let known: Vec<_> = variable_names().chain(OF_COMMANDS).collect();
    let is_cloud_key = config.clouds.values().any(|cloud| cloud.key == CloudKey::Variable(name.to_owned()));
    if known.contains(&name) || is_cloud_key || OF_DEVELOPERS.iter().any(|start| name.starts_with(start)) {
        return None;
    }

    // The prefix alone would make any two names similar.
    let endings = known.iter().filter_map(|known| known.strip_prefix(prefix));
    let advice = match nearest(name.get(prefix.len()..)?, endings) {
        Some(ending) => format!("did you mean {prefix}{ending}?"),
        None => "`pomona config` lists the settings.".to_owned(),
    };
    Some(format!("{} does not take effect: Pomona has no such variable; {advice}", printable(name)))
}

/// Names the known variables that another variable, another setting or the cluster overrules.
fn idle_notes(file: &str, variables: &Variables, machine: &MachineFacts) -> Vec<String> {
    let config = Config::inspect(file, variables).0;
    let mut notes = Vec::new();
    for Setting { key, value, source } in config.settings(file, variables) {
        let Source::Variable(name) = source else { continue };

        let short =
            name.strip_prefix(BATCH_PREFIX).filter(|short| variable_names().any(|known| known == *short));
        if let Some(short) =
            short.filter(|short| variables.get(*short).is_some_and(|text| *text != variables[name]))
        {
            notes.push(format!("{short} does not take effect: {name} replaces it."));
        }

        let is_agreed = machine.agreed.get(&key).is_some_and(|agreed| value == *agreed);
        if !is_agreed && !HARMLESS_KEYS.iter().any(|start| key.starts_with(start)) {
            let why = no_effect::reason(&key, &config, machine);
            notes.extend(why.map(|why| format!("{name}={value} does not take effect: {why}.")));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_variable_gets_the_nearest_name() {
        let file = "[cloud.sky]\nurl = 'https://sky.example/v1'\nkey_env = 'POMONA_SKY_KEY'\n\
                    models.m = { name = 'm', input = 1, output = 2 }";
        let config = Config::inspect(file, &Variables::new()).0;
        for (name, expected) in [
            ("MLX_BATCH_WINDOW_MS", "did you mean MLX_BATCH_BATCH_WINDOW_MS?"),
            ("POMONA_OFLOAD", "did you mean POMONA_OFFLOAD?"),
            ("POMONA_APIKEY", "did you mean POMONA_API_KEY?"),
            ("pomona_mdns", "did you mean POMONA_MDNS?"),
            ("MLX_BATCH_ENABLE_BATCH", "no such variable; `pomona config`"),
        ] {
            let note = unknown_note(name, &config).unwrap_or_default();
            assert!(note.starts_with(name) && note.contains(expected), "{name}: {note}");
        }

        for name in variable_names().chain(["POMONA_URL", "POMONA_SKY_KEY", "MLX_METAL_FAST_SYNCH", "HOME"]) {
            assert_eq!(unknown_note(name, &config), None);
        }
    }

    #[test]
    fn an_overruled_variable_is_named_and_one_that_acts_is_not() {
        let notes = |pairs: &[(&str, &str)], agreed_ms: Option<u32>| {
            let mut machine = MachineFacts::default();
            machine.agreed.extend(agreed_ms.map(|ms| ("engine.batch.window_ms".to_owned(), ms)));
            let variables = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            idle_notes("", &variables.collect(), &machine).join("\n")
        };
        let window = ("MLX_BATCH_BATCH_WINDOW_MS", "80");

        assert!(notes(&[window], Some(200)).contains("the cluster's value of 200 replaces it"));
        assert!(notes(&[window, ("BATCH_WINDOW_MS", "9")], None).starts_with("BATCH_WINDOW_MS does not"));
        assert!(notes(&[("MLX_BATCH_MAX_BATCH_SIZE", "80")], None).contains("64 slots"));
        assert_eq!([None, Some(80)].map(|agreed_ms| notes(&[window], agreed_ms)), ["", ""]);
    }
}
