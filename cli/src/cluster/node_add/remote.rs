//! The steps of `remote.sh`, each with its time limit and its error.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Context;
use pomona_admin::network_check::{Denial, NetworkCheck};
use pomona_common::NodeId;

use super::checks::{Facts, Sudo, fact};
use super::package::Package;
use super::ssh::{Input, Output, Ssh, printable};
use crate::terminal::progress::Progress;
use crate::terminal::tables;

const SCRIPT: &str = include_str!("remote.sh");
const INSTALL_SCRIPT: &str = include_str!("../../../../install.sh");

/// Includes the time to type a password, and to unpack on a slow disk.
const STEP_TIMEOUT: Duration = Duration::from_mins(5);
/// Time that the copy may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_mins(2);
/// An update drains the machine, starts the new version, and may have to go back.
const UPDATE_TIMEOUT: Duration = Duration::from_mins(30);

pub(super) struct Remote {
    ssh: Ssh,
    /// Name of the temporary folder there. It is chosen here, so that it is known after any failure.
    folder: String,
}

impl Remote {
    pub(super) fn new(ssh: Ssh) -> anyhow::Result<Self> {
        let mut bits = [0; 8];
        getrandom::fill(&mut bits).context("the system's random number generator failed")?;
        let folder = format!(".pomona-add.{}", pomona_common::hex::encode(bits));
        Ok(Self { ssh, folder })
    }

    pub(super) fn name(&self) -> &str {
        self.ssh.destination()
    }

    /// Logs in, and reads the machine without changing it.
    pub(super) fn probe(&self) -> anyhow::Result<Facts> {
        let output = self.run("probe", &[], Input::Nothing, STEP_TIMEOUT)?;
        self.require(&output, "run commands", "use an account whose shell is zsh, bash or fish")?;
        Ok(Facts::parse(&output.stdout))
    }

    /// Copies the package to the temporary folder and unpacks it there. Returns its version.
    pub(super) fn stage(&self, package: &Package) -> anyhow::Result<String> {
        let (name, bar) = (package.platform.archive(), Progress::default().bytes());
        let input = Input::File(&package.archive, &bar);
        let received = self.run("receive", &[name, package.sha256.as_str()], input, STALL_TIMEOUT);
        bar.finish_and_clear();
        let advice = "check the free space in its home folder, and run the command again";
        self.require(&received?, "store the package", advice)?;

        let output = self.run("unpack", &[name], Input::Nothing, STEP_TIMEOUT)?;
        let advice = "check its free space, and give --package an archive for that system";
        self.require(&output, "unpack and run the package", advice)?;
        Ok(printable(fact(&output.stdout, "version").unwrap_or_default()))
    }

    /// Joins with the staged program. The inner error is that program's reason.
    pub(super) fn join(&self, token: &str, options: &[&str]) -> anyhow::Result<Result<NodeId, String>> {
        let output = self.run("join", options, Input::Text(&format!("{token}\n")), STEP_TIMEOUT)?;
        Ok(node_of(&output).ok_or_else(|| output.reason()))
    }

    pub(super) fn install(&self) -> anyhow::Result<()> {
        let output = self.run("install_programs", &[], Input::Text(INSTALL_SCRIPT), STEP_TIMEOUT)?;
        self.require(&output, "install the package", "")
    }

    pub(super) fn start_service(&self, sudo: Sudo) -> anyhow::Result<()> {
        let output = self.run("start", &[], input_for(sudo), STEP_TIMEOUT)?;
        if output.status.success() {
            return Ok(());
        }
        // Read now, because an undo removes the log.
        let advice = self.end_of_log();
        let advice = advice.as_deref().unwrap_or("use an administrator's account there");
        self.require(&output, "start the service", advice)
    }

    pub(super) fn update(&self, package: &Package, sudo: Sudo) -> anyhow::Result<()> {
        let output = self.run("update", &[package.platform.archive()], input_for(sudo), UPDATE_TIMEOUT)?;
        // The other machine may run any version, and marks its warnings only by this word.
        for warning in output.stderr.lines().filter(|line| line.starts_with("warning: ")) {
            tables::inform(&printable(warning));
        }
        self.require(&output, "update Pomona", "")
    }

    pub(super) fn end_of_log(&self) -> Option<String> {
        let output = self.run("log", &[], Input::Nothing, STEP_TIMEOUT).ok()?;
        let line = printable(fact(&output.stdout, "log")?);
        Some(format!("its log ends with `{line}`"))
    }

    /// The local network that its service may not send to.
    pub(super) fn denial(&self) -> Option<Denial> {
        let output = self.run("network", &[], Input::Nothing, STEP_TIMEOUT).ok()?;
        let check: NetworkCheck = serde_json::from_str(fact(&output.stdout, "network")?).ok()?;
        let mut denial = check.denial()?;
        denial.error = printable(&denial.error);
        Some(denial)
    }

    /// Marks the installation as one that a later run completes. Without the mark, that run is an update.
    pub(super) fn postpone(&self) {
        let _ = self.run("postpone", &[], Input::Nothing, STEP_TIMEOUT);
    }

    /// Removes that mark.
    pub(super) fn finish(&self) {
        let _ = self.run("finish", &[], Input::Nothing, STEP_TIMEOUT);
    }

    /// Waits for a step that still runs there, and returns the id under which the machine may have joined.
    pub(super) fn settle(&self) -> anyhow::Result<Option<NodeId>> {
        Ok(node_of(&self.run("settle", &[], Input::Nothing, STEP_TIMEOUT)?))
    }

    /// Removes these parts, as `remote.sh` names them.
    pub(super) fn undo(&self, parts: &[&str], sudo: Sudo) -> anyhow::Result<()> {
        let output = self.run("undo", parts, input_for(sudo), STEP_TIMEOUT)?;
        self.require(&output, "remove Pomona", "")
    }

    /// Removes the temporary folder. A later run removes one that stays.
    pub(super) fn clean(&self) {
        let _ = self.run("clean", &[], Input::Nothing, STEP_TIMEOUT);
    }

    fn run(
        &self,
        step: &str,
        arguments: &[&str],
        input: Input<'_>,
        limit: Duration,
    ) -> anyhow::Result<Output> {
        let mut words = vec!["sh", "-c", SCRIPT, "sh", step, self.folder.as_str()];
        words.extend_from_slice(arguments);
        self.ssh.run(&words, input, limit)
    }

    /// `advice` is empty where the remote error has its own.
    fn require(&self, output: &Output, action: &str, advice: &str) -> anyhow::Result<()> {
        if output.status.success() {
            return Ok(());
        }
        let (name, reason) = (self.name(), output.reason());
        match advice {
            "" => anyhow::bail!("cannot {action} on {name}: {reason}"),
            _ => anyhow::bail!("cannot {action} on {name} ({reason}): {advice}"),
        }
    }
}

fn node_of(output: &Output) -> Option<NodeId> {
    fact(&output.stdout, "node")?.parse().ok()
}

fn input_for(sudo: Sudo) -> Input<'static> {
    if sudo == Sudo::Password && std::io::stdin().is_terminal() { Input::Terminal } else { Input::Nothing }
}
