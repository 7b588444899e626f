//! Models that stay on this machine, because they would take a name of the team.

use pomona_admin::models::{STORED, StoredModel};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use super::{LISTING_TIMEOUT, wait_within};
use crate::client::admin;

/// This machine's models as a coordinator knows them. `None` if none can say, and on a coordinator's machine.
pub(crate) fn stored(config: &Config) -> Option<Vec<StoredModel>> {
    let node = admin::own_node(config).ok().filter(|_| admin::is_member(config))?;
    admin::call(config, &STORED, [&node], &()).ok()
}

/// Waits until a coordinator knows of a pulled model, and returns the name that keeps it here, if any.
pub(super) fn await_verdict(config: &Config, model: &ModelName) -> Option<String> {
    let mut taken = None;
    let _ = wait_within(LISTING_TIMEOUT, "", || {
        let Some(stored) = stored(config) else {
            return Ok(true);
        };
        let own = stored.into_iter().find(|own| own.model == *model);
        Ok(own.map(|own| taken = own.taken_name).is_some())
    });
    taken
}

/// The problem and its remedy.
pub(crate) fn explain(model: &ModelName, taken: &str) -> (String, String) {
    (
        format!(
            "{model} stays on this machine, because it would change what `{taken}` means for the team, which only an operator may do"
        ),
        format!(
            "run `pomona model remove {model}` and pull it with another --name, or ask an operator to pull it"
        ),
    )
}
