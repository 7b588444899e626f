//! Decides whether a model is loaded with its MTP head.

#[cfg(test)]
mod tests;

use pomona_common::ModelName;
use pomona_sched::usable_context;
use pomona_store::{ModelFolder, mtp};

use crate::backend::Backend;
use crate::decoder::mtp::is_worth_its_memory;
use crate::kv::KvSlabs;
use crate::worker::Worker;

impl Worker {
    pub(super) fn uses_mtp_head(&self, model: &ModelName, folder: &ModelFolder, backend: &Backend) -> bool {
        let file = folder.path.join(mtp::FILE);
        if folder.mtp_head_bytes == 0
            && folder.takes_mtp_file()
            && file.exists()
            && let Err(error) = mtp::check(&file, &folder.config)
        {
            tracing::warn!(%model, %error, "the model runs without its MTP head: pull it again");
        }
        let is_wanted = folder.mtp_head_bytes > 0
            && folder.encoder.is_none()
            && self.scheduler.speculates()
            && self.model_options(model).draft_folder.is_none();
        if !is_wanted {
            return false;
        }
        let context = |has_mtp_head: bool| {
            let config = folder.config.with_mtp_head(has_mtp_head);
            let cost = KvSlabs::of(&config, backend).cost();
            let weights = folder.weight_bytes() + if has_mtp_head { folder.mtp_head_bytes } else { 0 };
            let (rule, gpu, loaded) = (self.budget_rule, self.gpu_memory, self.loaded_bytes());
            match rule.check(gpu, cost, weights, loaded) {
                Ok(()) => usable_context(cost, rule.budget(gpu, weights + loaded).kv).min(config.context),
                Err(_) => 0,
            }
        };
        let (with, without) = (context(true), context(false));
        let fits = is_worth_its_memory(with, without);
        if !fits {
            tracing::info!(%model, with, without, "the MTP head is left out: it would shorten the context too much");
        }
        fits
    }
}
