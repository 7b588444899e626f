//! `model remove`. It either says which copies went, or changes nothing.

use std::time::Duration;

use anyhow::{bail, ensure};
use pomona_admin::losses::{Loss, LossKind, NameChange};
use pomona_admin::models::{self as api, Copies, RemovalScope};
use pomona_admin::{ErrorCode, misspelling_of};
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::pull::{self, HubSource};
use pomona_node::store::is_stored;

use super::{CATALOGUE_TIMEOUT, default_name, folder, hub};
use crate::arguments::RemoveArguments;
use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::wait::try_wait_until;
use crate::models::losses::{self, Consent};
use crate::terminal::{format, tables};

/// Nodes scan their store every two seconds; until then the cluster counts a deleted copy.
const RESCAN_TIME: Duration = Duration::from_secs(2);

/// The stored name that a text means. A revision is allowed only for a partial download.
pub(super) fn stored_name(text: &str, is_partial: bool) -> anyhow::Result<ModelName> {
    let at_hub = HubSource::parse(text, &hub().endpoint);
    let has_revision = at_hub.is_ok_and(|source| source.has_revision() || text.contains('@'));
    let name = text.parse::<ModelName>().or_else(|error| default_name(text).ok_or(error))?;
    ensure!(
        is_partial || !has_revision,
        "models are not stored by revision: `pomona model remove {name}` removes the stored one, and --partial only a download"
    );
    Ok(name)
}

pub(crate) fn remove(config: &Config, arguments: &RemoveArguments, json: bool) -> anyhow::Result<()> {
    let name = stored_name(&arguments.name, arguments.partial)?;
    if !arguments.partial {
        let lost = lost_with(config, &name, arguments.all, &arguments.nodes);
        Consent::of(arguments.yes, json).require(&lost)?;
    }
    remove_confirmed(config, name, arguments, json)
}

/// What is lost if a model is removed from `all` nodes, from these `nodes`, or else from this machine.
pub(super) fn lost_with(config: &Config, model: &ModelName, all: bool, nodes: &[String]) -> Vec<Loss> {
    let is_local = !all && nodes.is_empty();
    let has_own_copy = is_local && is_stored(&folder(config), model);
    let own_node = Machine::of(config).node_id().ok().filter(|_| is_local);
    let scope = if all {
        RemovalScope::All
    } else {
        RemovalScope::Nodes(nodes.iter().cloned().chain(own_node).collect())
    };
    losses::list(config, &NameChange::Remove { model: model.clone(), scope, has_own_copy }).unwrap_or_else(
        || {
            let text = format!("This may delete the last copy of {model}: the cluster cannot be asked.");
            // Without any coordinator, a removal from nodes fails by itself.
            let may_delete = has_own_copy || (!is_local && admin::status(config).is_ok());
            Vec::from_iter(may_delete.then(|| Loss::new(LossKind::Copies, text)))
        },
    )
}

pub(super) fn remove_confirmed(
    config: &Config,
    name: ModelName,
    arguments: &RemoveArguments,
    json: bool,
) -> anyhow::Result<()> {
    if arguments.all {
        remove_in_cluster(config, &name, &RemovalScope::All, json)
    } else if !arguments.nodes.is_empty() {
        remove_in_cluster(config, &name, &RemovalScope::Nodes(arguments.nodes.clone()), json)
    } else if arguments.partial {
        if remove_partial(config, &name)? {
            Ok(())
        } else {
            not_here(&name, "has no partial download", pull::partial_downloads(&folder(config)).into_keys())
        }
    } else if is_stored(&folder(config), &name) {
        remove_here(config, &name)
    } else {
        remove_absent(config, &name)
    }
}

fn remove_in_cluster(
    config: &Config,
    name: &ModelName,
    scope: &RemovalScope,
    json: bool,
) -> anyhow::Result<()> {
    let removal = admin::call(config, &api::REMOVE_COPIES, [name], scope)?;
    if json {
        tables::print_json(&removal);
    } else {
        tables::say(&match removal.removed.as_slice() {
            [] => format!("No copy of {name} was removed."),
            nodes => format!("{name} is removed from {}.", nodes.join(", ")),
        });
        tables::say(&remaining(&removal.remaining, !removal.removed.is_empty()));
    }
    let failures = removal.failed.iter().map(|one| format!("{}: {}", one.node, one.reason));
    let failures = failures.collect::<Vec<_>>().join("; ");
    ensure!(failures.is_empty(), "{name} is not removed from {failures}. Repeat the command");
    Ok(())
}

/// Once the weights are gone, trouble with the cluster is a note and not an error.
fn remove_here(config: &Config, name: &ModelName) -> anyhow::Result<()> {
    remove_partial(config, name)?;
    pull::remove_stored(&folder(config), name)?;
    tables::say(&format!("{name} is removed from this machine."));
    if let Err(error) = pomona_node::disk_cache::delete_removed_models(config) {
        tables::inform(&format!("Its blocks stay in the disk cache ({error}): run `pomona cache clear`."));
    }
    if !Machine::of(config).serves_admin() {
        return Ok(());
    }
    // A frozen coordinator is found before the wait, and not after it.
    let before = admin::call(config, &api::COPIES, [name], &());
    if before.err().and_then(|error| admin::code(&error)) != Some(ErrorCode::Unreachable) {
        wait_for_rescan(config, name);
    }
    match admin::call(config, &api::COPIES, [name], &()) {
        Ok(mut copies) => {
            if copies.in_catalogue && copies.nodes.is_empty() {
                copies.in_catalogue = admin::call(config, &api::REMOVE, [name], &()).is_err();
            }
            tables::say(&remaining(&copies, true));
        }
        Err(error) => {
            tables::inform(&format!(
                "Other copies and the catalogue are unchanged, and were not checked: {error:#}"
            ));
        }
    }
    Ok(())
}

/// Waits until the cluster no longer counts this machine's deleted copy. On a busy machine a scan comes late.
fn wait_for_rescan(config: &Config, name: &ModelName) {
    // A scan from just before the deletion may not be reported yet.
    std::thread::sleep(RESCAN_TIME);
    if let Some(own) = own_name(config) {
        let _ = try_wait_until(CATALOGUE_TIMEOUT, || {
            let is_copied_back = is_stored(&folder(config), name);
            let copies = admin::call(config, &api::COPIES, [name], &())?;
            Ok(is_copied_back || !copies.nodes.contains(&own))
        });
    }
    std::thread::sleep(api::LEADER_LAG);
}

fn own_name(config: &Config) -> Option<String> {
    let id = Machine::of(config).node_id().ok()?;
    let nodes = admin::status(config).ok()?.nodes;
    let own = nodes.into_iter().find(|node| node.id.to_string() == id)?;
    Some(own.name)
}

/// Removes what is left of a model that this machine does not store: a partial download, or the catalogue's entry.
fn remove_absent(config: &Config, name: &ModelName) -> anyhow::Result<()> {
    if remove_partial(config, name)? {
        return Ok(());
    }
    let listed = if Machine::of(config).serves_admin() { admin::status(config)?.models } else { Vec::new() };
    if listed.iter().all(|model| model.record.name != *name) {
        let records = pomona_node::store::scan(&folder(config)).into_iter();
        let records = records.chain(listed.into_iter().map(|model| model.record));
        return not_here(name, "is not stored", records.map(|record| record.name));
    }
    let copies = admin::call(config, &api::COPIES, [name], &())?;
    // No error: scripts run this command on every machine.
    if !copies.nodes.is_empty() {
        tables::inform(&format!(
            "{name} is not stored on this machine, but on {}: add --node NODE or --all to remove it there",
            copies.nodes.join(", ")
        ));
        return Ok(());
    }
    admin::call(config, &api::REMOVE, [name], &())?;
    tables::say(&format!("{name} is removed from the catalogue. No weights were deleted."));
    Ok(())
}

fn remove_partial(config: &Config, name: &ModelName) -> anyhow::Result<bool> {
    let freed = pull::remove_partial_downloads(&folder(config), name)?;
    if let Some(bytes) = freed {
        tables::say(&format!("the partial download of {name} is removed ({})", format::gib(bytes as f64)));
    }
    Ok(freed.is_some())
}

/// An error only for a probable typo: scripts remove a model without asking first.
fn not_here(name: &ModelName, what: &str, known: impl Iterator<Item = ModelName>) -> anyhow::Result<()> {
    if let Some(near) = misspelling_of(name.as_str(), known.map(|name| name.to_string())) {
        bail!("`{name}` {what} on this machine: did you mean `{near}`?");
    }
    tables::inform(&format!("`{name}` {what} on this machine: `pomona model list` shows what is here"));
    Ok(())
}

/// Says what is left of a model after a removal.
fn remaining(copies: &Copies, was_any_removed: bool) -> String {
    if !copies.nodes.is_empty() {
        let mut text = match copies.nodes.as_slice() {
            [only] => format!("The last copy is on {only}."),
            nodes => format!("Copies remain on {}.", nodes.join(", ")),
        };
        if !copies.unreadable.is_empty() {
            text.push_str(&format!(
                " It cannot be read on {}: see `pomona status`.",
                copies.unreadable.join(", ")
            ));
        }
        if copies.is_replicated {
            text.push_str(" Its policy may copy it back: see `pomona model place`.");
        }
        return text;
    }
    let last = match (was_any_removed, copies.disconnected.as_slice()) {
        (true, []) => "That was the last copy.".to_owned(),
        (false, []) => "No node stores it.".to_owned(),
        (_, away) => format!(
            "No connected node stores it; a copy on {} (not connected) would bring it back.",
            away.join(", ")
        ),
    };
    if copies.in_catalogue {
        format!("{last} It stays in the catalogue until an operator runs `pomona model remove --all`.")
    } else {
        format!("{last} It is out of the catalogue.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_reports_last_copy_and_omits_disconnected_nodes() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let said = |nodes, disconnected, in_catalogue| {
            let (nodes, disconnected) = (names(nodes), names(disconnected));
            remaining(&Copies { nodes, disconnected, in_catalogue, ..Copies::default() }, true)
        };
        assert_eq!(said(&["a", "b"], &[], true), "Copies remain on a, b.");
        assert_eq!(said(&["a"], &[], true), "The last copy is on a.");
        assert_eq!(said(&[], &[], false), "That was the last copy. It is out of the catalogue.");
        let unsure = said(&[], &["c"], true);
        assert!(
            !unsure.contains("last copy") && unsure.contains("c (not connected)") && unsure.contains("stays")
        );
    }
}
