//! `model prune`: deletes copies that a node does not use, and that other machines keep.

use anyhow::{bail, ensure};
use pomona_admin::ErrorCode;
use pomona_admin::models::{self as api, SpareCopy};
use pomona_cluster_config::Config;
use serde_json::json;

use crate::arguments::Prune;
use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::running_config;
use crate::terminal::prompt::confirmed;
use crate::terminal::{format, tables};

pub(crate) fn prune(config: &Config, options: &Prune, json: bool) -> anyhow::Result<()> {
    let node = options.node.clone().map_or_else(|| Machine::of(config).node_id(), Ok)?;
    let spare = spare_copies(config, &node)?;
    if !json && !spare.is_empty() {
        let row = |copy: &SpareCopy| {
            let size = format::gib(copy.bytes as f64);
            vec![copy.model.to_string(), size, copy.kept_on.join(", ")]
        };
        tables::table(&["MODEL", "SIZE", "KEPT ON"], spare.iter().map(row).collect());
    }
    if options.dry_run || spare.is_empty() {
        report(&spare, options.dry_run, json);
        return Ok(());
    }
    let question = format!("Delete these copies, and free {}? [y/N] ", format::gib(bytes(&spare) as f64));
    if !options.yes && !confirmed(&question)? {
        bail!("cancelled: nothing was deleted");
    }
    let (mut pruned, mut failures) = (Vec::new(), Vec::new());
    for SpareCopy { model, .. } in &spare {
        match admin::call(config, &api::PRUNE_COPY, [&node, model], &()) {
            Ok(copy) => pruned.push(copy),
            // The cluster has changed since the list was made.
            Err(error) if admin::code(&error) == Some(ErrorCode::Conflict) => {
                tables::inform(&format!("{model} is kept: {error}"));
            }
            Err(error) => failures.push(format!("{model}: {error:#}")),
        }
    }
    report(&pruned, false, json);
    ensure!(failures.is_empty(), "not pruned: {}", failures.join("; "));
    Ok(())
}

/// Leaves out this machine's draft models, which are in use without being loaded under their own name.
fn spare_copies(config: &Config, node: &str) -> anyhow::Result<Vec<SpareCopy>> {
    let mut spare = admin::call(config, &api::SPARE_COPIES, [&node], &())?;
    let settings = running_config(config, Part::Node).models;
    spare.retain(|copy| settings.values().all(|model| model.draft_model.as_ref() != Some(&copy.model)));
    Ok(spare)
}

fn bytes(copies: &[SpareCopy]) -> u64 {
    copies.iter().map(|copy| copy.bytes).fold(0, u64::saturating_add)
}

fn report(copies: &[SpareCopy], dry_run: bool, json: bool) {
    if json {
        tables::print_json(&json!({ "copies": copies, "bytes": bytes(copies), "dry_run": dry_run }));
        return;
    }
    let size = format::gib(bytes(copies) as f64);
    let names = copies.iter().map(|copy| copy.model.as_str()).collect::<Vec<_>>().join(", ");
    tables::say(&match (copies.is_empty(), dry_run) {
        (true, _) => "Nothing to prune: only unused copies that another connected machine keeps are deleted."
            .to_owned(),
        (false, true) => format!("This would free {size}; nothing was deleted."),
        (false, false) => format!("Deleted {names}: {size} freed."),
    });
}
