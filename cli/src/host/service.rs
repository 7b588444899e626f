//! Installs the node or the coordinator as a system service: a launchd daemon on macOS, a systemd unit on
//! Linux. An [`Installation`] has the file and the commands, so that `--print` can show them.
//!
//! A daemon, not an agent: it starts without a login. Apple's TN3179 exempts daemons from Local Network privacy, but
//! public trials saw one with a user denied, so the service checks its own sends.

pub(crate) mod control;
mod launchd;
mod systemd;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::Config;
use pomona_common::platform::is_macos;
use pomona_common::{StateFolder, durable};

use crate::arguments::ServiceOptions;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::root;
use crate::host::settings::{Process, Settings, absolute, default_file, network_variables};
use crate::host::wait::wait_until;
use crate::terminal::tables;

pub(crate) use systemd::unit;

/// Retries of launchctl, and the pause before each.
const LAUNCHCTL_RETRIES: u32 = 12;
const LAUNCHCTL_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A process publishes its settings before it loads any model, so this is ample.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) part: Part,
    program: PathBuf,
    /// Configuration file, if one was given.
    pub(crate) config: Option<PathBuf>,
    state: PathBuf,
    user: String,
    /// Settings from the environment of the installing command, and of the running process.
    pub(crate) environment: Vec<(String, String)>,
}

/// File and commands that install a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Installation {
    /// Path of the service file.
    pub(crate) path: PathBuf,
    content: String,
    /// Commands that load it, each with whether it may fail.
    load: Vec<(Vec<String>, bool)>,
    /// Where its log is read.
    log: String,
}

impl Service {
    pub(crate) fn installation(&self) -> Installation {
        if is_macos() { launchd::installation(self) } else { systemd::installation(self) }
    }

    fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![self.program.to_string_lossy().into_owned()];
        if let Some(config) = &self.config {
            arguments.extend(["--config".into(), config.to_string_lossy().into_owned()]);
        }
        arguments.push(self.part.name().into());
        arguments
    }
}

fn commands(list: &[&[&str]], may_fail: bool) -> Vec<(Vec<String>, bool)> {
    let owned = |command: &&[&str]| command.iter().map(|word| (*word).to_owned()).collect();
    list.iter().map(|command| (owned(command), may_fail)).collect()
}

/// Installs `pomona PART` as a service and starts it, or shows what that would do.
pub(crate) fn install(
    (config, file): (&Config, Option<&Path>),
    part: Part,
    options: &ServiceOptions,
) -> anyhow::Result<()> {
    let installation = service(config, file, part)?.installation();
    if options.print {
        tables::say(&format!("# {}\n{}", installation.path.display(), installation.content));
        for (command, _) in &installation.load {
            tables::say(&format!("# then: {}", command.join(" ")));
        }
        return Ok(());
    }
    tables::say(&apply(config, &installation, part)?);
    Ok(())
}

/// Installs and starts the service, and waits until it runs.
pub(crate) fn start((config, file): (&Config, Option<&Path>), part: Part) -> anyhow::Result<()> {
    let installed = apply(config, &with_earlier_settings(config, file, part)?.installation(), part)?;
    ensure!(
        wait_until(START_TIMEOUT, || Machine::of(config).runs(part)),
        "the service is installed, but has not started within {START_TIMEOUT:?}; `pomona logs` says why"
    );
    tables::inform(&installed);
    Ok(())
}

/// Whether the service is installed for this state folder, and not for another one.
pub(crate) fn is_installed(config: &Config, part: Part) -> bool {
    settings(config, part).is_some()
}

/// The configuration file and variables of the installed service.
pub(crate) fn settings(config: &Config, part: Part) -> Option<Settings> {
    let content = std::fs::read(control::path(part)).ok()?;
    let (_, mut settings) = control::read(&content)?;
    let state = settings.variables.remove("POMONA_STATE")?;
    (state == absolute(&config.state).to_string_lossy()).then_some(settings)
}

/// Writes and loads the service. Returns the message for the user.
fn apply(config: &Config, installation: &Installation, part: Part) -> anyhow::Result<String> {
    refuse_sudo()?;
    refuse_foreign(config, installation, part)?;
    warn_of_logins();
    write(config, installation)?;
    activate(installation)?;
    Ok(format!(
        "`pomona {part}` runs as a service from now on, also after a reboot.\nIts log: `pomona logs` ({})",
        installation.log
    ))
}

pub(crate) fn write(config: &Config, installation: &Installation) -> anyhow::Result<()> {
    // launchd makes no folder for a log.
    pomona_store::links::create_folder(&config.state)
        .with_context(|| format!("cannot make {}", config.state.display()))?;
    let draft = tempfile(installation)?;
    let target = installation.path.to_string_lossy().into_owned();
    let written = run(
        &["install".into(), "-m".into(), "644".into(), draft.to_string_lossy().into_owned(), target],
        false,
    );
    let _ = std::fs::remove_file(&draft);
    written?;
    // Only root can write there, so nothing is renamed. The file may be out of this user's reach.
    for path in installation.path.ancestors().take(2) {
        let _ = durable::sync(path);
    }
    Ok(())
}

pub(crate) fn activate(installation: &Installation) -> anyhow::Result<()> {
    for (command, may_fail) in &installation.load {
        load(command, *may_fail)?;
    }
    Ok(())
}

/// Stops the service and removes it.
pub(crate) fn uninstall(config: &Config, part: Part) -> anyhow::Result<()> {
    let path = service(config, None, part)?.installation().path;
    if !path.exists() {
        bail!("`pomona {part}` is not installed as a service: there is no {}", path.display());
    }
    control::remove(part)
}

/// Files of Pomona's installed services and agents.
pub(crate) fn installed() -> Vec<PathBuf> {
    let home = root::of_test().or_else(|| std::env::var_os("HOME").map(PathBuf::from)).unwrap_or_default();
    let folders = [
        root::join("Library/LaunchDaemons"),
        root::join("Library/LaunchAgents"),
        home.join("Library/LaunchAgents"),
        root::join("etc/systemd/system"),
    ];
    let entries = folders.iter().filter_map(|folder| std::fs::read_dir(folder).ok());
    entries
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with("dev.pomona.") || name.starts_with("pomona-")
        })
        .collect()
}

/// A machine has one service of each part, which may be another account's.
pub(crate) fn refuse_foreign(config: &Config, installation: &Installation, part: Part) -> anyhow::Result<()> {
    ensure!(
        !installation.path.exists() || is_installed(config, part),
        "{} belongs to another state folder: set POMONA_STATE to that one, or run `pomona {part} uninstall-service`",
        installation.path.display()
    );
    Ok(())
}

/// With sudo the service would run as root, on root's state.
pub(crate) fn refuse_sudo() -> anyhow::Result<()> {
    if std::env::var_os("SUDO_USER").is_some() {
        bail!("run it without sudo: it asks for a password when needed, and the service runs as you");
    }
    Ok(())
}

/// The service with this shell's settings over those of the running process.
fn service(config: &Config, file: Option<&Path>, part: Part) -> anyhow::Result<Service> {
    let running = Machine::of(config).running(part).unwrap_or_default();
    with_settings(config, Settings::of_this_process(file).or(running), part)
}

/// Like [`service`], but the installed service's settings stay too, also those that were added to its file by hand.
pub(crate) fn with_earlier_settings(
    config: &Config,
    file: Option<&Path>,
    part: Part,
) -> anyhow::Result<Service> {
    let running = Machine::of(config).running(part).unwrap_or_default();
    let earlier = running.or(settings(config, part).unwrap_or_default());
    with_settings(config, Settings::of_this_process(file).or(earlier), part)
}

pub(crate) fn warn_of_logins() {
    for name in network_variables(&Process).1 {
        tables::inform(&format!(
            "warning: this shell's {name} holds a login, so the service does not get it: every user can read a service's file."
        ));
    }
}

fn with_settings(config: &Config, settings: Settings, part: Part) -> anyhow::Result<Service> {
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let state = absolute(&config.state);
    // An empty variable removes the earlier one.
    let variables = settings.variables.into_iter().filter(|(_, value)| !value.is_empty());
    let mut environment: Vec<(String, String)> = variables.collect();
    environment.push(("POMONA_STATE".into(), state.to_string_lossy().into_owned()));
    // A default file that sets `state` does not lie in the folder where the service would look.
    let elsewhere = Some(default_file(&Process))
        .filter(|path| path.exists() && *path != StateFolder::new(&state).config_file());
    Ok(Service {
        part,
        program,
        config: settings.file.or(elsewhere),
        state,
        user: output("id", &["-un"])?,
        environment,
    })
}

/// Like [`run`], but retries launchctl: launchd refuses a new service while an earlier one of that name
/// still ends.
fn load(command: &[String], may_fail: bool) -> anyhow::Result<()> {
    let mut outcome = run(command, may_fail);
    for _ in 0..LAUNCHCTL_RETRIES {
        if outcome.is_ok() || command.first().is_none_or(|program| program != "launchctl") {
            break;
        }
        std::thread::sleep(LAUNCHCTL_RETRY_DELAY);
        outcome = run(command, may_fail);
    }
    outcome
}

/// Runs a command as root: directly if this user is root, otherwise with sudo, which may ask for a
/// password.
fn run(command: &[String], may_fail: bool) -> anyhow::Result<()> {
    let is_root = output("id", &["-u"])? == "0";
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let words = if is_root { words } else { [&["sudo"], &words[..]].concat() };
    let Some((program, arguments)) = words.split_first() else {
        return Ok(());
    };
    // launchctl reports an error when it unloads a service that is not loaded.
    let errors = if may_fail && is_macos() { Stdio::null() } else { Stdio::inherit() };
    let status = Command::new(program)
        .args(arguments)
        .stdout(std::io::stderr())
        .stderr(errors)
        .status()
        .with_context(|| format!("cannot run {program}"))?;
    if !status.success() && !may_fail {
        bail!("`{}` failed: {status}", words.join(" "));
    }
    Ok(())
}

fn output(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let output =
        Command::new(program).args(arguments).output().with_context(|| format!("cannot run {program}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Writes the content to a temporary file, to install it from there.
fn tempfile(installation: &Installation) -> anyhow::Result<PathBuf> {
    let name = installation.path.file_name().unwrap_or_default();
    let draft = std::env::temp_dir().join(format!("{}-{}", std::process::id(), name.to_string_lossy()));
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(&draft)
        .with_context(|| format!("cannot write {}", draft.display()))?;
    std::io::Write::write_all(&mut file, installation.content.as_bytes())?;
    Ok(draft)
}

#[cfg(test)]
pub(crate) mod samples {
    use super::*;

    /// A service with characters to escape.
    pub(super) fn awkward() -> Service {
        Service {
            part: Part::Node,
            program: "/opt/pomona & co/pomona".into(),
            config: Some("/etc/pomona \"x\".toml".into()),
            state: "/home/ada/100%".into(),
            user: "ada".into(),
            environment: vec![
                ("POMONA_QUIC".into(), "0.0.0.0:7712".into()),
                ("POMONA_NODE_NAME".into(), "Ada's <mini> \\ $HOME".into()),
                ("POMONA_STATE".into(), "/home/ada/100%".into()),
                ("MLX_TEXT".into(), "\"a\" </dict> & %h\nUser=b\rUser=c".into()),
            ],
        }
    }
}
