//! The part of a launch that needs this machine's files: it completes the agent's settings, or refuses to start it.

use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Seek;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use pomona_admin::tools::{Invocation, Target, claude, codex, opencode};
use pomona_cluster_config::Config;
use pomona_common::durable;
use serde_json::{Map, Value};

use crate::host::wait::try_wait_for;
use crate::terminal::tables;

/// OpenCode takes a few seconds, and far longer if it installs a user's plugins first.
const RESOLVE_TIMEOUT: Duration = Duration::from_mins(1);
/// Each start writes its files anew, so no running agent is likely to need an older one.
const KEPT_FILE_AGE: Duration = Duration::from_hours(720);

pub(super) fn prepare_codex(
    config: &Config,
    target: &Target,
    invocation: &mut Invocation,
) -> anyhow::Result<()> {
    for file in codex::MANAGED_FILES {
        ensure!(
            !fs::read_to_string(file).is_ok_and(|settings| names_a_provider(&settings)),
            "Codex was not started: {file} sets `model_provider`, so your prompts would go there and not to Pomona. \
             Ask this machine's administrator to remove that setting"
        );
    }

    // Agents on other models may run at the same time.
    let name = target.model.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    match write_private(config, &format!("codex-{name}.json"), &codex::catalogue(target)) {
        Ok(file) => invocation.arguments.extend(codex::catalogue_arguments(&file)),
        Err(error) => {
            tables::inform(&format!("warning: {error:#}, so Codex asks the endpoint for its catalogue"))
        }
    }
    Ok(())
}

/// Gives Claude Code a folder with the user's settings and its own conversations.
pub(super) fn separate_claude(
    config: &Config,
    arguments: &[String],
    invocation: &mut Invocation,
) -> anyhow::Result<()> {
    let folder = std::path::absolute(config.state_folder().claude())?;
    prepare_folder(config, (claude::FOLDER_SCRIPT, "claude_folder"), &folder, arguments)?;

    if let Ok(plugins) = fs::read_link(folder.join("plugins"))
        && std::env::var_os(claude::PLUGINS_VARIABLE).is_none()
    {
        invocation.variables.insert(claude::PLUGINS_VARIABLE, plugins.to_string_lossy().into_owned());
    }
    let logins = std::env::var(claude::LOGINS_VARIABLE).or_else(|_| std::env::var(claude::FOLDER_VARIABLE));
    invocation.variables.insert(claude::LOGINS_VARIABLE, logins.unwrap_or_default());
    invocation.variables.insert(claude::FOLDER_VARIABLE, folder.to_string_lossy().into_owned());
    Ok(())
}

/// Gives Codex a folder with the user's settings and its own conversations.
pub(super) fn separate_codex(config: &Config, invocation: &mut Invocation) -> anyhow::Result<()> {
    let folder = std::path::absolute(config.state_folder().codex())?;
    let hook_state = prepare_folder(config, (codex::FOLDER_SCRIPT, "codex_folder"), &folder, &[])?;

    let folder = folder.to_string_lossy().into_owned();
    invocation.arguments.extend(codex::folder_arguments(&folder, hook_state.trim()));
    invocation.variables.insert(codex::FOLDER_VARIABLE, folder);
    Ok(())
}

/// Calls a script's function with an agent's folder and arguments, and returns what it prints.
fn prepare_folder(
    config: &Config,
    (script, function): (&str, &str),
    folder: &Path,
    arguments: &[String],
) -> anyhow::Result<String> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&config.state)?;
    let script = format!("{script}\n{function} \"$@\"");
    let output = Command::new("/bin/sh").args(["-c", &script, "sh"]).arg(folder).args(arguments).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot prepare {} for the agent: {}", folder.display(), errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Moves a `--settings` among the user's `arguments` into Pomona's, which it would otherwise replace.
pub(super) fn prepare_claude(
    config: &Config,
    target: &Target,
    arguments: &mut Vec<String>,
    invocation: &mut Invocation,
) -> anyhow::Result<()> {
    let Some(given) = claude::take_settings(arguments) else {
        return Ok(());
    };

    let (text, folder) = if given.trim_start().starts_with('{') {
        (given, std::env::current_dir()?)
    } else {
        let text =
            fs::read_to_string(&given).with_context(|| format!("cannot read the settings in {given}"))?;
        (text, std::path::absolute(&given)?.with_file_name(""))
    };
    let users: Map<String, Value> = serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .context("the value of --settings is not a JSON object")?;
    let merged = claude::with_users_settings(target, users.into(), &folder.to_string_lossy()).to_string();

    // The user's settings may hold secrets, which every user could read on a command line.
    let name = format!("claude-{:016x}.json", BuildHasherDefault::<DefaultHasher>::new().hash_one(&merged));
    invocation.arguments = vec![claude::SETTINGS_FLAG.to_owned(), write_private(config, &name, &merged)?];
    Ok(())
}

/// The absolute path of a file with the cluster's root, and with the authorities that the user's `variable` names. The
/// agent's commands inherit it, and may need a company's authority.
pub(super) fn with_users_roots(config: &Config, root: &Path, variable: &str) -> anyhow::Result<String> {
    let own = std::env::var_os(variable).and_then(|file| fs::read(file).ok()).unwrap_or_default();
    if own.is_empty() {
        return Ok(std::path::absolute(root)?.to_string_lossy().into_owned());
    }

    // The root comes first, because Node stops reading at a damaged certificate.
    let root = fs::read(root).with_context(|| format!("cannot read {}", root.display()))?;
    let both = format!("{}\n{}", String::from_utf8_lossy(&root), String::from_utf8_lossy(&own));
    let name = format!("roots-{:016x}.pem", BuildHasherDefault::<DefaultHasher>::new().hash_one(&both));
    write_private(config, &name, &both)
}

/// Writes a file into a folder that only this user can open, and returns its absolute path.
fn write_private(config: &Config, name: &str, contents: &str) -> anyhow::Result<String> {
    let folder = config.state_folder().agents();
    let file = std::path::absolute(folder.join(name))?;
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    created
        .and_then(|()| durable::write_unsynced(&file, contents))
        .with_context(|| format!("cannot write {}", file.display()))?;

    remove_old_files(&folder, SystemTime::now());
    Ok(file.to_string_lossy().into_owned())
}

/// Each model and each set of a user's settings has its own file. A failure here must not stop the launch.
fn remove_old_files(folder: &Path, now: SystemTime) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| now.duration_since(modified).is_ok_and(|age| age > KEPT_FILE_AGE)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn names_a_provider(settings: &str) -> bool {
    settings.parse::<toml::Table>().is_ok_and(|settings| settings.contains_key("model_provider"))
}

/// Gives OpenCode a database with its earlier conversations, at the first launch.
pub(super) fn separate_opencode(program: &Path) -> anyhow::Result<()> {
    let script = format!("{}\nopencode_database \"$1\"", opencode::DATABASE_SCRIPT);
    let status =
        Command::new("/bin/sh").args(["-c", &script, "sh"]).arg(program).stdin(Stdio::null()).status()?;
    ensure!(status.success(), "OpenCode was not started");
    Ok(())
}

/// `command` starts OpenCode with the invocation's variables, and no arguments.
pub(super) fn prepare_opencode(command: Command, invocation: &mut Invocation) -> anyhow::Result<()> {
    let resolved = match resolved_settings(command) {
        Ok(resolved) => resolved,
        // The list of providers still keeps every request with Pomona, unless it is managed.
        Err(error) => {
            tables::inform(&format!(
                "warning: `opencode debug config` failed ({error:#}), so your agents that name a model may fail, and \
                 managed settings were not checked"
            ));
            return Ok(());
        }
    };

    let settings = invocation.variables.entry(opencode::SETTINGS_VARIABLE).or_default();
    *settings = opencode::with_users_agents(settings, &resolved).map_err(|setting| {
        anyhow!(
            "OpenCode was not started: this machine's or your organisation's managed settings replace `{setting}`, so \
             your prompts could go elsewhere than to Pomona. `opencode debug config` shows them; ask their \
             administrator to remove that setting"
        )
    })?;
    Ok(())
}

fn resolved_settings(mut command: Command) -> anyhow::Result<Value> {
    // OpenCode ends before a pipe has taken all of a long output.
    let mut output = tempfile::tempfile()?;
    command.args(["debug", "config"]).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(Stdio::null());
    let mut child = command.spawn()?;

    let Some(status) = try_wait_for(RESOLVE_TIMEOUT, || child.try_wait())? else {
        child.kill()?;
        child.wait()?;
        bail!("it took over {} s", RESOLVE_TIMEOUT.as_secs());
    };
    ensure!(status.success(), "{status}");

    output.rewind()?;
    serde_json::from_reader(std::io::BufReader::new(output)).context("it printed no JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_managed_provider_stops_codex() {
        assert!(names_a_provider("# Ours\nmodel_provider = 'corp'\n[model_providers.corp]\nname = 'Corp'"));
        for harmless in
            ["", "sandbox_mode = 'read-only'", "# model_provider = 'a'", "[model_providers.a]\nname = 'A'"]
        {
            assert!(!names_a_provider(harmless), "{harmless}");
        }
    }

    #[test]
    fn only_files_that_no_start_has_written_for_a_month_are_removed() {
        let (folder, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
        let day = Duration::from_hours(24);
        let files = [now - 31 * day, now - 29 * day, now + day].map(|modified| {
            let file = tempfile::NamedTempFile::new_in(&folder).unwrap();
            file.as_file().set_modified(modified).unwrap();
            file
        });

        remove_old_files(folder.path(), now);
        assert_eq!(files.map(|file| file.path().exists()), [false, true, true]);
    }
}
