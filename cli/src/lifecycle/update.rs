//! `pomona update`: checks a package, drains and stops this machine, has the new programs answer in private, saves the
//! state, and replaces the programs. If they fail before the coordinator has voted or committed, the old programs and
//! the saved state return.

mod answers;
mod decide;
mod drain;
mod journal;
mod kept;
mod package;
mod private_node;
mod processes;
pub(crate) mod saved_state;

use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use pomona_admin::status::Status;
use pomona_cluster_config::Config;
use pomona_common::durable;

use crate::arguments::Update;
use crate::client::admin;
use crate::host::installation::Installation;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::service::control::{self, Installed};
use crate::host::settings::absolute;
use crate::host::{interrupt, runtime, service};
use crate::terminal::prompt::require_yes;
use crate::terminal::tables;
use answers::AnswerTest;
use drain::Drain;
use journal::Journal;
use processes::Processes;

pub(crate) fn run(
    (config, file): (&Config, Option<&Path>),
    options: &Update,
    json: bool,
) -> anyhow::Result<()> {
    if !options.sync.is_empty() {
        return Ok(options.sync.iter().try_for_each(|path| durable::sync(path))?);
    }
    let Some(package) = options.package.as_deref().filter(|_| !options.stored_version) else {
        tables::say(&pomona_coordinator::STORED.to_string());
        return Ok(());
    };
    service::refuse_sudo()?;
    let services = Installed::all();
    let installation = find(config, options.prefix.as_deref(), &services)?;
    let services = own_services(config, &installation, &services)?;
    let _lock = installation.lock()?;
    let updater = Updater { config, installation: &installation };
    private_node::remove_leftover(config, &installation)?;
    let stuck = updater.resume()?;
    let prepared = updater.prepare(package, services, stuck, options.yes);
    if !matches!(prepared, Ok(Some(_))) {
        journal::tidy_work(&installation);
    }
    let Some(mut journal) = prepared? else {
        updater.report(None, json);
        return Ok(());
    };

    // From here on, an end of this process would leave the machine drained or stopped.
    runtime::outlive_terminal()?;
    interrupt::watch(|| {
        tables::inform("Interrupted: the update ends as soon as this machine can serve again.")
    })?;
    // Before the drain, which unloads the models. Kept programs have answered already.
    let test = AnswerTest::plan(config, file, &journal.processes).filter(|_| journal.kept.is_none());
    if let Err(error) = updater.replace(&mut journal, options.within, test.as_ref()) {
        return Err(updater.undo(&journal, &format!("the update failed ({error:#})")));
    }
    updater.finish(&mut journal)?;
    updater.report(Some(&journal), json);
    Ok(())
}

/// The running program may be the new one, unpacked anywhere.
fn find(config: &Config, prefix: Option<&Path>, services: &[Installed]) -> anyhow::Result<Installation> {
    if let Some(prefix) = prefix {
        return Installation::given(prefix);
    }
    let mut own = services.iter().filter(|service| service.has_state(&config.state));
    own.find_map(|service| Installation::of_program(&service.program))
        .or_else(Installation::usual)
        .context("found no Pomona that install.sh has installed: give --prefix, or update with apt or Homebrew if they installed it")
}

/// The parts that have a service. Fails if a service would miss the update, or get it unprepared.
fn own_services(
    config: &Config,
    installation: &Installation,
    services: &[Installed],
) -> anyhow::Result<Vec<Part>> {
    let mut parts = Vec::new();
    for service in services {
        let (part, program) = (service.part, service.program.display());
        let has_program = Installation::of_program(&service.program).as_ref() == Some(installation);
        match (has_program, service.has_state(&config.state)) {
            (true, true) => parts.push(part),
            (true, false) => bail!(
                "the service `pomona {part}` has another state folder than {}: run this as its user, with its POMONA_STATE",
                config.state.display()
            ),
            (false, true) => bail!(
                "the service `pomona {part}` runs {program}, which is not from {}: update it as it was installed",
                installation.prefix.display()
            ),
            (false, false) => {}
        }
    }
    Ok(parts)
}

struct Updater<'a> {
    config: &'a Config,
    installation: &'a Installation,
}

impl Updater<'_> {
    /// Finishes or undoes an update that was killed. Returns the journal of one that is stuck.
    fn resume(&self) -> anyhow::Result<Option<Journal>> {
        let Some(mut journal) = Journal::read(self.installation)? else {
            return Ok(None);
        };
        ensure!(
            journal.state == absolute(&self.config.state),
            "an earlier update is unfinished: run this with POMONA_STATE={}",
            journal.state.display()
        );
        if journal.is_stuck {
            return Ok(Some(journal));
        }
        if !journal.processes.services.is_empty() {
            control::authorize()?;
        }
        tables::inform(&format!("An update to {} was interrupted.", journal.to));
        self.installation.settle()?;
        let outcome = if self.installation.is_replaced() {
            self.finish(&mut journal)
        } else {
            Err(self.undo(&journal, "it is undone"))
        };
        tables::inform(&match outcome {
            Ok(()) => format!("It is finished now.{}", self.restart_advice(&journal)),
            Err(error) => format!("That update: {error:#}"),
        });
        let left = Journal::read(self.installation)?;
        ensure!(
            left.as_ref().is_none_or(|journal| journal.is_stuck),
            "the interrupted update is still unfinished: remove the cause above, and run this again"
        );
        Ok(left)
    }

    /// Stages the package, and makes every check. `None` if it is installed already.
    fn prepare(
        &self,
        package: &Path,
        services: Vec<Part>,
        stuck: Option<Journal>,
        yes: bool,
    ) -> anyhow::Result<Option<Journal>> {
        let (config, installed, staged) = (self.config, self.installation, self.installation.staged());
        journal::clear_work(installed).with_context(|| {
            format!(
                "cannot write to {}: run this as the user who installed Pomona; if that was root, run install.sh with sudo, and restart",
                installed.prefix.display()
            )
        })?;
        let kept = kept::find(&config.state, package);
        match &kept {
            Some(kept) => kept::stage(kept, installed)?,
            None => package::stage(package, installed)?,
        }
        if stuck.is_none() && package::has_same_programs(installed, &staged) {
            return Ok(None);
        }
        durable::sync_tree(&staged.prefix)
            .context("cannot write the new programs, so nothing was changed")?;
        let (from, to) = (package::version(installed), package::version(&staged));
        let mut question = format!("Replace {from} by {to}? Pomona stops on this machine meanwhile.");
        match kept {
            Some(_) => question.push_str(
                " Changes to the cluster since that update are lost, unless other coordinators have them.",
            ),
            None => self.refuse_downgrade(&to)?,
        }
        question.push_str(" [y/N] ");
        saved_state::require_space(&config.state, saved_state::bytes(&config.state)?.saturating_mul(2))?;
        if !yes {
            require_yes(&question)?;
        }
        if !services.is_empty() {
            control::authorize()?;
        }
        let status = admin::status(config).ok();
        self.require_majority(status.as_ref())?;
        let mut processes = Processes::find(config, services, status.as_ref());
        let stuck = stuck.unwrap_or_default();
        let has_node = processes.has(Part::Node);
        processes.include(stuck.processes);
        let drain = match stuck.drain {
            None if has_node => Drain::plan(config, status.as_ref()),
            drain => drain,
        };
        Ok(Some(Journal {
            state: absolute(&config.state),
            from,
            to,
            processes,
            drain,
            is_stuck: false,
            kept,
        }))
    }

    fn refuse_downgrade(&self, to: &str) -> anyhow::Result<()> {
        let is_downgrade = || {
            decide::is_downgrade(
                package::stored_version(self.installation),
                package::stored_version(&self.installation.staged()),
            )
        };
        if Machine::of(self.config).has_coordinator() && is_downgrade() {
            bail!(
                "this package ({to}) is too old for the state that the installed version stores, so nothing was \
                 changed: to go back, install it with install.sh, and restore a backup that it made{}",
                kept::advice(&self.config.state)
            );
        }
        Ok(())
    }

    fn require_majority(&self, status: Option<&Status>) -> anyhow::Result<()> {
        let status = status.filter(|_| Machine::of(self.config).has_coordinator());
        let Some(down) = status.and_then(|status| decide::missing_for_majority(&status.coordinators)) else {
            return Ok(());
        };
        let down: Vec<String> = down.iter().map(u64::to_string).collect();
        bail!(
            "the cluster has no majority without this coordinator: start coordinator {} first (`pomona coordinator list`)",
            down.join(" or ")
        )
    }

    fn replace(&self, journal: &mut Journal, within_s: u64, test: Option<&AnswerTest>) -> anyhow::Result<()> {
        let config = self.config;
        journal.write(self.installation)?;
        if let Some(drain) = &mut journal.drain {
            match drain.begin(config, within_s) {
                Ok(()) => {
                    let drain = drain.clone();
                    journal.write(self.installation)?;
                    drain.wait(config, within_s)?;
                    // Another coordinator may have stopped meanwhile.
                    self.require_majority(admin::status(config).ok().as_ref())?;
                }
                Err(error) => tables::inform(&format!("This machine is not drained first: {error:#}.")),
            }
        }
        interrupt::check()?;
        tables::inform(&format!("Installing {}.", journal.to));
        journal.processes.stop(config)?;
        if let Some(test) = test {
            test.run(self.installation, &journal.to)?;
        }
        saved_state::save(&config.state).context("cannot save the state")?;
        interrupt::check()?;
        self.installation.replace().context("cannot replace the programs")
    }

    /// Starts the new programs, and goes back if they fail in time for that.
    fn finish(&self, journal: &mut Journal) -> anyhow::Result<()> {
        if let Some(kept) = journal.kept.take() {
            // A reboot may have started the services since an interruption.
            journal.processes.stop(self.config)?;
            kept::restore(&kept, &self.config.state).context("cannot restore the state: run this again")?;
            journal.write(self.installation)?;
        }
        let Err(error) = self.start(journal) else {
            return self.close();
        };
        let (state, failure) = (&self.config.state, format!("{} failed to start ({error:#})", journal.to));
        journal.processes.stop(self.config).with_context(|| failure.clone())?;
        if decide::may_roll_back(saved_state::logs(state)) {
            saved_state::restore(state)
                .with_context(|| format!("{failure}, and the state cannot be restored: run this again"))?;
            return Err(self.undo(journal, &failure));
        }
        journal.is_stuck = true;
        journal.write(self.installation)?;
        if let Err(error) = kept::keep(state, self.installation) {
            tables::inform(&format!("warning: cannot keep {} and its state: {error:#}", journal.from));
        }
        bail!(
            "{failure}. It may have voted or committed, so it stays installed, and the state is not rolled back. \
             Pomona is stopped on this machine: remove the cause (`pomona logs`), and run `pomona update` again, \
             with this package or a newer one.{}",
            kept::advice(state)
        )
    }

    /// Puts the old programs back and starts them. Returns the error for the user.
    fn undo(&self, journal: &Journal, failure: &str) -> anyhow::Error {
        if let Err(error) = self.installation.put_back() {
            return anyhow!("{failure}, and the old programs cannot be put back ({error}): run this again");
        }
        let (from, started) = (&journal.from, self.start(journal));
        match self.close().and(started) {
            Ok(()) => anyhow!("{failure}. {from} is back, with its state.{}", self.restart_advice(journal)),
            Err(error) => anyhow!(
                "{failure}. {from} is back, with its state, but is not healthy either ({error:#}): see `pomona doctor`. \
                 `pomona node uncordon` ends a drain that is left."
            ),
        }
    }

    fn start(&self, journal: &Journal) -> anyhow::Result<()> {
        let _trial = journal.processes.start(self.config, &self.installation.pomona())?;
        if let Some(drain) = &journal.drain {
            drain.end(self.config);
        }
        Ok(())
    }

    fn close(&self) -> anyhow::Result<()> {
        journal::close(self.installation)?;
        saved_state::discard(&self.config.state)?;
        Ok(())
    }

    fn restart_advice(&self, journal: &Journal) -> String {
        let lines = journal.processes.to_type(self.config);
        if lines.is_empty() {
            String::new()
        } else {
            format!("\nStart it again, with the same variables as before: `{}`", lines.join("` and `"))
        }
    }

    fn report(&self, journal: Option<&Journal>, json: bool) {
        let (version, prefix) =
            (package::version(self.installation), self.installation.prefix.to_string_lossy());
        if json {
            tables::print_json(&serde_json::json!({
                "updated": journal.is_some(),
                "version": version,
                "previous": journal.map(|journal| &journal.from),
                "prefix": prefix,
                "start": journal.map_or_default(|journal| journal.processes.to_type(self.config)),
            }));
            return;
        }
        let Some(journal) = journal else {
            tables::say(&format!("This package ({version}) is installed already: nothing was changed."));
            return;
        };
        let mut after = self.restart_advice(journal);
        if after.is_empty() {
            after.push_str(if journal.processes.is_empty() {
                " It was not running, and was not started."
            } else {
                " It runs again."
            });
        }
        tables::say(&format!("Updated {} to {version} in {prefix}.{after}", journal.from));
    }
}
