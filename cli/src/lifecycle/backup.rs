//! A coordinator's state as one file, and back.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail};
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::{NodeId, durable};
use pomona_link::{Authority, Membership, Standing};
use serde::{Deserialize, Serialize};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

use crate::client::admin::call;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::store_node;
use crate::terminal::tables;

/// File with a backup's metadata.
const MANIFEST: &str = "backup.json";
/// Version of the file's layout.
const FORMAT_VERSION: u64 = 1;
/// Folders below the state folder that make a coordinator. Blobs are not among them: they hold prompts and answers.
const FOLDERS: [&str; 2] = ["cluster", "coordinator"];
/// The identity of this machine's node, to which its name, role and pins belong. Versions before 0.3.0 neither
/// write nor read these entries.
const NODE_FILES: [&str; 4] = ["node/id", "node/join.key", store_node::MARKER, MEMBERSHIP];
const MEMBERSHIP: &str = "node/membership";
/// Left by a restore without a node id: the coordinator then looks for its node in the replicated state.
const FIND_NODE_MARKER: &str = "coordinator/find-node";
/// Databases that a running coordinator writes to; it hands out copies.
pub(crate) const DATABASES: [&str; 2] = ["coordinator/log.redb", "coordinator/state.redb"];
/// Files without which a coordinator cannot start.
const REQUIRED_FILES: [&str; 3] = ["cluster/ca.key", "cluster/number", "coordinator/log.redb"];
/// Far more than logs and journals of years.
const MAX_UNPACKED_BYTES: u64 = 16 << 30;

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

pub(crate) fn back_up(config: &Config, file: &Path, json: bool) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    let state = &config.state;
    if !machine.has_coordinator() {
        bail!("no coordinator runs on this machine: back up one that `pomona coordinator list` shows");
    }
    if file.exists() {
        bail!("{} exists already: give another name", file.display());
    }
    let copies = state.join("coordinator/copy");
    let databases = if machine.serves_admin() {
        call(config, &pomona_admin::backup::COPY, [], &())?;
        copies.clone()
    } else {
        state.join("coordinator")
    };
    let written = write(state, &databases, file);
    let _ = fs::remove_dir_all(&copies);
    let manifest = written.with_context(|| format!("cannot write {}", file.display()))?;
    if json {
        tables::print_json(&manifest);
    } else {
        tables::say(&format!(
            "{} has the cluster's state and its private key: anyone with the file can act as its coordinator.\n\
             `pomona restore {}` brings it to a machine without a cluster.",
            file.display(),
            shell_word(&file.to_string_lossy())
        ));
    }
    Ok(())
}

fn write(state: &Path, databases: &Path, file: &Path) -> anyhow::Result<Manifest> {
    let cluster = fs::read_to_string(state.join("cluster/cluster"))?;
    let number = fs::read_to_string(state.join("cluster/number"))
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
    for folder in FOLDERS.into_iter().chain(NODE_FILES) {
        for path in files(&state.join(folder))? {
            let name = path.strip_prefix(state)?;
            let is_database = DATABASES.iter().any(|database| name == Path::new(database));
            // A cursor that is copied later than the ledger would skip records after a restore.
            if name.starts_with("coordinator/copy") || name.starts_with("coordinator/ledger/cursors") {
                continue;
            }
            let from = match name.file_name() {
                Some(database) if is_database => databases.join(database),
                _ => path.clone(),
            };
            archive.start_file_from_path(name, options)?;
            io::copy(&mut File::open(from)?, &mut archive)?;
        }
    }
    archive.finish()?;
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
pub(crate) fn restore(config: &Config, file: &Path, json: bool) -> anyhow::Result<()> {
    let (mut archive, manifest) = open(file)?;
    refuse_occupied(config, &manifest.cluster)?;

    // The folder lies in the state folder, so that renames can move its files into place.
    let unpacked = config.state.join("restore.partial");
    let _ = fs::remove_dir_all(&unpacked);
    let prepared = unpack(&mut archive, &unpacked).and_then(|()| renew_membership(&unpacked));
    if let Err(error) = prepared {
        let _ = fs::remove_dir_all(&unpacked);
        return Err(error.context(format!("{} is damaged; nothing was changed", file.display())));
    }
    move_into_place(&unpacked, &config.state)?;

    if json {
        tables::print_json(&manifest);
    } else {
        report_restored(config, &manifest);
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

fn report_restored(config: &Config, manifest: &Manifest) {
    tables::say(&format!(
        "Coordinator {} of cluster {} is restored. Start it as before: `pomona up`, or `pomona coordinator`.\n\
         It votes and leads once it has caught up with the other coordinators. Models and batch data are not in a backup.",
        manifest.coordinator, manifest.cluster
    ));
    let mut restored = config.clone();
    pomona_coordinator::apply_listen_choices(&mut restored);
    if restored != *config {
        tables::say("It listens on the network, as it did before; see `pomona listen --help`.");
    }
}

/// A restore replaces nothing: the machine must be in no cluster, and run no node.
fn refuse_occupied(config: &Config, cluster: &str) -> anyhow::Result<()> {
    let state = &config.state;
    let memberships = [("cluster/cluster", "has cluster"), ("node/membership/cluster", "belongs to cluster")];
    for (path, what) in memberships {
        if let Ok(own) = fs::read_to_string(state.join(path)) {
            let own = own.trim();
            bail!(
                "this machine {what} {own} already, and the backup is of {cluster}: move {} away first",
                state.display()
            );
        }
    }
    if FOLDERS.iter().any(|folder| state.join(folder).exists()) {
        bail!("this machine already has partial cluster state: move {} away first", state.display());
    }
    if Machine::of(config).runs(Part::Node) {
        bail!("a node is running on this machine: stop it with `pomona down` first");
    }
    Ok(())
}

/// The certificate of a node that had joined may have expired since the backup.
fn renew_membership(unpacked: &Path) -> anyhow::Result<()> {
    let folder = unpacked.join(MEMBERSHIP);
    if let Some(mut membership) = Membership::open(&folder)? {
        let authority = Authority::open(&unpacked.join("cluster"))?;
        let certificate =
            authority.certify_node(membership.node(), Standing::Authority, &membership.public_key()?)?;
        membership.renew(&folder, certificate)?;
    }
    Ok(())
}

fn move_into_place(unpacked: &Path, state: &Path) -> io::Result<()> {
    let node = state.join("node");
    let has_node_id = unpacked.join("node/id").exists() || state.join("node/id").exists();
    if !has_node_id {
        fs::write(unpacked.join(FIND_NODE_MARKER), "")?;
    }
    // Syncs come before and after the renames only, so that a power cut hardly ever falls between two of them.
    durable::sync_tree(unpacked)?;
    for name in NODE_FILES.into_iter().filter(|name| unpacked.join(name).exists()) {
        fs::create_dir_all(&node)?;
        durable::rename_unsynced(&unpacked.join(name), &state.join(name))?;
    }
    for folder in FOLDERS {
        durable::rename_unsynced(&unpacked.join(folder), &state.join(folder))?;
    }
    if node.exists() {
        durable::sync(&node)?;
    }
    durable::sync(state)?;
    fs::remove_dir_all(unpacked)
}

/// At the first start after a restore without a node id, gives this machine's node the id that it had.
pub(crate) fn resume_node(config: &Config, former: Option<NodeId>, starts_node: bool) -> io::Result<()> {
    let marker = config.state.join(FIND_NODE_MARKER);
    if !marker.exists() {
        return Ok(());
    }
    let node_folder = Machine::of(config).node_folder();
    let id_file = node_folder.join("id");
    match former.filter(|_| !id_file.exists()) {
        Some(node) => {
            fs::create_dir_all(&node_folder)?;
            if !starts_node {
                // Otherwise the id would mean that a real node offers this machine's models.
                durable::write(&config.state.join(store_node::MARKER), "")?;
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
    for needed in REQUIRED_FILES {
        if !to.join(needed).exists() {
            bail!("{needed} is missing");
        }
    }
    Ok(())
}

/// Whether an entry is one that a backup has. Other names could write anywhere, also outside the state folder.
fn is_restored(name: &Path) -> bool {
    let is_plain = name.components().all(|part| matches!(part, Component::Normal(_)));
    is_plain && FOLDERS.iter().chain(&NODE_FILES).any(|known| name.starts_with(known))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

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
        let refusal = restore(&config, &file, false).unwrap_err().to_string();
        assert!(refusal.contains("Pomona 9.0.0, which is newer"), "{refusal}");
        assert!(!config.state.exists());
        Ok(())
    }

    /// Backs up a stopped coordinator with these further files, and restores it in another folder.
    fn restored(folder: &Path, files: &[(&str, &str)]) -> anyhow::Result<Config> {
        let mut config = Config::load("", &BTreeMap::new())?;
        config.state = folder.join("old");
        let needed =
            ["cluster/cluster", "cluster/number", "cluster/ca.key", DATABASES[0]].map(|name| (name, "1"));
        for (name, text) in needed.iter().chain(files) {
            let path = config.state.join(name);
            fs::create_dir_all(path.parent().context("no folder")?)?;
            fs::write(path, text)?;
        }
        back_up(&config, &folder.join("backup"), true)?;
        config.state = folder.join("new");
        restore(&config, &folder.join("backup"), true)?;
        Ok(config)
    }

    #[test]
    fn the_node_id_is_restored_but_no_model_or_blob() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let blob = pomona_link::blobs::BlobFolder::coordinator_path(Path::new("")).join("a");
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
