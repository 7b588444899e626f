//! `pomona config set` and `unset`: validates the changed file, writes it, and says what keeps it from taking effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_cluster_config::edit::EditError;
use pomona_cluster_config::{Config, ConfigError, Environment, HttpEndpoint, Setting, overriding_variable};
use pomona_common::{StateFolder, durable};
use serde_json::{Value, json};

use super::{Shell, next_start, show};
use crate::configure::no_effect::{self, MachineFacts};
use crate::host::part::Part;
use crate::host::service;
use crate::host::settings::{self, Settings};
use crate::terminal::tables;

const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A service or a running process, which has its own file and variables.
struct Consumer {
    /// As in "the node's service".
    name: String,
    part: Part,
    is_service: bool,
    reads_this_file: bool,
    settings: Settings,
}

pub(super) fn run(
    (path, environment): (PathBuf, &dyn Environment),
    keys: &[String],
    json: bool,
    edit: impl FnOnce(String) -> Result<String, EditError>,
) -> anyhow::Result<()> {
    // A symbolic link stays one.
    let target = resolved(&path);
    let folder = target.parent().context("the configuration file has no folder")?;
    let unwritable = || format!("cannot write {}", path.display());
    let _lock = lock(folder).with_context(unwritable)?;
    let before = Shell::read(path.clone(), environment)?;
    let unchanged = || format!("{} is unchanged", path.display());
    let text = edit(before.text().to_owned()).with_context(unchanged)?;
    let consumers = consumers(&before);
    let readers = consumers.iter().filter(|consumer| consumer.reads_this_file);
    let others: Vec<_> = readers.map(|consumer| &consumer.settings.variables).collect();
    validate((before.text(), text.as_str()), environment, &others).with_context(unchanged)?;
    let obstacles = obstacles(&before, &text, &consumers);
    // Before the first start, the files and the network may still come.
    if !obstacles.is_empty() && consumers.iter().any(|consumer| consumer.reads_this_file) {
        bail!("{}, because Pomona would not start again: {}", unchanged(), obstacles.join("; "));
    }
    if text != before.text() {
        write(&target, folder, &text).with_context(unwritable)?;
    }
    let after = Shell::read(path, environment)?;
    let notes = obstacles.iter().map(|why| format!("Pomona will not start like this: {why}."));
    report((&before, &after), keys, &consumers, notes.collect(), json);
    Ok(())
}

fn resolved(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Locks the folder, because a write replaces the file.
fn lock(folder: &Path) -> anyhow::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let file = File::open(folder)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        if Instant::now() > deadline {
            bail!("another `pomona config` is changing it: try again");
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    Ok(file)
}

fn write(target: &Path, folder: &Path, text: &str) -> anyhow::Result<()> {
    let mut draft = tempfile::NamedTempFile::new_in(folder)?;
    if let Ok(metadata) = fs::metadata(target) {
        draft.as_file().set_permissions(metadata.permissions())?;
    }
    draft.write_all(text.as_bytes())?;
    Ok(durable::publish(draft.path(), target)?)
}

/// Refuses a change that adds a problem under any set of variables, or mends none of a broken file.
fn validate(
    (before, after): (&str, &str),
    shell: &dyn Environment,
    others: &[&BTreeMap<String, String>],
) -> Result<(), ConfigError> {
    // A variable can hide a wrong value, until the next start without it.
    let none = BTreeMap::<String, String>::new();
    let mut environments: Vec<&dyn Environment> = vec![shell, &none];
    for variables in others {
        environments.push(*variables);
    }
    for environment in environments {
        let (old, mut problems) =
            (Config::inspect(before, environment).1, Config::inspect(after, environment).1);
        problems.retain(|problem| !old.contains(problem));
        if !problems.is_empty() {
            return Err(ConfigError { problems });
        }
    }
    let problems = Config::inspect(after, shell).1;
    if problems.is_empty() || problems.len() < Config::inspect(before, shell).1.len() {
        return Ok(());
    }
    Err(ConfigError { problems })
}

/// What would stop the parts that read this file, or without any, those of this shell's `pomona up`.
fn obstacles(shell: &Shell<'_>, text: &str, consumers: &[Consumer]) -> Vec<String> {
    let mut readers: Vec<(Part, &dyn Environment)> = Vec::new();
    for consumer in consumers.iter().filter(|consumer| consumer.reads_this_file) {
        readers.push((consumer.part, &consumer.settings.variables));
    }
    if readers.is_empty() {
        readers.extend(Part::ALL.map(|part| (part, shell.environment)));
    }
    let running =
        Part::ALL.map(|part| next_start::addresses(part, &settings::running_config(&shell.config, part)));
    let own_ports: Vec<_> = running.as_flattened().iter().map(|(_, address)| address.port()).collect();
    let mut found = BTreeSet::new();
    for (part, environment) in readers {
        let [before, after] = [shell.text(), text]
            .map(|text| Config { state: shell.config.state.clone(), ..Config::inspect(text, environment).0 });
        found.extend(next_start::problems(part, (&before, &after), &own_ports));
    }
    Vec::from_iter(found)
}

/// For each part its service, or else its running process.
fn consumers(shell: &Shell<'_>) -> Vec<Consumer> {
    let state = &shell.config.state;
    let consumer = |part: Part| {
        let service = service::settings(&shell.config, part);
        let is_service = service.is_some();
        let settings = service.or_else(|| Settings::of_running(state, part))?;
        let (name, default) = if is_service {
            (format!("the {part}'s service"), StateFolder::new(state).config_file())
        } else {
            (format!("the running {part}"), settings::default_file(shell.environment))
        };
        let file = settings.file.as_deref().unwrap_or(&default);
        Some(Consumer {
            name,
            part,
            is_service,
            reads_this_file: resolved(file) == resolved(&shell.path),
            settings,
        })
    };
    Part::ALL.into_iter().filter_map(consumer).collect()
}

fn report(
    (before, after): (&Shell<'_>, &Shell<'_>),
    keys: &[String],
    consumers: &[Consumer],
    mut notes: Vec<String>,
    json: bool,
) {
    let mut without_variables = BTreeMap::<String, String>::new();
    without_variables.extend(after.environment.get("HOME").map(|home| ("HOME".to_owned(), home)));
    let (of_file, _) = Config::inspect(after.text(), &without_variables);
    let written = of_file.settings(after.text(), &without_variables);
    notes.extend(override_notes(keys, after.environment, consumers));
    let idle = no_effect_notes(after, keys, consumers);
    let restarts: Vec<_> = consumers.iter().filter(|one| needs_restart(one, after, keys)).collect();
    if !restarts.is_empty() && idle.len() < keys.len() {
        notes.push(if restarts.iter().any(|consumer| consumer.is_service) {
            "It takes effect after a restart: `pomona up --service`.".to_owned()
        } else {
            "It takes effect after a restart: `pomona down`, then start Pomona again.".to_owned()
        });
    }
    notes.extend(idle);
    if keys.iter().any(|key| key.starts_with("tls")) {
        let mut stored = after.config.clone();
        settings::apply_stored(&mut stored);
        let notice = HttpEndpoint::ALL.into_iter().find_map(|one| stored.tls_notice(one));
        notes.extend(notice.map(|notice| format!("{notice}.")));
    }
    if before.config.state != after.config.state {
        let old = before.config.state.display();
        notes.push(format!(
            "The cluster's state and the models stay in {old}: stop Pomona, and move them yourself."
        ));
    }
    notes.extend(after.problems.iter().map(|problem| format!("Still wrong: {problem}")));
    let values: BTreeMap<&String, Value> =
        keys.iter().map(|key| (key, show::value_of(&written, key))).collect();
    if json {
        let (file, restart) = (after.path.to_string_lossy(), !restarts.is_empty());
        return tables::print_json(
            &json!({ "file": file, "values": values, "restart": restart, "notes": notes }),
        );
    }
    for (key, value) in values {
        tables::say(&match value {
            Value::Null => format!("{key} is not set"),
            value => format!("{key} = {}", show::shown(&value)),
        });
    }
    if before.text() != after.text() {
        tables::say(&format!("Saved in {}.", after.path.display()));
    }
    for note in notes {
        tables::say(&note);
    }
}

fn no_effect_notes(shell: &Shell<'_>, keys: &[String], consumers: &[Consumer]) -> Vec<String> {
    let parts: Vec<_> = consumers.iter().map(|consumer| consumer.part).collect();
    let machine = MachineFacts::read(&shell.config, &parts);
    keys.iter().filter_map(|key| no_effect::note(key, &shell.config, &machine)).collect::<Vec<_>>()
}

/// Whether the part runs with other values than its next start would give it.
fn needs_restart(consumer: &Consumer, shell: &Shell<'_>, keys: &[String]) -> bool {
    let state = &shell.config.state;
    let running = Settings::of_running(state, consumer.part).filter(|_| consumer.reads_this_file);
    let Some(now) = running.and_then(|running| show::of_process(state, &running)) else {
        return false;
    };
    let variables = &consumer.settings.variables;
    let (mut config, _) = Config::inspect(shell.text(), variables);
    config.state = state.clone();
    let next = show::in_effect(&config, shell.text(), variables);
    let is_changed = |setting: &Setting| keys.iter().any(|key| setting.key.starts_with(key.as_str()));
    let mut changed = now.iter().chain(&next).filter(|setting| is_changed(setting));
    changed.any(|setting| show::value_of(&now, &setting.key) != show::value_of(&next, &setting.key))
}

fn override_notes(keys: &[String], shell: &dyn Environment, consumers: &[Consumer]) -> Vec<String> {
    let mut notes = Vec::new();
    for key in keys {
        if let Some(variable) = overriding_variable(key, shell) {
            notes.push(format!("{variable} overrides {key} in this shell: `unset {variable}`."));
        }
    }
    for consumer in consumers {
        let name = &consumer.name;
        if !consumer.reads_this_file {
            notes.push(match &consumer.settings.file {
                Some(file) => format!(
                    "This does not reach {name}, which reads {}: name that with --config.",
                    file.display()
                ),
                None => format!("This does not reach {name}, which was started without --config."),
            });
            continue;
        }
        for key in keys {
            if let Some(variable) = overriding_variable(key, &consumer.settings.variables) {
                let remedy = if consumer.is_service {
                    format!("`{variable}= pomona up --service` removes it")
                } else {
                    "restart without it".to_owned()
                };
                notes.push(format!("{variable} overrides {key} in {name}: {remedy}."));
            }
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(name: &str, value: &str) -> BTreeMap<String, String> {
        BTreeMap::from([(name.to_owned(), value.to_owned())])
    }

    #[test]
    fn a_change_must_leave_a_valid_or_a_better_file() {
        let shell = variables("POMONA_PROGRESS_TIMEOUT_S", "5");
        let service = variables("POMONA_TLS_ISSUER", "cluster");
        for (before, after, is_valid) in [
            ("", "node.name = 'a'", true),
            ("", "timeouts.progress_s = 0", false),
            ("", "tls = { certificate = '/a', key = '/b' }", false),
            ("x = 1\ny = 1", "y = 1", true),
            ("x = 1", "x = 1\nnode.name = 'a'", false),
            ("x = 1\ny = 1", "z = 1", false),
        ] {
            let verdict = validate((before, after), &shell, &[&service]);
            assert_eq!(verdict.is_ok(), is_valid, "{after}: {verdict:?}");
        }
    }

    #[test]
    fn a_variable_or_another_file_of_a_service_is_named() {
        let service = |reads_this_file| Consumer {
            name: "the node's service".to_owned(),
            part: Part::Node,
            is_service: true,
            reads_this_file,
            settings: Settings {
                file: Some("/etc/p.toml".into()),
                variables: variables("POMONA_OFFLOAD", "true"),
                ..Settings::default()
            },
        };
        let shell = variables("POMONA_TUNE", "true");
        let notes = override_notes(&["node.offload".to_owned()], &shell, &[service(true), service(false)]);
        assert_eq!(notes.len(), 2, "{notes:?}");
        assert!(notes[0].contains("`POMONA_OFFLOAD= pomona up --service`"));
        assert!(notes[1].contains("/etc/p.toml"));
    }
}
