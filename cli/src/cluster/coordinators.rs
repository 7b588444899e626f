//! The coordinators of the cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use pomona_admin::attention::cluster::{MEND_DISK, keeping_quorum};
use pomona_admin::batches::BatchData;
use pomona_admin::coordinators::{CoordinatorStatus, LIST, REMOVE, Retirement};
use pomona_admin::status::STATUS;
use pomona_cluster_config::Config;
use pomona_common::BatchOwner;
use pomona_common::policy::spending::IngressId;
use pomona_coordinator::{RecoveryObstacle, Survivor};
use pomona_link::coordinator_credentials;
use pomona_link::coordinator_credentials::RemovalState;

use crate::arguments::CoordinatorCommand;
use crate::client::admin::{self, user};
use crate::cluster::{handover, job_losses, membership, usage_copy};
use crate::host::job_files;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::host::wait::try_wait_until;
use crate::host::{runtime, service};
use crate::inspect::voters::warnings;
use crate::terminal::format::or_dash;
use crate::terminal::prompt::require_yes;
use crate::terminal::tables;

/// Handing over takes two commits; longer means that no coordinator can take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(20);
const OPEN_ENDPOINT: &str = "If the team used a removed coordinator's endpoint, `pomona listen --http` on a remaining one opens another.";

pub(crate) fn run(
    config: &Config,
    file: Option<&Path>,
    command: &CoordinatorCommand,
    json: bool,
) -> anyhow::Result<()> {
    match command {
        CoordinatorCommand::Add { minutes, name } => {
            membership::coordinator_token(config, *minutes, name, json)
        }
        CoordinatorCommand::List => list(config, json),
        CoordinatorCommand::InstallService(options) => {
            service::install((config, file), Part::Coordinator, options)
        }
        CoordinatorCommand::UninstallService { .. } => service::uninstall(config, Part::Coordinator),
        CoordinatorCommand::Remove { number, .. } => {
            remove(config, *number, false)?;
            tables::say(&format!(
                "Coordinator {number} is removed, and the others refuse it. It had the cluster's CA key: if you no longer\n\
                 control its machine, create a new cluster."
            ));
            note_closed_endpoint(config);
            Ok(())
        }
        CoordinatorCommand::Move { .. } => hand_over(config),
        CoordinatorCommand::Recover { yes } => recover(config, *yes),
    }
}

fn list(config: &Config, json: bool) -> anyhow::Result<()> {
    let listed = admin::reply(config, &LIST, [], &())?;
    if json {
        tables::print_json(&listed.json);
        return Ok(());
    }
    let rows = listed.value.iter().map(row).collect();
    tables::table(&["NUMBER", "NAME", "ADDRESS", "ROLE", "STATE", "ROUND TRIP"], rows);
    let own = listed.value.iter().find(|one| one.this);
    if let Some(why) = own.and_then(|own| own.stopped.as_ref()) {
        tables::say(&format!("warning: this coordinator has stopped writing: {why}; {MEND_DISK}"));
    }
    if Machine::of(config).removal() != RemovalState::Member {
        tables::say(
            "warning: this list is out of date, as this coordinator was removed: see `pomona status`",
        );
        return Ok(());
    }
    for warning in warnings(&listed.value) {
        tables::say(&warning);
    }
    Ok(())
}

fn row(coordinator: &CoordinatorStatus) -> Vec<String> {
    let role = match coordinator.behind {
        _ if coordinator.leads => "leader".to_owned(),
        _ if coordinator.votes => "voter".to_owned(),
        Some(behind) => format!("learner, {behind} behind"),
        None => "learner".to_owned(),
    };
    let state = match (coordinator.this, coordinator.connected) {
        (true, _) if coordinator.stopped.is_some() => "this one, stopped writing",
        (true, _) if coordinator.waits => "this one, waiting",
        (true, _) => "this one",
        (false, true) if coordinator.stopped.is_some() => "stopped writing",
        (false, true) if coordinator.retired == Some(true) => "retired",
        (false, true) if coordinator.waits => "waiting",
        (false, true) => "up",
        (false, false) if coordinator.refused => "refused",
        (false, false) => "unreachable",
    };
    vec![
        coordinator.number.to_string(),
        coordinator.name.clone(),
        or_dash(coordinator.address),
        role,
        state.to_owned(),
        or_dash(coordinator.round_trip_ms.map(|ms| format!("{ms} ms"))),
    ]
}

fn remove(config: &Config, number: u64, is_move: bool) -> anyhow::Result<()> {
    let missing_usage = usage_copy::wait(config, number)?;
    let Retirement { removal, handover } = admin::call(config, &REMOVE, [&number], &())?;
    if let Some(warning) = missing_usage.filter(|_| removal.changed) {
        tables::inform(&warning);
    }
    job_losses::report(&removal);
    if is_move || handover.is_some() {
        for line in handover::lines(&running_config(config, Part::Coordinator), &handover.unwrap_or_default())
        {
            tables::say(&line);
        }
    }
    Ok(())
}

/// Only a removed coordinator itself knows whether it served the team.
fn note_closed_endpoint(config: &Config) {
    let status = admin::status(config).ok().filter(|status| status.raft.member);
    if status
        .and_then(|status| status.team)
        .is_some_and(|team| team.url.is_none() && team.unknown_on.is_empty())
    {
        tables::inform(OPEN_ENDPOINT);
    }
}

/// Makes this machine's coordinator the only one.
fn recover(config: &Config, yes: bool) -> anyhow::Result<()> {
    if Machine::of(config).serves_admin() {
        bail!("stop this machine's coordinator first, and start it again afterwards");
    }

    let survivor = Survivor::read(config)?;
    refuse_second_cluster(config, &survivor)?;
    job_losses::announce(&BatchData::of(&survivor.state, |owner| {
        matches!(owner, BatchOwner::Keyless(IngressId::Coordinator(number))
            if number != survivor.number && survivor.state.node_beside(number).is_none())
    }));

    let question = "The other coordinators are removed permanently, and changes that only they have are lost. Continue? [y/N] ";
    if !yes {
        require_yes(question)?;
    }
    let recovery = pomona_coordinator::recover(config, &user(config))?;
    pomona_node::forget_removals(&config.state_folder())?;
    let lost: Vec<String> = recovery.lost.iter().map(ToString::to_string).collect();
    tables::say(&if lost.is_empty() {
        "This coordinator was the only one already. Start it again.".to_owned()
    } else {
        format!(
            "This coordinator is the only one now, without {}. Start it again; `pomona coordinator add` brings others.",
            lost.join(", ")
        )
    });
    if !recovery.ended_graces.is_empty() {
        let keys = recovery.ended_graces.join(", ");
        tables::say(&format!("The old secrets of these rotated keys no longer work: {keys}."));
    }
    if !recovery.ended_grants.is_empty() {
        tables::say(&format!(
            "The backup's operators have lost their grants. After the start, give back those that should hold:\n  {}",
            recovery.ended_grants.join("\n  ")
        ));
    }
    if !lost.is_empty() && config.coordinator_http.ip().is_loopback() {
        tables::inform(OPEN_ENDPOINT);
    }
    Ok(())
}

/// A recovery of a removed or outdated coordinator would serve old keys beside the real cluster.
fn refuse_second_cluster(config: &Config, survivor: &Survivor) -> anyhow::Result<()> {
    let state = &survivor.state;
    if Machine::of(config).removal() == RemovalState::Removed
        || state.has_removed_coordinator(survivor.number)
    {
        bail!(
            "this machine's coordinator was removed, so nothing was changed: recover another one, or restore a backup"
        );
    }

    let found = runtime::current_thread()?.block_on(pomona_coordinator::find_obstacle(config, survivor));
    match found {
        Some((address, RecoveryObstacle::HasRemovedThis)) => bail!(
            "the cluster runs at {address}, and has removed this coordinator, so nothing was changed: `pomona up`, and \
             then `pomona status`, says how this machine becomes a plain node"
        ),
        Some((address, RecoveryObstacle::HasQuorum)) => bail!(
            "the coordinator at {address} has a quorum, so nothing was changed: start this one again, and it catches \
             up. To give the others up anyway, stop them first"
        ),
        Some((address, RecoveryObstacle::Original)) => bail!(
            "this state folder is a copy of the coordinator that runs at {address}, so nothing was changed: {}",
            pomona_coordinator::COPY_REMEDY
        ),
        Some((address, RecoveryObstacle::HasNewerLog { number, .. })) => {
            let name = state.coordinators.get(&number).map_or("its machine", |record| record.name.as_str());
            bail!(
                "coordinator {number} at {address} has a newer log, whose changes a recovery here would lose, so nothing \
                 was changed: run `pomona down` and `pomona coordinator recover` on {name} instead"
            )
        }
        Some((address, RecoveryObstacle::HasUnknownLog)) => bail!(
            "the coordinator at {address} runs, but does not say whether its log is newer, so nothing was changed: run \
             this again, or stop that one to give up its changes"
        ),
        None => Ok(()),
    }
}

/// A coordinator that leaves on a notice alone stays a voter, so the others could lose their quorum.
fn confirm_removal(config: &Config, by: u64) -> anyhow::Result<()> {
    let number = coordinator_credentials::read_number(&config.state_folder().authority())?;
    let number = number.unwrap_or(pomona_coordinator::FOUNDER);

    let remedy = if Machine::of(config).serves_admin() {
        keeping_quorum(&admin::get(config, &LIST)?, number, Some(by))
    } else {
        let (_, state) = pomona_coordinator::stored_state(config).unwrap_or_default();
        let serving = runtime::current_thread()?
            .block_on(pomona_coordinator::find_serving_peer(config, number, &state));
        serving.map(|address| {
            format!("the coordinator at {address} still serves, and counts on this one: start it, and see `pomona status`")
        })
    };

    match remedy {
        Some(remedy) => bail!("nothing was changed, as {remedy}"),
        None => retire(config, number),
    }
}

/// Removes this machine's coordinator, if another one can take over.
fn hand_over(config: &Config) -> anyhow::Result<()> {
    // On a node's machine, `this` is a remote coordinator.
    if !Machine::of(config).has_coordinator() {
        bail!(
            "this machine has no coordinator to move: run this on the machine that has one, or use `pomona coordinator remove`"
        );
    }
    if let Some(by) = Machine::of(config).removal().told_by() {
        return confirm_removal(config, by);
    }

    let coordinators = admin::get(config, &LIST)?;
    let Some(own) = coordinators.iter().find(|one| one.this) else {
        bail!("this machine's coordinator is not part of the cluster any more");
    };
    let is_ready =
        |one: &CoordinatorStatus| !one.this && one.takes_part() && (one.votes || one.behind.is_some());
    if !coordinators.iter().any(is_ready) {
        bail!(
            "no other coordinator is ready to take over; add one with `pomona coordinator add`, and check with `pomona coordinator list`"
        );
    }
    let number = own.number;
    remove(config, number, true)?;
    let has_left = try_wait_until(HANDOVER_TIMEOUT, || Ok(!admin::get(config, &STATUS)?.raft.member))?;
    if !has_left {
        bail!("the others have not taken over within {HANDOVER_TIMEOUT:?}; see `pomona coordinator list`");
    }
    retire(config, number)
}

/// Marks this machine's coordinator, so that the next start makes a plain node of the machine.
fn retire(config: &Config, number: u64) -> anyhow::Result<()> {
    coordinator_credentials::mark_removed(&pomona_coordinator::authority_folder(config))?;
    // The machine may never start again.
    let state = config.state_folder();
    job_files::delete_of_removed(&state, pomona_coordinator::is_still_lost(&state))
        .context("cannot delete batch jobs' files: the next start tries again")?;
    let is_service = service::is_installed(config, Part::Coordinator);
    let start = if is_service { "pomona up --service" } else { "pomona up" };
    tables::say(&format!(
        "The cluster goes on without coordinator {number}. Stop it here with `pomona down`; `{start}` then starts\n\
         this machine as a plain node."
    ));
    Ok(())
}
