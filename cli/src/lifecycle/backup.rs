//! A coordinator's state as one file: its format, and the command that writes it.

pub(super) mod security;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::{StateFolder, durable};
use serde::{Deserialize, Serialize};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

use crate::client::admin::call;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::{Process, file_in_use, running_config};
use crate::host::wait::wait_until;
use crate::terminal::tables;

/// File with a backup's metadata.
pub(super) const MANIFEST: &str = "backup.json";
/// Version of the file's layout.
pub(super) const FORMAT_VERSION: u64 = 1;
/// Far more than logs, journals and the ledger's archives of years.
const MAX_UNPACKED_BYTES: u64 = 128 << 30;
const PACK_ATTEMPTS: u32 = 3;
/// Longest wait for another backup.
const LOCK_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Manifest {
    format: u64,
    /// Version of the stored state.
    stored: u64,
    version: String,
    pub(super) cluster: String,
    /// The coordinator's number.
    pub(super) coordinator: String,
    at_s: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) security: BTreeMap<String, serde_json::Value>,
}

/// The folders that make a coordinator. Blobs are not among them: they hold prompts and answers.
pub(super) fn coordinator_folders(state: &StateFolder) -> [PathBuf; 2] {
    [state.authority(), state.coordinator()]
}

/// The identity of this machine's node, to which its name, role and pins belong.
pub(super) fn node_files(state: &StateFolder) -> [PathBuf; 4] {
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
    let written = write(&running_config(config, Part::Coordinator), &database_folder, file);
    let _ = fs::remove_dir_all(&copies);
    let manifest = written.with_context(|| format!("cannot write {}", file.display()))?;

    if may_be_old {
        tables::inform(
            "warning: this coordinator has no quorum, is stopped or was removed, so the backup may lack the latest changes, \
             such as revoked keys: make another once `pomona status` shows no problem, or on another coordinator's machine",
        );
    }
    if json {
        tables::print_json(&manifest);
    } else {
        tables::say(&format!(
            "{} has the cluster's state and its CA key: anyone with the file can act as its coordinator.\n\
             Of the settings it has only `security.*`: if this machine has a {}, keep a copy of that too.\n\
             `pomona restore {}` brings the backup to a machine without a cluster, or to a stopped node of this cluster.",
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

/// Reads a backup as a restore would.
pub(super) fn verify(file: &Path, state: &StateFolder) -> anyhow::Result<()> {
    let unpacked = state.checked_backup();
    let _ = fs::remove_dir_all(&unpacked);

    let verified = open(file).and_then(|(mut archive, _)| unpack(&mut archive, &unpacked));
    let _ = fs::remove_dir_all(&unpacked);
    verified
}

/// The check unpacks the backup into the state folder, so a full disk there says nothing about the backup.
fn explain_failed_check(error: anyhow::Error, root: &Path) -> anyhow::Error {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    if causes.any(|cause| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)) {
        let disk = root.display();
        return error.context(format!(
            "the disk of {disk} has no room to check a backup, so none was written: free some space"
        ));
    }
    error.context("the new backup failed its check, and was deleted")
}

fn write(config: &Config, database_folder: &Path, file: &Path) -> anyhow::Result<Manifest> {
    let (root, state) = (&config.state, config.state_folder());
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
        security: security::of(config),
    };
    let partial = file.with_added_extension("partial");
    let _ = fs::remove_file(&partial);

    let written = pack_again_if_changed(root, database_folder, &manifest, &partial)
        .and_then(|()| verify(&partial, &state).map_err(|error| explain_failed_check(error, root)))
        .and_then(|()| Ok(durable::publish(&partial, file)?));
    if written.is_err() {
        let _ = fs::remove_file(&partial);
    }
    written.map(|()| manifest)
}

/// A compaction deletes the records of old months, and their sums are not among the files that were listed before.
fn pack_again_if_changed(
    root: &Path,
    database_folder: &Path,
    manifest: &Manifest,
    file: &Path,
) -> anyhow::Result<()> {
    let is_deletion = |error: &anyhow::Error| {
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::NotFound)
    };
    for _ in 1..PACK_ATTEMPTS {
        match pack(root, database_folder, manifest, file) {
            Err(error) if is_deletion(&error) && file.exists() => fs::remove_file(file)?,
            packed => return packed,
        }
    }
    pack(root, database_folder, manifest, file)
}

fn pack(root: &Path, database_folder: &Path, manifest: &Manifest, file: &Path) -> anyhow::Result<()> {
    let state = StateFolder::new(root);
    let out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    let mut archive = ZipWriter::new(out);
    let options =
        SimpleFileOptions::default().compression_method(CompressionMethod::Deflated).large_file(true);
    archive.start_file(MANIFEST, options)?;
    archive.write_all(&serde_json::to_vec(manifest)?)?;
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
    Ok(())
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

/// Opens a backup that this version can read.
pub(super) fn open(file: &Path) -> anyhow::Result<(ZipArchive<File>, Manifest)> {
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

fn read_manifest(archive: &mut ZipArchive<File>) -> anyhow::Result<Manifest> {
    let mut text = String::new();
    archive.by_name(MANIFEST)?.take(64 * 1024).read_to_string(&mut text)?;
    Ok(serde_json::from_str(&text)?)
}

pub(super) fn unpack(archive: &mut ZipArchive<File>, to: &Path) -> anyhow::Result<()> {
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
    use super::*;

    #[test]
    fn a_full_disk_is_named_and_the_backup_is_not_blamed() {
        let explained = |kind: io::ErrorKind| {
            explain_failed_check(io::Error::from(kind).into(), Path::new("/state")).to_string()
        };

        assert!(explained(io::ErrorKind::StorageFull).starts_with("the disk of /state has no room"));
        assert!(explained(io::ErrorKind::InvalidData).contains("failed its check"));
    }
}
