//! `pomona restore`: makes a machine the coordinator of a backup.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, bail};
use pomona_cluster_config::Config;
use pomona_common::{NodeId, StateFolder, durable};
use pomona_link::{Authority, Membership, Standing};

use crate::host::installation::or_absent;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::{Process, file_in_use};
use crate::lifecycle::backup::{Manifest, coordinator_folders, node_files, open, security, unpack, verify};
use crate::terminal::tables;

/// Left by a restore without a node id: the coordinator then looks for its node in the replicated state.
fn find_node_marker(state: &StateFolder) -> PathBuf {
    state.coordinator().join("find-node")
}

/// Makes this machine the coordinator of a backup. Nothing changes unless all of the file can be used.
pub(crate) fn restore(
    (config, config_file): (&Config, Option<&Path>),
    file: &Path,
    json: bool,
) -> anyhow::Result<()> {
    let (mut archive, manifest) = open(file)?;
    let state = config.state_folder();
    let is_interrupted = has_interrupted_move(&state);
    let replaces_lost = !is_interrupted && pomona_coordinator::is_still_lost(&state);
    refuse_occupied(config, &manifest.cluster, is_interrupted, replaces_lost)?;

    let unpacked = state.unpacked_backup();
    let is_member = state.has_joined() || (replaces_lost && state.own_id().exists());
    // The files of an interrupted restore may be the last sound copy.
    if unpacked.exists() {
        verify(file, &state).map_err(|error| explain(error, file, config))?;
    }
    if is_interrupted {
        durable::rename_unsynced(&state.authority(), &StateFolder::new(&unpacked).authority())?;
    }

    let had_state_folder = config.state.exists();
    let _ = fs::remove_dir_all(&unpacked);
    let prepared = unpack(&mut archive, &unpacked).and_then(|()| {
        if is_member {
            // A member's node keeps its identity, to which its name, role and pins belong.

            Ok(or_absent(fs::remove_dir_all(StateFolder::new(&unpacked).node()))?)
        } else {
            renew_membership(&StateFolder::new(&unpacked))
        }
    });
    if let Err(error) = prepared {
        let _ = fs::remove_dir_all(&unpacked);
        if !had_state_folder {
            let _ = fs::remove_dir(&config.state);
        }
        return Err(explain(error, file, config));
    }
    // Before the move, so that no restored coordinator starts without them.
    let settings_file = file_in_use(config_file, &Process);
    let secured = security::restore(&manifest.security, &settings_file, &Process).with_context(|| {
        let _ = fs::remove_dir_all(&unpacked);
        format!(
            "cannot write the backup's security settings to {}; nothing was changed",
            settings_file.display()
        )
    })?;
    if !secured.is_empty() {
        tables::inform(&format!("{} now has the backup's {}.", settings_file.display(), secured.join(", ")));
    }
    // The node may know the restored coordinator as removed.
    pomona_node::forget_removals(&state)?;
    if replaces_lost {
        move_lost_coordinator_aside(&state)?;
    }
    move_into_place(&unpacked, &config.state)?;
    if is_member {
        renew_membership(&state)?;
    }

    if json {
        tables::print_json(&manifest);
    } else {
        report_restored(config, config_file, &manifest);
        if is_member {
            tables::say(
                "This machine keeps its models and its name. Other machines find it over mDNS; where they do not, run \
                 `pomona node connect HOST:PORT` on them.",
            );
        }
    }
    Ok(())
}

/// An error of the system, such as a full disk, says nothing about the backup. redb passes one on only as text.
fn explain(error: anyhow::Error, file: &Path, config: &Config) -> anyhow::Error {
    let problem = if format!("{error:#}").contains("(os error ") {
        format!("cannot unpack {} into {}", file.display(), config.state.display())
    } else {
        format!("{} is damaged", file.display())
    };
    error.context(format!("{problem}; nothing was changed"))
}

fn report_restored(config: &Config, config_file: Option<&Path>, manifest: &Manifest) {
    tables::say(&format!(
        "Coordinator {} of cluster {} is restored. Start it as before: `pomona up`, or `pomona coordinator`.\n\
         It votes and leads once it has caught up with the other coordinators. If they are all lost, or it was the only one, first run `pomona coordinator recover`.\n\
         Models and batch data are not in a backup.",
        manifest.coordinator, manifest.cluster
    ));
    tables::say(&format!(
        "Neither are settings other than `security.*`: if you kept a config.toml, copy it to {} before the start.",
        file_in_use(config_file, &Process).display()
    ));

    let mut restored = config.clone();
    pomona_coordinator::apply_listen_choices(&mut restored);
    if restored != *config {
        tables::say("It listens on the network, as it did before; see `pomona listen --help`.");
    }
}

/// A restore that was killed between its last two renames has left the authority, which would count as a cluster.
fn has_interrupted_move(state: &StateFolder) -> bool {
    let unpacked = StateFolder::new(state.unpacked_backup());
    let has_moved_authority = state.authority().exists() && !unpacked.authority().exists();
    let has_left_coordinator = unpacked.coordinator().exists() && !state.coordinator().exists();
    has_moved_authority && has_left_coordinator
}

/// The lost coordinator's ledger and audit log may be newer than the backup's. Blobs stay, since the restored jobs need them.
fn move_lost_coordinator_aside(state: &StateFolder) -> io::Result<()> {
    let aside = state.former_coordinator(pomona_clocks::wall_s());
    let former = StateFolder::new(&aside);
    fs::create_dir_all(&aside)?;

    // The authority is last: while it is there, the restore can be repeated.
    or_absent(durable::rename(&state.coordinator(), &former.coordinator()))?;
    durable::rename(&state.authority(), &former.authority())?;
    fs::remove_file(former.authority_key())?;

    tables::inform(&format!("The remaining files of the lost coordinator are in {}.", aside.display()));
    Ok(())
}

/// A restore replaces no working coordinator. The machine must run no node, and be in no cluster or in the backup's:
/// as a plain member, or with a coordinator that has lost its state.
fn refuse_occupied(
    config: &Config,
    cluster: &str,
    is_interrupted: bool,
    replaces_lost: bool,
) -> anyhow::Result<()> {
    let state = config.state_folder();
    let read = |path: PathBuf| Some(fs::read_to_string(path).ok()?.trim().to_owned());
    let joined = read(state.membership_cluster_id());

    let obstacle = match (read(state.authority_cluster_id()).filter(|_| !is_interrupted), joined) {
        (Some(own), _) if replaces_lost && own == cluster => None,
        (Some(own), _) => Some(format!("has cluster {own} already, and the backup is of {cluster}")),
        (_, Some(own)) if own != cluster => {
            Some(format!("belongs to cluster {own} already, and the backup is of {cluster}"))
        }
        _ if is_interrupted => None,
        _ => coordinator_folders(&state)
            .iter()
            .any(|folder| folder.exists())
            .then(|| "already has partial cluster state".to_owned()),
    };
    if let Some(obstacle) = obstacle {
        bail!(
            "this machine {obstacle}: move {} away first. Its models are in {}: move that folder back after the restore",
            config.state.display(),
            state.models().display()
        );
    }

    if state.has_joined() && pomona_node::is_rented(&state) {
        bail!(
            "this machine is rented, and must not get the cluster's CA key: restore on one of the team's own"
        );
    }
    if Machine::of(config).runs(Part::Node) {
        bail!("a node is running on this machine: stop it with `pomona down` first");
    }
    Ok(())
}

/// Lets a coordinator's own node return although a restore has lost its record. No coordinator would renew its
/// certificate, and such a machine takes no token. A revoked node stays refused.
pub(super) fn certify_unlisted_node(
    config: &Config,
    is_listed: impl Fn(NodeId) -> bool,
) -> anyhow::Result<()> {
    let state = config.state_folder();
    match Membership::open(&state.membership())? {
        Some(own) if own.identity().has_expired() && !is_listed(own.node()) => renew_membership(&state),
        _ => Ok(()),
    }
}

/// The certificate of a node that had joined may have expired since the backup.
fn renew_membership(unpacked: &StateFolder) -> anyhow::Result<()> {
    let folder = unpacked.membership();
    if let Some(mut membership) = Membership::open(&folder)? {
        let authority = Authority::open(&unpacked.authority())?;
        let certificate =
            authority.certify_node(membership.node(), Standing::Authority, &membership.public_key()?)?;
        membership.renew(&folder, certificate)?;
    }
    Ok(())
}

fn move_into_place(unpacked: &Path, state: &Path) -> io::Result<()> {
    let names = StateFolder::relative();
    let node = state.join(names.node());
    let has_node_id = unpacked.join(names.own_id()).exists() || state.join(names.own_id()).exists();
    if !has_node_id {
        fs::write(unpacked.join(find_node_marker(&names)), "")?;
    }
    // Backups up to 0.8.0 lack the marker.
    let has_run = unpacked.join(names.has_run_marker());
    if !has_run.exists() {
        fs::write(has_run, "")?;
    }
    fs::write(unpacked.join(names.from_backup_marker()), "")?;
    // Syncs come before and after the renames only, so that a power cut hardly ever falls between two of them.
    durable::sync_tree(unpacked)?;
    for name in node_files(&names).into_iter().filter(|name| unpacked.join(name).exists()) {
        fs::create_dir_all(&node)?;
        durable::rename_unsynced(&unpacked.join(&name), &state.join(name))?;
    }
    for folder in coordinator_folders(&names) {
        durable::rename_unsynced(&unpacked.join(&folder), &state.join(folder))?;
    }
    if node.exists() {
        durable::sync(&node)?;
    }
    durable::sync(state)?;
    fs::remove_dir_all(unpacked)
}

/// At the first start after a restore without a node id, gives this machine's node the id that it had.
pub(crate) fn resume_node(config: &Config, former: Option<NodeId>, starts_node: bool) -> io::Result<()> {
    let state = config.state_folder();
    let marker = find_node_marker(&state);
    if !marker.exists() {
        return Ok(());
    }
    let id_file = state.own_id();
    match former.filter(|_| !id_file.exists()) {
        Some(node) => {
            fs::create_dir_all(state.node())?;
            if !starts_node {
                // Otherwise the id would mean that a real node offers this machine's models.
                durable::write(&state.store_only_marker(), "")?;
            }
            durable::write(&id_file, node.to_string())?;
            tracing::info!(%node, "this machine's node is restored");
        }
        None => {
            tracing::info!("the backup names no node of this machine: one that starts here is a new node")
        }
    }
    fs::remove_file(marker)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::File;
    use std::io::Write;

    use pomona_common::ClusterId;
    use pomona_coordinator::Coordinator;
    use serde_json::json;
    use zip::write::SimpleFileOptions;
    use zip::{ZipArchive, ZipWriter};

    use super::*;
    use crate::host::store_node;
    use crate::lifecycle::backup::{FORMAT_VERSION, MANIFEST, back_up, files};

    #[test]
    fn a_backup_of_a_newer_version_is_refused_by_name() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("next.backup");
        let mut archive = ZipWriter::new(File::create(&file)?);
        archive.start_file(MANIFEST, SimpleFileOptions::default())?;
        let manifest =
            json!({ "format": FORMAT_VERSION, "stored": pomona_coordinator::STORED + 1, "version": "9.0.0" });
        archive.write_all(manifest.to_string().as_bytes())?;
        archive.finish()?;
        let mut config = Config::load("", &BTreeMap::new())?;
        config.state = folder.path().join("state");
        let refusal = restore((&config, None), &file, false).unwrap_err().to_string();
        assert!(refusal.contains("Pomona 9.0.0, which is newer"), "{refusal}");
        assert!(!config.state.exists());
        Ok(())
    }

    fn write_coordinator(config: &Config, files: &[(&str, &str)]) -> anyhow::Result<()> {
        let any_port = ([127, 0, 0, 1], 0).into();
        let config = &Config { quic: any_port, coordinator_http: any_port, ..config.clone() };
        let authority = pomona_coordinator::open_authority(config, ClusterId::from_bits(1))?;
        crate::host::runtime::current_thread()?.block_on(async {
            Coordinator::start(config, authority, ("desk".to_owned(), false)).await?.stop().await;
            anyhow::Ok(())
        })?;

        for (name, text) in files {
            let path = config.state.join(name);
            fs::create_dir_all(path.parent().context("no folder")?)?;
            fs::write(path, text)?;
        }
        Ok(())
    }

    #[test]
    fn a_damaged_database_is_neither_backed_up_nor_restored() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let (file, mut config) = (folder.path().join("backup"), Config::load("", &BTreeMap::new())?);
        config.state = folder.path().join("old");
        write_coordinator(&config, &[])?;
        fs::write(config.state_folder().raft_log(), [0; 8192])?;

        let refusal = format!("{:#}", back_up((&config, None), &file, true).unwrap_err());
        assert!(refusal.contains("failed its check") && !file.exists(), "{refusal}");

        // As versions up to 0.5.1 could write it.
        let mut archive = ZipWriter::new(File::create(&file)?);
        archive.start_file(MANIFEST, SimpleFileOptions::default())?;
        archive.write_all(json!({ "format": FORMAT_VERSION }).to_string().as_bytes())?;
        for path in files(&config.state)? {
            archive.start_file_from_path(path.strip_prefix(&config.state)?, SimpleFileOptions::default())?;
            archive.write_all(&fs::read(path)?)?;
        }
        archive.finish()?;

        config.state = folder.path().join("new");
        let refusal = restore((&config, None), &file, true).unwrap_err().to_string();
        assert!(refusal.contains("is damaged") && files(&config.state)?.is_empty(), "{refusal}");
        Ok(())
    }

    /// Backs up a stopped coordinator with these further files, and restores it in another folder.
    fn restored(folder: &Path, files: &[(&str, &str)]) -> anyhow::Result<Config> {
        let mut config = Config::load("", &BTreeMap::new())?;
        config.state = folder.join("old");
        write_coordinator(&config, files)?;
        back_up((&config, None), &folder.join("backup"), true)?;
        config.state = folder.join("new");
        restore((&config, None), &folder.join("backup"), true)?;
        Ok(config)
    }

    #[test]
    fn the_node_id_is_restored_but_no_model_or_blob() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let blob = StateFolder::relative().coordinator_blobs().join("a");
        let files = [
            ("node/id", "own"),
            ("node/models/a/weights", ""),
            (blob.to_str().context("not UTF-8")?, "a prompt"),
        ];
        let config = restored(folder.path(), &files)?;
        let archive = ZipArchive::new(File::open(folder.path().join("backup"))?)?;
        assert!(archive.index_for_path(&blob).is_none());
        resume_node(&config, Some(NodeId::from_bits(7)), true)?;
        assert_eq!(fs::read_to_string(config.state.join("node/id"))?, "own");
        assert!(!config.state.join("node/models").exists());
        Ok(())
    }

    #[test]
    fn a_restore_that_was_killed_between_its_renames_can_be_repeated() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let (config, file) = (restored(folder.path(), &[])?, folder.path().join("backup"));
        let state = config.state_folder();
        assert!(restore((&config, None), &file, true).is_err(), "a whole coordinator was replaced");

        fs::create_dir(state.unpacked_backup())?;
        fs::rename(state.coordinator(), StateFolder::new(state.unpacked_backup()).coordinator())?;
        assert!(Machine::of(&config).has_unfinished_restore());

        let (left, damaged) = (files(&config.state)?, folder.path().join("damaged"));
        let mut bytes = fs::read(&file)?;
        let mut archive = ZipArchive::new(File::open(&file)?)?;
        let last = archive.by_index(archive.len() - 1)?;
        bytes[(last.data_start().context("no data")? + last.compressed_size() / 2) as usize] ^= 0xff;
        fs::write(&damaged, bytes)?;
        assert!(restore((&config, None), &damaged, true).is_err());
        assert_eq!(files(&config.state)?, left, "a refused restore changes nothing");

        restore((&config, None), &file, true)?;

        assert!(state.authority_cluster_id().exists() && state.raft_log().exists());
        assert!(!Machine::of(&config).has_unfinished_restore());
        Ok(())
    }

    #[test]
    fn a_state_folder_that_cannot_be_written_does_not_make_a_backup_damaged() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let (mut config, file) = (restored(folder.path(), &[])?, folder.path().join("backup"));
        config.state = file.join("below-a-file");

        let refusal = restore((&config, None), &file, true).unwrap_err().to_string();
        assert!(refusal.starts_with("cannot unpack") && !refusal.contains("damaged"), "{refusal}");
        Ok(())
    }

    #[test]
    fn backup_without_node_id_adopts_the_former_id_once() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let config = restored(folder.path(), &[])?;
        let (id_file, former) = (config.state.join("node/id"), NodeId::from_bits(7));
        resume_node(&config, Some(former), false)?;
        assert_eq!(fs::read_to_string(&id_file)?, former.to_string());
        assert!(store_node::is_needed(&config));
        fs::remove_file(&id_file)?;
        resume_node(&config, Some(former), true)?;
        assert!(!id_file.exists());
        Ok(())
    }
}
