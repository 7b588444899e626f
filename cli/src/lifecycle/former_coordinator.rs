//! Makes a plain node of a machine whose coordinator was moved or removed.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::Config;
use pomona_common::{StateFolder, durable};
use pomona_coordinator::CoordinatorError;
use pomona_link::coordinator_credentials::RemovalState;
use pomona_link::{GivenAddresses, coordinator_credentials};

use crate::host::job_files;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::runtime;
use crate::terminal::tables;

/// Whether a coordinator or a node runs, and so uses the coordinator's files.
pub(crate) fn is_in_use(config: &Config) -> bool {
    let machine = Machine::of(config);
    machine.serves_admin() || machine.runs(Part::Node)
}

/// Gives the node a membership, and moves the files of a removed coordinator aside. Does nothing on other machines.
pub(crate) fn become_node(config: &Config) -> anyhow::Result<()> {
    if Machine::of(config).removal() != RemovalState::Removed {
        return Ok(());
    }
    ensure!(
        !is_in_use(config),
        "this machine's coordinator was removed, and its files are still in use: run `pomona down` first"
    );
    convert(config).context("cannot make a plain node of this machine, whose coordinator was removed")
}

/// Records the removal of a coordinator that cannot start to learn of it, if the cluster at one of `addresses` confirms it.
pub(crate) fn confirm_removal_of_lost(config: &Config, addresses: &[SocketAddr]) -> anyhow::Result<()> {
    let authority = config.state_folder().authority();
    let number = coordinator_credentials::read_number(&authority)?.unwrap_or(pomona_coordinator::FOUNDER);

    let runtime = runtime::current_thread()?;
    let confirms = |address: &&SocketAddr| {
        runtime.block_on(pomona_coordinator::is_known_as_removed(config, number, **address))
    };
    let Some(address) = addresses.iter().find(confirms) else {
        bail!(
            "no coordinator confirms that this machine's was removed, so nothing was changed: run `pomona coordinator \
             remove {number}` on one that works, and then this line again"
        );
    };

    coordinator_credentials::write_coordinators(&authority, &[*address])?;
    Ok(coordinator_credentials::mark_removed(&authority)?)
}

fn convert(config: &Config) -> anyhow::Result<()> {
    let own = config.state_folder();
    let stored = pomona_coordinator::stored_state(config);
    let is_lost = matches!(stored, Err(CoordinatorError::Lost(_))) || pomona_coordinator::is_still_lost(&own);
    let (_, state) = if is_lost { stored.unwrap_or_default() } else { stored? };
    let mut addresses = coordinator_credentials::read_coordinators(&own.authority())?;
    for (_, address) in state.coordinator_addresses() {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let given = GivenAddresses::in_state(&config.state);
    let given_addresses = given.read()?;
    pomona_node::issue_own_membership(config, addresses)?;

    job_files::delete_of_removed(&own, is_lost)?;
    let aside = own.former_coordinator(pomona_clocks::wall_s());
    fs::create_dir_all(&aside)?;
    let former = StateFolder::new(&aside);
    // The authority is last: while it is there, this is repeated.
    for (folder, place) in [
        (own.coordinator_blobs(), former.blobs()),
        (own.coordinator(), former.coordinator()),
        (own.authority(), former.authority()),
    ] {
        if folder.exists() {
            durable::rename(&folder, &place)?;
        }
    }
    job_files::exclude_from_backups(&own);
    given.write(&given_addresses)?;
    fs::remove_file(former.authority_key())?;
    let kept = if is_lost { "logs and batch jobs' files" } else { "logs" };
    tables::inform(&format!(
        "This machine's coordinator was removed, so it is a plain node now. The coordinator's {kept} are in {}.",
        aside.display()
    ));
    Ok(())
}
