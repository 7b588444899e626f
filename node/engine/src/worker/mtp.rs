//! Decides whether a model is loaded with its MTP head.

#[cfg(test)]
mod lean_tests;
#[cfg(test)]
mod tests;

use pomona_common::ModelName;
use pomona_store::{ModelFolder, mtp};

use crate::kv::KvSlabs;
use crate::models::decoder::mtp::is_worth_its_memory;
use crate::runtime::backend::Backend;
use crate::worker::budget::Room;

/// Whether a model has a head that drafts tokens. Warns of a file with one that cannot be used.
pub(crate) fn has_head(model: &ModelName, folder: &ModelFolder) -> bool {
    let file = folder.path.join(mtp::FILE);
    if folder.mtp_head_bytes == 0
        && folder.takes_mtp_file()
        && file.exists()
        && let Err(error) = mtp::check(&file, &folder.config)
    {
        tracing::warn!(%model, %error, "the model runs without its MTP head: pull it again");
    }
    folder.mtp_head_bytes > 0 && folder.encoder.is_none()
}

/// Whether the head leaves enough of the context.
pub(crate) fn head_fits(model: &ModelName, folder: &ModelFolder, backend: &Backend, room: Room) -> bool {
    let with = context(folder, backend, room, true);
    let without = context(folder, backend, room, false);
    let fits = is_worth_its_memory(with, without);
    if !fits {
        tracing::info!(%model, with, without, "the MTP head is left out: it would shorten the context too much");
    }
    fits
}

fn context(folder: &ModelFolder, backend: &Backend, room: Room, has_mtp_head: bool) -> u32 {
    let config = folder.config.with_mtp_head(has_mtp_head);
    let cost = KvSlabs::of(&config, backend).cost();
    let weights = folder.weight_bytes() + if has_mtp_head { folder.mtp_head_bytes } else { 0 };
    room.context(cost, weights).min(config.context)
}
