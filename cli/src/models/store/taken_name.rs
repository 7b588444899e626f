//! Asks before a pull takes the name of an alias, or of a model that answers differently.

use anyhow::Context;
use pomona_admin::losses::{Loss, LossKind, NameChange, of_successor};
use pomona_admin::models::ACCEPT;
use pomona_cluster_config::Config;
use pomona_common::{ModelName, ModelRecord};
use pomona_node::pull::ConfirmReplacement;

use crate::client::admin;
use crate::models::losses::{self, Consent};
use crate::terminal::progress::Progress;

/// What a user has accepted of a new model's name.
#[must_use = "a model that hides a private name stays out of the catalogue until it is accepted"]
#[derive(Debug, Clone, Copy)]
pub(crate) struct AcceptedName {
    pub(super) ends_privacy: bool,
}

impl AcceptedName {
    /// Passes the agreement on to the cluster, once the model is stored.
    pub(crate) fn apply(self, config: &Config, stored: &ModelRecord) -> anyhow::Result<()> {
        if self.ends_privacy {
            admin::call(config, &ACCEPT, [&stored.name], &stored.digests).with_context(|| {
                format!(
                    "{} is stored, but not in the catalogue: repeat the command while Pomona runs",
                    stored.name
                )
            })?;
        }
        Ok(())
    }
}

/// The name alone tells, so this comes before any download. If no coordinator can be asked, nothing is accepted.
pub(crate) fn confirm_name(
    config: &Config,
    model: &ModelName,
    consent: Consent,
) -> anyhow::Result<AcceptedName> {
    let lost = losses::list(config, &NameChange::Add { model: model.clone() }).unwrap_or_default();
    consent.require(&lost)?;
    Ok(AcceptedName { ends_privacy: losses::ends_privacy(&lost) })
}

/// A publisher decides what the next revision of its repository is, so for `is_revision` only the loss of an adapter counts.
pub(super) fn confirm_replacement(
    config: &Config,
    is_revision: bool,
    consent: Consent,
    progress: &Progress,
) -> ConfirmReplacement {
    let (config, progress) = (config.clone(), progress.clone());
    Box::new(move |old, new| {
        let (model, of_answers) = (&new.name, of_successor(new.name.as_str(), old, new));
        let is_other = !is_revision && (new.is_unrelated_to(old) || of_answers.is_some());
        if !is_other && !new.drops_adapter_of(old) {
            return Ok(());
        }
        let mut lost =
            losses::list(&config, &NameChange::Replace { model: model.clone() }).unwrap_or_else(|| {
                let text =
                    format!("These files are another model than {model}, and overwrite every copy of it.");
                vec![Loss::new(LossKind::Copies, text)]
            });
        lost.extend(of_answers);
        progress.above_bars(|| consent.require(&lost)).map_err(|refusal| refusal.to_string())
    })
}
