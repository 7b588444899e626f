//! Copies stored models between state folders, which is much faster than another import or a copy over QUIC.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use pomona_common::StateFolder;
use serde_json::Value;

/// Copies a model's folder into the store of a state folder, as `pomona model pull` leaves it.
///
/// # Errors
/// The folder is no stored model, the store has it already, or the disk is full.
pub fn copy_model(model: &Path, state: &Path) -> anyhow::Result<()> {
    let models = StateFolder::new(state).models();
    fs::create_dir_all(&models)?;
    let copy = models.join(model.file_name().context("a model's folder has a name")?);

    // A running node skips folders with this ending.
    let partial = copy.with_added_extension("partial");
    let copied = Command::new("cp").arg("-Rp").arg(model).arg(&partial).output()?;
    ensure!(copied.status.success(), "{}", String::from_utf8_lossy(&copied.stderr).trim_end());

    // A node trusts a record without stamps that is newer than the files, and would otherwise hash the copy.
    let path = partial.join("pomona.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path)?)?;
    record["stamps"].take();
    fs::write(path, record.to_string())?;

    Ok(fs::rename(partial, copy)?)
}
