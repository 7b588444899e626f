//! `join --replace`: a machine gives up the cluster that it ran alone, or its copy of a coordinator, and keeps its models.
//!
//! The machine joins in a separate state folder while its own cluster still runs, so a failed join changes nothing.

use std::fs;
use std::io::{self, IsTerminal};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_admin::coordinators;
use pomona_cluster_config::Config;
use pomona_common::state_folder::node_entry;
use pomona_common::{ClusterId, StateFolder, durable};
use pomona_link::{Authority, JoinToken};

use crate::client::admin;
use crate::cluster::job_losses;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::{process, service};
use crate::terminal::prompt::confirmed;
use crate::terminal::tables;

/// A frozen coordinator must not hold up the command.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Entries of the node's folder that belong to the machine. All others came from its cluster.
const MACHINE_ENTRIES: [&str; 7] = [
    node_entry::MODELS,
    // The configuration may keep the node's port open.
    node_entry::TLS_RECORD,
    node_entry::HAD_MODEL,
    "adopted.json",
    node_entry::GPU_LEASE,
    node_entry::ENGINE_CHECK,
    // Emptied instead: it is large, and useless without the old cluster's keys.
    node_entry::KV_CACHE,
];

/// Whether this machine has a coordinator of another cluster than the token's, or a copy of a coordinator.
pub(super) fn is_needed(config: &Config, token: &JoinToken) -> bool {
    own_cluster(config).is_some_and(|own| own != token.cluster()) || is_copy(config, token)
}

/// Whether the coordinator is a copy of one in the token's cluster, which then goes on serving its members and jobs.
fn is_copy(config: &Config, token: &JoinToken) -> bool {
    own_cluster(config) == Some(token.cluster())
        && (Machine::of(config).original_coordinator().is_some()
            || is_refused_as_duplicate(config)
            || was_recovered_in_error(config, token))
}

fn is_refused_as_duplicate(config: &Config) -> bool {
    let listed = admin::call_within(config, LIST_TIMEOUT, &coordinators::LIST, []);
    listed.is_some_and(|listed| listed.iter().any(|one| one.duplicate.is_some()))
}

/// Whether the stopped coordinator was recovered or restored as the only one, although another one has made the token.
fn was_recovered_in_error(config: &Config, token: &JoinToken) -> bool {
    let stored = (!Machine::of(config).serves_admin()).then(|| pomona_coordinator::stored_state(config));
    stored.and_then(Result::ok).is_some_and(|(_, state)| {
        state.epoch > 0 && state.coordinators.len() == 1 && !state.tokens.contains_key(&token.id())
    })
}

pub(super) fn own_cluster(config: &Config) -> Option<ClusterId> {
    if !Machine::of(config).has_coordinator() {
        return None;
    }
    Some(Authority::open(&pomona_coordinator::authority_folder(config)).ok()?.cluster())
}

/// Checks that the cluster may be given up, and returns the configuration to join with.
pub(super) fn prepare(config: &Config, token: &JoinToken, is_agreed: bool) -> anyhow::Result<Config> {
    refuse_other_members(config, token)?;
    let (owned, question) = if is_copy(config, token) {
        (
            "a copy of a coordinator",
            "This machine has a copy of a coordinator. Give it up? Its models stay. [y/N] ",
        )
    } else {
        job_losses::announce_of_own_cluster(
            config,
            "These jobs and their results will no longer be reachable",
        );
        (
            "a cluster of its own",
            "This machine has a cluster of its own. Replace it? Its models stay; its keys, aliases and batch jobs no longer apply. [y/N] ",
        )
    };
    if !(is_agreed || io::stdin().is_terminal() && confirmed(question)?) {
        bail!(
            "this machine has {owned}, so nothing was changed: add --replace to give that up and keep its models"
        );
    }
    if service::is_installed(config, Part::Coordinator) {
        service::refuse_sudo()?;
    }
    // The folder outlasts a failure, because a used token admits only the same key again.
    let state = config.state_folder().staged_join(token.cluster());
    create_private(&state).with_context(|| format!("cannot create {}", state.display()))?;
    Ok(Config { state, ..config.clone() })
}

/// Stops the old cluster, moves it aside, and puts the new membership from `staged` in its place.
pub(super) fn finish(config: &Config, token: &JoinToken, staged: &Path) -> anyhow::Result<()> {
    let aside = config.state_folder().former_cluster(pomona_clocks::wall_s());
    let was_copy = is_copy(config, token);
    let swapped = stop(config, token).and_then(|()| Ok(swap(&config.state, staged, &aside)?));
    swapped.context("joined, but this machine still has its own cluster: run this line again")?;
    let _ = fs::remove_dir_all(staged);
    if let Err(error) = pomona_node::disk_cache::clear(config) {
        tables::inform(&format!("The disk cache was not emptied ({error}): run `pomona cache clear`."));
    }
    if was_copy {
        // The copy's key still admits machines to the original's cluster.
        let key = StateFolder::new(&aside).authority_key();
        if let Err(error) = fs::remove_file(&key) {
            tables::inform(&format!("warning: delete the cluster's CA key in {} ({error}).", key.display()));
        }
        tables::inform(&format!(
            "This machine keeps its models. The copied coordinator's data is in {}.",
            aside.display()
        ));
        return Ok(());
    }
    tables::inform(&format!(
        "This machine keeps its models. Its former cluster is in {}: its API keys, aliases, placement, batch jobs and \
         the ports that `listen` opened no longer apply.",
        aside.display()
    ));
    Ok(())
}

fn stop(config: &Config, token: &JoinToken) -> anyhow::Result<()> {
    // A machine may have joined since the first check.
    refuse_other_members(config, token)?;
    if service::is_installed(config, Part::Coordinator) {
        service::uninstall(config, Part::Coordinator)?;
    }
    process::stop(config, Part::Node)?;
    process::stop(config, Part::Coordinator)?;
    Ok(())
}

fn refuse_other_members(config: &Config, token: &JoinToken) -> anyhow::Result<()> {
    if is_copy(config, token) {
        return Ok(());
    }

    let others =
        other_members(config).context("cannot tell whether other machines use this one's cluster")?;
    ensure!(
        others.is_empty(),
        "this machine has a cluster of its own with other members, so nothing was changed: {}. Before --replace, run \
         `pomona leave` on each node, or `pomona node revoke NAME` and `pomona coordinator remove` here",
        others.join(", ")
    );
    Ok(())
}

fn other_members(config: &Config) -> anyhow::Result<Vec<String>> {
    let machine = Machine::of(config);
    let (nodes, coordinators): (Vec<_>, Vec<_>) = if machine.serves_admin() {
        let status = admin::status(config)?;
        let others = status.coordinators.into_iter().filter(|other| !other.this);
        (
            status.nodes.into_iter().map(|node| (node.id, node.name)).collect(),
            others.map(|other| other.name).collect(),
        )
    } else {
        let (number, state) = pomona_coordinator::stored_state(config)?;
        let others = state.coordinators.into_iter().filter(|(other, _)| *other != number);
        (
            state.nodes.into_iter().map(|(id, node)| (id, node.name)).collect(),
            others.map(|(_, other)| other.name).collect(),
        )
    };
    let own = config.state_folder().node_id();
    let nodes = nodes.into_iter().filter(|(id, _)| Some(*id) != own);
    let coordinators = coordinators.into_iter().map(|name| format!("the coordinator {name}"));
    Ok(nodes.map(|(_, name)| name).chain(coordinators).collect())
}

/// Makes all moves, or none.
fn swap(state: &Path, staged: &Path, aside: &Path) -> io::Result<()> {
    let names = StateFolder::relative();
    let (node, tls_record) = (names.node(), names.coordinator_tls_record());

    // With a coordinator's token, a port that the configuration keeps open must not fall back to plain HTTP.
    if staged.join(names.authority()).exists() && state.join(&tls_record).exists() {
        fs::copy(state.join(&tls_record), staged.join(&tls_record))?;
    }

    let is_kept = |entry: &PathBuf| MACHINE_ENTRIES.iter().any(|name| entry.ends_with(name));
    let mut old = entries(state, &node)?;
    old.retain(|entry| !is_kept(entry));
    // The authority is last: while it is there, the command can be repeated.
    let folders = [names.blobs(), names.coordinator(), names.authority()].into_iter();
    old.extend(folders.filter(|folder| state.join(folder).exists()));
    let mut new = entries(staged, &node)?;
    new.retain(|entry| !is_kept(entry));
    new.extend(entries(staged, Path::new(""))?.into_iter().filter(|entry| *entry != node));

    create_private(&aside.join(&node))?;
    create_private(&state.join(&node))?;
    let out = old.iter().map(|entry| (state.join(entry), aside.join(entry)));
    let moves: Vec<_> = out.chain(new.iter().map(|entry| (staged.join(entry), state.join(entry)))).collect();
    // No sync lies between the renames, so that a power cut hardly ever does.
    durable::sync_tree(staged)?;
    for (done, (from, to)) in moves.iter().enumerate() {
        if let Err(error) = durable::rename_unsynced(from, to) {
            for (from, to) in moves[..done].iter().rev() {
                durable::rename(to, from)?;
            }
            return Err(io::Error::other(format!("cannot move {}: {error}", from.display())));
        }
    }
    let folders = [aside.join(&node), aside.to_owned(), state.join(&node), state.to_owned()];
    folders.iter().try_for_each(|folder| durable::sync(folder))
}

/// Entries of a folder that may be missing, relative to `root`.
fn entries(root: &Path, folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(root.join(folder)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?.map(|entry| entry.map(|entry| folder.join(entry.file_name()))).collect(),
    }
}

fn create_private(folder: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: [&str; 4] =
        ["state/cluster/ca.key", "state/node/id", "state/node/keys", "state/node/models/m"];

    /// Files that contain their own first path, and the outcome of a swap.
    fn swapped(further: &[&str]) -> (tempfile::TempDir, io::Result<()>) {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for name in OLD.iter().chain(&["staged/node/id"]).chain(further) {
            fs::create_dir_all(at(name).parent().unwrap()).unwrap();
            fs::write(at(name), name).unwrap();
        }
        let outcome = swap(&at("state"), &at("staged"), &at("aside"));
        (root, outcome)
    }

    #[test]
    fn the_models_stay_and_the_cluster_goes_aside() {
        let (root, outcome) = swapped(&[]);
        outcome.unwrap();
        let read = |name: &str| fs::read_to_string(root.path().join(name)).ok();
        assert_eq!(read("state/node/id").as_deref(), Some("staged/node/id"));
        assert!(read("state/node/models/m").is_some() && read("aside/cluster/ca.key").is_some());
        assert_eq!((read("state/node/keys"), read("state/cluster/ca.key")), (None, None));
    }

    #[test]
    fn endpoints_that_served_tls_keep_it() {
        let records = ["state/node/listen-tls", "state/cluster/listen-tls"];
        let (node, outcome) = swapped(&records);
        outcome.unwrap();
        assert!(node.path().join(records[0]).exists() && !node.path().join("state/cluster").exists());
        let (coordinator, outcome) = swapped(&[records[1], "staged/cluster/ca.key"]);
        outcome.unwrap();
        assert!(coordinator.path().join(records[1]).exists());
    }

    #[test]
    fn a_failed_move_undoes_the_others() {
        let (root, outcome) = swapped(&["staged/taken/a", "state/taken/b"]);
        assert!(outcome.is_err());
        for name in OLD.into_iter().chain(["staged/node/id"]) {
            assert_eq!(fs::read_to_string(root.path().join(name)).unwrap(), name);
        }
    }
}
