//! A coordinator's state as one file, and back.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail};
use hyper::Method;
use pomona_cluster_config::Config;
use serde_json::{Value, json};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

use crate::admin::{ask, has_coordinator, is_running};
use crate::tables;

/// File with a backup's metadata.
const MANIFEST: &str = "backup.json";
/// Version of the file's layout.
const FORMAT_VERSION: u64 = 1;
/// Folders below the state folder that make a coordinator.
const FOLDERS: [&str; 2] = ["cluster", "coordinator"];
/// Databases that a running coordinator writes to; it hands out copies.
const DATABASES: [&str; 2] = ["coordinator/log.redb", "coordinator/state.redb"];
/// Far more than logs and journals of years.
const MOST_BYTES: u64 = 16 << 30;

pub(crate) fn back_up(config: &Config, file: &Path, json: bool) -> anyhow::Result<()> {
    let state = &config.state;
    if !has_coordinator(config) {
        bail!("no coordinator runs on this machine: back up one that `pomona coordinator list` shows");
    }
    if file.exists() {
        bail!("{} is there already", file.display());
    }
    let copies = state.join("coordinator/copy");
    let databases = if is_running(config) {
        ask(config, &Method::POST, "/admin/v1/backup")?;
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
            "{} has the cluster's state and its private key: whoever has the file can act as its coordinator.\n\
             `pomona restore {}` brings it to a machine without a cluster.",
            file.display(),
            file.display()
        ));
    }
    Ok(())
}

fn write(state: &Path, databases: &Path, file: &Path) -> anyhow::Result<Value> {
    let cluster = fs::read_to_string(state.join("cluster/cluster"))?;
    let number = fs::read_to_string(state.join("cluster/number"))?;
    let manifest = json!({
        "format": FORMAT_VERSION, "stored": pomona_coordinator::STORED, "version": env!("CARGO_PKG_VERSION"),
        "cluster": cluster.trim(), "coordinator": number.trim(), "at_s": pomona_clocks::wall_s(),
    });
    let partial = file.with_added_extension("partial");
    let _ = fs::remove_file(&partial);
    let out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)?;
    let mut archive = ZipWriter::new(out);
    let options = SimpleFileOptions::default()
        .compression_method(CompressionMethod::Deflated)
        .large_file(true);
    archive.start_file(MANIFEST, options)?;
    archive.write_all(manifest.to_string().as_bytes())?;
    for folder in FOLDERS {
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
    archive.finish()?.sync_all()?;
    fs::rename(&partial, file)?;
    Ok(manifest)
}

/// All files below a folder.
fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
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

pub(crate) fn restore(config: &Config, file: &Path, json: bool) -> anyhow::Result<()> {
    let state = &config.state;
    let shown = file.display();
    let archive = File::open(file).with_context(|| format!("cannot read {shown}"))?;
    let mut archive =
        ZipArchive::new(archive).map_err(|_| anyhow::anyhow!("{shown} is no backup, or was cut short"))?;
    let manifest = manifest(&mut archive).with_context(|| format!("{shown} is no backup of Pomona"))?;
    let text = |field: &str| manifest[field].as_str().unwrap_or("?").to_owned();
    if manifest["format"] != FORMAT_VERSION
        || manifest["stored"].as_u64() > Some(pomona_coordinator::STORED.into())
    {
        bail!(
            "{shown} was made by Pomona {}, which is newer than this one: update first",
            text("version")
        );
    }
    let cluster = text("cluster");
    for (path, what) in [
        ("cluster/cluster", "has cluster"),
        ("node/membership/cluster", "belongs to cluster"),
    ] {
        if let Ok(own) = fs::read_to_string(state.join(path)) {
            let own = own.trim();
            bail!(
                "this machine {what} {own} already, and the backup is of {cluster}: move {} away first",
                state.display()
            );
        }
    }
    if FOLDERS.iter().any(|folder| state.join(folder).exists()) {
        bail!(
            "this machine has a part of a cluster already: move {} away first",
            state.display()
        );
    }
    let partial = state.join("restore.partial");
    let _ = fs::remove_dir_all(&partial);
    let unpacked = unpack(&mut archive, &partial);
    if let Err(error) = unpacked {
        let _ = fs::remove_dir_all(&partial);
        return Err(error.context(format!("{shown} is damaged; nothing was changed")));
    }
    for folder in FOLDERS {
        fs::rename(partial.join(folder), state.join(folder))?;
    }
    fs::remove_dir_all(&partial)?;
    if json {
        tables::print_json(&manifest);
    } else {
        tables::say(&format!(
            "Coordinator {} of cluster {cluster} is back. Start it as before: `pomona up`, or `pomona coordinator`.\n\
             It votes and leads once it knows what the other coordinators know.",
            text("coordinator")
        ));
    }
    Ok(())
}

fn manifest(archive: &mut ZipArchive<File>) -> anyhow::Result<Value> {
    let mut text = String::new();
    archive
        .by_name(MANIFEST)?
        .take(64 * 1024)
        .read_to_string(&mut text)?;
    Ok(serde_json::from_str(&text)?)
}

fn unpack(archive: &mut ZipArchive<File>, to: &Path) -> anyhow::Result<()> {
    let mut room = MOST_BYTES;
    for i in 0..archive.len() {
        let mut entry = archive.by_index(i)?;
        let name = PathBuf::from(entry.name()?.into_owned());
        let is_plain = name.components().all(|part| matches!(part, Component::Normal(_)));
        let is_known = FOLDERS.iter().any(|folder| name.starts_with(folder));
        if !is_plain || !is_known || entry.is_dir() {
            continue;
        }
        let path = to.join(&name);
        let folder = path.parent().context("a file without a folder")?;
        fs::create_dir_all(folder)?;
        let mut out = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        // Reads to the end, where the checksum is compared.
        let copied = io::copy(&mut entry.by_ref().take(room), &mut out)?;
        room = room.saturating_sub(copied);
        if room == 0 {
            bail!("it is larger than any backup");
        }
        out.sync_all()?;
    }
    for needed in ["cluster/ca.key", "cluster/number", "coordinator/log.redb"] {
        if !to.join(needed).exists() {
            bail!("{needed} is missing");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
}
