//! Brings models to a machine that has just joined and started: those of `--pull`, or one that a laptop is offered.

use std::io::{BufRead, IsTerminal, Read};
use std::time::Duration;

use anyhow::{Context, ensure};
use pomona_admin::status::Status;
use pomona_cluster_config::Config;
use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::network_check;
use crate::host::wait::wait_for;
use crate::models::advice::suits_agents;
use crate::models::fit::Hardware;
use crate::models::{fleet, store};
use crate::terminal::format;
use crate::terminal::progress::Progress;

/// Wait for the node's first report when models were named.
const REQUESTED_TIMEOUT: Duration = Duration::from_mins(1);
/// The same for an offer, which must not hold up a script.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a node that is denied the local network, and may have another way, such as a VPN.
const DENIED_TIMEOUT: Duration = Duration::from_secs(3);
/// Models that the coordinator is asked about, best first.
const MAX_CANDIDATES: usize = 16;

/// Copies the requested models. Without any, offers one; an offer that fails is no error.
pub(super) fn bring(
    config: &Config,
    requested: &[ModelName],
    may_ask: bool,
    progress: &Progress,
) -> anyhow::Result<()> {
    if network_check::denial(config).is_some() && reported(config, DENIED_TIMEOUT).is_none() {
        ensure!(
            requested.is_empty(),
            "joined and started, but no model is copied without the local network: apply the remedy above, then run this line again"
        );
        return Ok(());
    }
    if requested.is_empty() {
        if let Err(error) = offer(config, may_ask, progress) {
            progress.inform(&format!("No model was copied: {error:#}"));
        }
        return Ok(());
    }
    let copied = reported(config, REQUESTED_TIMEOUT)
        .context("the node is not connected, or awaits approval: run `pomona pull NAME` later")
        .and_then(|_| {
            let mut names = requested.iter();
            names.try_for_each(|model| store::copy_here(config, model, progress))
        });
    copied.context("joined and started, but a model is missing")
}

fn offer(config: &Config, may_ask: bool, progress: &Progress) -> anyhow::Result<()> {
    let Some((status, id)) = reported(config, OFFER_TIMEOUT) else {
        return Ok(());
    };
    let laptop = status.node(id).filter(|node| node.role == MachineRole::Laptop);
    let Some(hardware) = laptop.and_then(fleet::hardware_of) else {
        return Ok(());
    };
    let catalogue: Vec<_> = status.models.iter().map(|model| model.record.clone()).collect();
    let stored = pomona_node::store::scan(&Machine::of(config).models_folder());
    let mut best_first = candidates(&catalogue, &status.loaded, &stored, hardware).into_iter();
    let Some(model) = best_first.find(|model| store::would_copy(config, &model.name)) else {
        return Ok(());
    };
    let (name, size) = (&model.name, format::gib(model.disk_bytes() as f64));
    let question =
        format!("Copy {name} ({size}) from the cluster, so that this Mac answers by itself? [Y/n]");
    if may_ask && is_interactive() && agrees(&question, progress) {
        return store::copy_here(config, name, progress);
    }
    progress.inform(&format!(
        "To answer on this Mac itself, copy the cluster's model ({size}):\n  pomona pull {name}"
    ));
    Ok(())
}

/// The cluster's status once this machine's node has reported; `None` if it is late or awaits approval.
fn reported(config: &Config, timeout: Duration) -> Option<(Status, NodeId)> {
    let id = super::own_node(config)?;
    let status = wait_for(timeout, || {
        let status = admin::status(config).ok()?;
        let node = status.node(id)?;
        let is_decided = !node.approved || node.report.is_some();
        is_decided.then_some(status)
    })?;
    let is_approved = status.node(id)?.approved;
    is_approved.then_some((status, id))
}

/// Chat models that fit and would add to what is stored. Those for agents come first, then loaded ones, then larger ones.
fn candidates<'a>(
    catalogue: &'a [ModelRecord],
    loaded: &[ModelName],
    stored: &[ModelRecord],
    hardware: Hardware,
) -> Vec<&'a ModelRecord> {
    let is_chat = |model: &ModelRecord| model.known_task().is_some_and(|task| task.is_chat());
    let own = stored.iter().filter(|model| is_chat(model));
    let best_stored = own.map(suits_agents).max();
    let mut found: Vec<_> = catalogue
        .iter()
        .filter(|model| is_chat(model) && hardware.fits(model) && Some(suits_agents(model)) > best_stored)
        .collect();
    found.sort_by_key(|model| {
        std::cmp::Reverse((suits_agents(model), loaded.contains(&model.name), model.weight_bytes))
    });
    found.truncate(MAX_CANDIDATES);
    found
}

/// A background job that reads its terminal is stopped, and with --start the node would stop too.
fn is_interactive() -> bool {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return false;
    }
    let pid = std::process::id().to_string();
    let groups = std::process::Command::new("ps").args(["-o", "pgid=", "-o", "tpgid=", "-p", &pid]).output();
    groups.is_ok_and(|groups| {
        let groups = String::from_utf8_lossy(&groups.stdout);
        matches!(groups.split_whitespace().collect::<Vec<_>>()[..], [own, foreground] if own == foreground)
    })
}

/// An empty line is a yes; the end of the input is not.
fn agrees(question: &str, progress: &Progress) -> bool {
    progress.inform(question);
    let mut answer = String::new();
    let read = std::io::stdin().lock().take(16).read_line(&mut answer);
    read.is_ok_and(|bytes| bytes > 0) && matches!(answer.trim(), "" | "y" | "Y" | "yes")
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;
    use crate::models::fit::cases::cases;
    use crate::models::fit::tests::mac;

    fn model(name: &str, gib: u64) -> ModelRecord {
        ModelRecord {
            name: name.parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: gib << 30,
            dequantized_bytes: gib << 33,
            kv_bytes_per_token: 1,
            context: 100_000,
            created_s: 0,
        }
    }

    #[test]
    fn only_a_model_that_fits_is_offered() {
        for case in cases() {
            let is_offered = !candidates(&[case.record()], &[], &[], case.hardware()).is_empty();
            assert_eq!(is_offered, case.fits, "{case:?}");
        }
    }

    #[test]
    fn a_laptop_is_offered_the_best_model_that_fits_unless_it_has_as_good_a_one() {
        let catalogue = [model("tiny", 1), model("small", 3), model("medium", 6), model("large", 20)];
        let offered = |loaded: &str, stored: &[ModelRecord]| {
            let found = candidates(&catalogue, &[loaded.parse().unwrap()], stored, mac("Apple M4", 16, 9));
            found.into_iter().map(|model| model.name.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(offered("tiny", &[]), ["medium", "small", "tiny"]);
        assert_eq!(offered("small", &[]), ["small", "medium", "tiny"]);
        assert_eq!(offered("large", &catalogue[..1]), ["medium", "small"]);
        assert!(offered("large", &catalogue[1..2]).is_empty());
    }
}
