//! A coordinator's state as one file, and back.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::{NodeId, StateFolder, durable};
use pomona_link::{Authority, Membership, Standing};
use serde::{Deserialize, Serialize};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

use crate::client::admin::call;
use crate::host::installation::or_absent;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::{Process, file_in_use};
use crate::host::wait::wait_until;
use crate::terminal::tables;

/// File with a backup's metadata.
const MANIFEST: &str = "backup.json";
/// Version of the file's layout.
const FORMAT_VERSION: u64 = 1;
/// Far more than logs and journals of years.
const MAX_UNPACKED_BYTES: u64 = 16 << 30;
/// Longest wait for another backup.
const LOCK_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Manifest {
    format: u64,
    /// Version of the stored state.
    stored: u64,
    version: String,
    cluster: String,
    /// The coordinator's number.
    coordinator: String,
    at_s: u64,
}

/// The folders that make a coordinator. Blobs are not among them: they hold prompts and answers.
fn coordinator_folders(state: &StateFolder) -> [PathBuf; 2] {
    [state.authority(), state.coordinator()]
}

/// The identity of this machine's node, to which its name, role and pins belong. Versions before 0.3.0 neither
/// write nor read these entries.
fn node_files(state: &StateFolder) -> [PathBuf; 4] {
    [state.own_id(), state.join_key(), state.store_only_marker(), state.membership()]
}

/// The names of the files and folders in a backup.
fn contents() -> impl Iterator<Item = PathBuf> {
    let names = StateFolder::relative();
    coordinator_folders(&names).into_iter().chain(node_files(&names))
}

/// Databases that a running coordinator writes to; it hands out copies.
pub(crate) fn databases(state: &StateFolder) -> [PathBuf; 2] {
    [state.raft_log(), state.raft_state()]
}

/// Left by a restore without a node id: the coordinator then looks for its node in the replicated state.
fn find_node_marker(state: &StateFolder) -> PathBuf {
    state.coordinator().join("find-node")
}

pub(crate) fn back_up(
    (config, config_file): (&Config, Option<&Path>),
    file: &Path,
    json: bool,
) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    let state = config.state_folder();
    if !machine.has_coordinator() {
        bail!("no coordinator runs on this machine: back up one that `pomona coordinator list` shows");
    }
    let _lock = exclude_other_backups(&state)?;
    if file.exists() {
        bail!("{} exists already: give another name", file.display());
    }

    let copies = state.database_copies();
    let (database_folder, may_be_old) = if machine.serves_admin() {
        (copies.clone(), call(config, &pomona_admin::backup::COPY, [], &())?.may_be_old)
    } else {
        let stored = pomona_coordinator::stored_state(config);
        let has_peers = stored.is_ok_and(|(own, state)| state.coordinators.keys().any(|other| *other != own));
        (state.coordinator(), has_peers)
    };
    let written = write(&config.state, &database_folder, file);
    let _ = fs::remove_dir_all(&copies);
    let manifest = written.with_context(|| format!("cannot write {}", file.display()))?;

    if may_be_old {
        tables::inform(
            "warning: this coordinator has no quorum, so the backup may lack the latest changes, such as revoked keys: \
             make another once `pomona status` is well, or on another coordinator's machine",
        );
    }
    if json {
        tables::print_json(&manifest);
    } else {
        tables::say(&format!(
            "{} has the cluster's state and its private key: anyone with the file can act as its coordinator.\n\
             It has no settings: if this machine has a {}, keep a copy of that too.\n\
             `pomona restore {}` brings the backup to a machine without a cluster.",
            file.display(),
            file_in_use(config_file, &Process).display(),
            shell_word(&file.to_string_lossy())
        ));
    }
    Ok(())
}

/// Backups share the folder of the databases' copies. The lock ends when the file is dropped.
fn exclude_other_backups(state: &StateFolder) -> anyhow::Result<File> {
    let lock = File::open(state.authority())?;
    // Some file systems have no locks.
    let is_locked = wait_until(LOCK_TIMEOUT, || !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)));

    ensure!(is_locked, "another backup has been running for {LOCK_TIMEOUT:?}: end it, and run this again");
    Ok(lock)
}

/// Reads a new backup as a restore would.
fn verify(file: &Path, state: &StateFolder) -> anyhow::Result<()> {
    let unpacked = state.checked_backup();
    let _ = fs::remove_dir_all(&unpacked);

    let verified = open(file).and_then(|(mut archive, _)| unpack(&mut archive, &unpacked));
    let _ = fs::remove_dir_all(&unpacked);
    verified
}

fn write(root: &Path, database_folder: &Path, file: &Path) -> anyhow::Result<Manifest> {
    let state = StateFolder::new(root);
    let cluster = fs::read_to_string(state.authority_cluster_id())?;
    let number = fs::read_to_string(state.coordinator_number())
        .ok()
        .context("the coordinator has never run, so it has no state yet: start it with `pomona up` first")?;
    let manifest = Manifest {
        format: FORMAT_VERSION,
        stored: pomona_coordinator::STORED.into(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: cluster.trim().to_owned(),
        coordinator: number.trim().to_owned(),
        at_s: pomona_clocks::wall_s(),
    };
    let partial = file.with_added_extension("partial");
    let _ = fs::remove_file(&partial);
    let out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
    let mut archive = ZipWriter::new(out);
    let options =
        SimpleFileOptions::default().compression_method(CompressionMethod::Deflated).large_file(true);
    archive.start_file(MANIFEST, options)?;
    archive.write_all(&serde_json::to_vec(&manifest)?)?;
    for folder in contents() {
        for path in files(&root.join(folder))? {
            let name = path.strip_prefix(root)?;
            let is_database = databases(&state).contains(&path);
            // A cursor that is copied later than the ledger would skip records after a restore.
            if path.starts_with(state.database_copies()) || path.starts_with(state.ledger().join("cursors")) {
                continue;
            }
            let from = match name.file_name() {
                Some(database) if is_database => database_folder.join(database),
                _ => path.clone(),
            };
            archive.start_file_from_path(name, options)?;
            io::copy(&mut File::open(from)?, &mut archive)?;
        }
    }
    archive.finish()?;

    if let Err(error) = verify(&partial, &state) {
        let _ = fs::remove_file(&partial);
        return Err(error.context("the new backup failed its check, and was deleted"));
    }
    durable::publish(&partial, file)?;
    Ok(manifest)
}

/// All files below a folder, or the path itself if it is a file.
pub(crate) fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    if !folder.is_dir() {
        return Ok(Vec::from_iter(folder.is_file().then(|| folder.to_owned())));
    }
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                folders.push(entry.path());
            } else if kind.is_file() {
                found.push(entry.path());
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Makes this machine the coordinator of a backup. Nothing changes unless all of the file can be used.
pub(crate) fn restore(
    (config, config_file): (&Config, Option<&Path>),
    file: &Path,
    json: bool,
) -> anyhow::Result<()> {
    let (mut archive, manifest) = open(file)?;
    refuse_occupied(config, &manifest.cluster)?;

    let state = config.state_folder();
    let (unpacked, is_member) = (state.unpacked_backup(), state.has_joined());
    let _ = fs::remove_dir_all(&unpacked);
    let prepared = unpack(&mut archive, &unpacked).and_then(|()| match is_member {
        // A member's node keeps its identity, to which its name, role and pins belong.
        true => Ok(or_absent(fs::remove_dir_all(StateFolder::new(&unpacked).node()))?),
        false => renew_membership(&StateFolder::new(&unpacked)),
    });
    if let Err(error) = prepared {
        let _ = fs::remove_dir_all(&unpacked);
        return Err(error.context(format!("{} is damaged; nothing was changed", file.display())));
    }
    // The node may know the restored coordinator as removed.
    pomona_node::forget_removals(&state)?;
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

/// Opens a backup that this version can read.
fn open(file: &Path) -> anyhow::Result<(ZipArchive<File>, Manifest)> {
    let shown = file.display();
    let archive = File::open(file).with_context(|| format!("cannot read {shown}"))?;
    let mut archive =
        ZipArchive::new(archive).map_err(|_| anyhow::anyhow!("{shown} is not a backup, or is truncated"))?;
    let manifest = read_manifest(&mut archive).with_context(|| format!("{shown} is not a Pomona backup"))?;
    if manifest.format != FORMAT_VERSION || manifest.stored > u64::from(pomona_coordinator::STORED) {
        let version = &manifest.version;
        bail!("{shown} was made by Pomona {version}, which is newer than this one: update first");
    }
    Ok((archive, manifest))
}

fn report_restored(config: &Config, config_file: Option<&Path>, manifest: &Manifest) {
    tables::say(&format!(
        "Coordinator {} of cluster {} is restored. Start it as before: `pomona up`, or `pomona coordinator`.\n\
         It votes and leads once it has caught up with the other coordinators. Models and batch data are not in a backup.",
        manifest.coordinator, manifest.cluster
    ));
    tables::say(&format!(
        "Neither are settings, such as security.require_keys: if you kept a config.toml, copy it to {} before the start.",
        file_in_use(config_file, &Process).display()
    ));

    let mut restored = config.clone();
    pomona_coordinator::apply_listen_choices(&mut restored);
    if restored != *config {
        tables::say("It listens on the network, as it did before; see `pomona listen --help`.");
    }
}

/// A restore replaces nothing: the machine must be in no cluster or a plain member of the backup's, and run no node.
fn refuse_occupied(config: &Config, cluster: &str) -> anyhow::Result<()> {
    let state = config.state_folder();
    let read = |path: PathBuf| Some(fs::read_to_string(path).ok()?.trim().to_owned());
    let joined = read(state.membership_cluster_id());

    let obstacle = match (read(state.authority_cluster_id()), joined) {
        (Some(own), _) => Some(format!("has cluster {own} already, and the backup is of {cluster}")),
        (_, Some(own)) if own != cluster => {
            Some(format!("belongs to cluster {own} already, and the backup is of {cluster}"))
        }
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
            "this machine is rented, and must not get the cluster's private key: restore on one of the team's own"
        );
    }
    if Machine::of(config).runs(Part::Node) {
        bail!("a node is running on this machine: stop it with `pomona down` first");
    }
    Ok(())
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

fn read_manifest(archive: &mut ZipArchive<File>) -> anyhow::Result<Manifest> {
    let mut text = String::new();
    archive.by_name(MANIFEST)?.take(64 * 1024).read_to_string(&mut text)?;
    Ok(serde_json::from_str(&text)?)
}

fn unpack(archive: &mut ZipArchive<File>, to: &Path) -> anyhow::Result<()> {
    let mut room = MAX_UNPACKED_BYTES;
    for i in 0..archive.len() {
        let mut entry = archive.by_index(i)?;
        let name = PathBuf::from(entry.name()?.into_owned());
        if entry.is_dir() || !is_restored(&name) {
            continue;
        }
        let path = to.join(&name);
        let folder = path.parent().context("a file without a folder")?;
        fs::create_dir_all(folder)?;
        let mut out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        // Reads to the end, where the checksum is compared.
        let copied = io::copy(&mut entry.by_ref().take(room), &mut out)?;
        room = room.saturating_sub(copied);
        if room == 0 {
            bail!("it is larger than any backup");
        }
    }

    // A coordinator cannot start without these files.
    let names = StateFolder::relative();
    for needed in [names.authority_key(), names.coordinator_number(), names.raft_log()] {
        if !to.join(&needed).exists() {
            bail!("{} is missing", needed.display());
        }
    }
    Ok(pomona_coordinator::check_databases(&to.join(names.coordinator()))?)
}

/// Whether an entry is one that a backup has. Other names could write anywhere, also outside the state folder.
fn is_restored(name: &Path) -> bool {
    let is_plain = name.components().all(|part| matches!(part, Component::Normal(_)));
    is_plain && contents().any(|known| name.starts_with(known))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::host::store_node;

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
        let needed = ["cluster/cluster", "cluster/number", "cluster/ca.key"].map(|name| (name, "1"));
        for (name, text) in needed.iter().chain(files) {
            let path = config.state.join(name);
            fs::create_dir_all(path.parent().context("no folder")?)?;
            fs::write(path, text)?;
        }

        // A recovery creates the databases.
        fs::create_dir_all(config.state_folder().coordinator())?;
        pomona_coordinator::recover(config, "ann")?;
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
