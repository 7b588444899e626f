//! `pomona uninstall`: takes a node out of its cluster, and removes the services and the programs.

use anyhow::Context;
use pomona_cluster_config::Config;

use crate::arguments::Uninstall;
use crate::cluster::job_losses;
use crate::host::installation::{Installation, or_absent};
use crate::host::job_files;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::process;
use crate::host::service::control::{self, Installed};
use crate::lifecycle::leave;
use crate::lifecycle::update::saved_state;
use crate::terminal::prompt::require_yes;
use crate::terminal::tables;

pub(crate) fn run(config: &Config, options: &Uninstall, json: bool) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    let installation = match &options.prefix {
        Some(prefix) => Some(Installation::given(prefix)?),
        None => Installation::of_this_program(),
    };
    let _lock = installation.as_ref().map(Installation::lock).transpose()?;
    let mut services = Installed::all();
    // A service on another state folder would be left without its program.
    services.retain(|service| {
        service.has_state(&config.state)
            || (installation.is_some() && Installation::of_program(&service.program) == installation)
    });
    let is_member = machine.is_member();
    let node = machine.node_id().ok().filter(|_| is_member);
    match &node {
        Some(node) => job_losses::announce_of_node(config, node),
        None => job_losses::announce_of_own_cluster(
            config,
            "The inputs and results of these jobs will be deleted",
        ),
    }
    if !options.yes {
        require_yes(question(config))?;
    }
    if !services.is_empty() {
        control::authorize()?;
    }
    let has_left = node.is_some() && leave::before_uninstall(config, options.yes)?;
    for service in &services {
        control::remove(service.part)?;
    }
    process::stop(config, Part::Node)?;
    process::stop(config, Part::Coordinator)?;
    // Also with a damaged id: a rented machine must lose its data.
    if is_member {
        pomona_node::leave_cluster(config)?;
    }
    delete_private_data(config)?;
    // Last, so that a failure above leaves a command that can be repeated.
    if let Some(installation) = &installation {
        let prefix = installation.prefix.display();
        installation.remove().with_context(|| {
            format!("cannot remove the programs from {prefix}: run this as the user who installed them")
        })?;
    }
    report(config, installation.as_ref(), node.as_deref(), has_left, json);
    Ok(())
}

fn question(config: &Config) -> &'static str {
    let machine = Machine::of(config);
    if machine.is_member() {
        "Leave the cluster, and remove Pomona? Joining again needs a new token, and a rented machine deletes its models. [y/N] "
    } else if machine.has_coordinator() {
        "Stop this machine's coordinator, and remove Pomona? A cluster without other coordinators stops too. [y/N] "
    } else {
        "Remove Pomona from this machine? [y/N] "
    }
}

/// The disk cache and batch data hold prompts, and the agents' merged settings may hold the user's tokens.
fn delete_private_data(config: &Config) -> anyhow::Result<()> {
    let state = &config.state;
    let failed = || format!("cannot delete the disk cache and batch data in {}", state.display());
    if config.state_folder().node().exists() {
        pomona_node::disk_cache::clear(config).with_context(failed)?;
    }
    job_files::delete(&config.state_folder()).with_context(failed)?;
    or_absent(std::fs::remove_dir_all(config.state_folder().agents())).with_context(failed)?;
    saved_state::discard(state).with_context(failed)
}

fn report(
    config: &Config,
    installation: Option<&Installation>,
    node: Option<&str>,
    has_left: bool,
    json: bool,
) {
    let machine = Machine::of(config);
    let state = config.state.to_string_lossy();
    let prefix = installation.map(|installation| installation.prefix.to_string_lossy());
    let still_listed = node.filter(|_| !has_left);
    if json {
        tables::print_json(&serde_json::json!({
            "prefix": prefix,
            "state": state,
            "left": has_left,
            "still_listed": still_listed,
            "coordinator": machine.has_coordinator(),
        }));
        return;
    }
    if has_left {
        tables::say("This machine has left the cluster.");
    } else if let Some(node) = still_listed {
        tables::say(&format!("The cluster still lists this machine: {}.", leave::removal_advice(node)));
    } else if machine.has_coordinator() {
        tables::say(
            "This machine has a coordinator, so it has not left its cluster. If there are other coordinators, \
             run `pomona coordinator remove` on one, unless a copy of this coordinator takes its place.",
        );
    }
    tables::say(&match prefix {
        Some(prefix) => format!("Removed Pomona from {prefix}. Models and state stay in {state}."),
        None => format!(
            "Pomona has stopped. Its programs are not from install.sh: remove them as they came, for example with \
             `brew uninstall pomona` or `sudo apt remove pomona`. Models and state stay in {state}."
        ),
    });
}
