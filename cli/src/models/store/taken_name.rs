//! Asks before a pull takes the name of an alias, or of an unrelated model.

use pomona_admin::losses::{Loss, LossKind, NameChange};
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::pull::ConfirmReplacement;

use crate::models::losses::{self, Consent};
use crate::terminal::progress::Progress;

/// The name alone tells, so this comes before any download.
pub(crate) fn confirm_name(config: &Config, model: &ModelName, consent: Consent) -> anyhow::Result<()> {
    consent.require(&losses::list(config, &NameChange::Add { model: model.clone() }).unwrap_or_default())
}

pub(super) fn confirm_replacement(
    config: &Config,
    consent: Consent,
    progress: &Progress,
) -> ConfirmReplacement {
    let (config, progress) = (config.clone(), progress.clone());
    Box::new(move |model| {
        let lost =
            losses::list(&config, &NameChange::Replace { model: model.clone() }).unwrap_or_else(|| {
                let text =
                    format!("These files are another model than {model}, and overwrite every copy of it.");
                vec![Loss::new(LossKind::Copies, text)]
            });
        progress.above_bars(|| consent.require(&lost)).map_err(|refusal| refusal.to_string())
    })
}
