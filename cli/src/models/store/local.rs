//! Models that stay on this machine, because they would take a name of the team.

use pomona_admin::models::{STORED, StoredModel};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use crate::client::admin;
use crate::host::machine::Machine;

/// This machine's models as a coordinator knows them. `None` if none can say, and on a coordinator's machine.
pub(crate) fn stored(config: &Config) -> Option<Vec<StoredModel>> {
    let machine = Machine::of(config);
    let node = machine.node_id().ok().filter(|_| machine.is_member())?;
    admin::call(config, &STORED, [&node], &()).ok()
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
