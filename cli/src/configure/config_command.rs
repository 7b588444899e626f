//! `pomona config`: shows and changes this machine's settings. It reads the file itself, so that it can mend a broken
//! one.

mod change;
mod next_start;
mod show;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use pomona_cluster_config::{Config, Environment, edit};

use crate::arguments::ConfigCommand;
use crate::host::settings::file_in_use;
use crate::terminal::tables;

/// The configuration as this shell has it.
struct Shell<'a> {
    path: PathBuf,
    /// `None` if there is no such file.
    text: Option<String>,
    environment: &'a dyn Environment,
    config: Config,
    problems: Vec<String>,
}

impl<'a> Shell<'a> {
    fn read(path: PathBuf, environment: &'a dyn Environment) -> anyhow::Result<Self> {
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(read.with_context(|| format!("cannot read {}", path.display()))?),
        };
        let (config, problems) = Config::inspect(text.as_deref().unwrap_or_default(), environment);
        Ok(Self { path, text, environment, config, problems })
    }

    fn text(&self) -> &str {
        self.text.as_deref().unwrap_or_default()
    }
}

pub(crate) fn run(
    file: Option<&Path>,
    environment: &dyn Environment,
    command: Option<&ConfigCommand>,
    json: bool,
) -> anyhow::Result<()> {
    let path = file_in_use(file, environment);
    match command {
        None | Some(ConfigCommand::Show) => {
            let mut shell = Shell::read(path, environment)?;
            if file.is_some() && shell.text.is_none() {
                let problem = "the file does not exist: `pomona config set` creates it";
                shell.problems.push(problem.to_owned());
            }
            show::run(&shell, json)
        }
        Some(ConfigCommand::Set { key, value, more }) => {
            let mut pairs = vec![(key, value)];
            for pair in more.chunks(2) {
                let [key, value] = pair else {
                    bail!("`{}` has no value: put a value with spaces in quotes", pair.concat());
                };
                pairs.push((key, value));
            }
            let keys: Vec<_> = pairs.iter().map(|(key, _)| edit::plain_key(key)).collect();
            change::run((path, environment), &keys, json, |text| {
                pairs.iter().try_fold(text, |text, (key, value)| edit::set(&text, key, value))
            })
        }
        Some(ConfigCommand::Unset { keys }) => {
            let plain: Vec<_> = keys.iter().map(|key| edit::plain_key(key)).collect();
            change::run((path, environment), &plain, json, |text| {
                keys.iter().try_fold(text, |text, key| edit::unset(&text, key))
            })
        }
        Some(ConfigCommand::Path) => {
            if json {
                tables::print_json(&serde_json::json!({ "file": path.to_string_lossy() }))
            } else {
                tables::say(&path.to_string_lossy())
            }
            Ok(())
        }
    }
}
