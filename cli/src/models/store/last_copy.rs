//! Asks on a terminal before the last copy of a model is deleted.

use pomona_admin::models::{self as api, Copies};
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::store::is_stored;

use super::folder;
use crate::client::admin;
use crate::client::nodes::find_node;
use crate::host::machine::Machine;
use crate::terminal::format::some_of;
use crate::terminal::prompt;

/// The copies that a removal deletes, in the terms of its options.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) all: bool,
    /// Names or ids; none for this machine.
    pub(super) nodes: &'a [String],
}

/// Fails unless the user agrees, or every model keeps a copy.
pub(super) fn confirm(config: &Config, models: &[ModelName], scope: Scope<'_>) -> anyhow::Result<()> {
    let is_local = !scope.all && scope.nodes.is_empty();
    let listed = admin::status(config).ok().map(|status| status.nodes);
    let mut targets = scope.nodes.to_vec();
    targets.extend(Machine::of(config).node_id().ok().filter(|_| is_local));
    let found = targets.iter().filter_map(|text| find_node(listed.as_deref()?, text).ok());
    let cleared: Vec<_> = found.map(|node| node.name.clone()).collect();
    let loss = |model: &ModelName| {
        let copies = listed.as_ref().and_then(|_| admin::call(config, &api::COPIES, [model], &()).ok());
        match is_local {
            true if is_stored(&folder(config), model) => loss_here(model, copies.as_ref(), &cleared),
            true => None,
            false => loss_on_nodes(model, &copies?, (!scope.all).then_some(&cleared[..])),
        }
    };
    let losses: Vec<_> = models.iter().filter_map(loss).collect();
    if losses.is_empty() { Ok(()) } else { prompt::confirm(&losses.join("\n")) }
}

/// `copies` is `None` if the cluster does not tell.
fn loss_here(model: &ModelName, copies: Option<&Copies>, own: &[String]) -> Option<String> {
    let Some(copies) = copies else {
        return Some(format!("This may delete the last copy of {model}: the cluster cannot be asked."));
    };
    let is_last = copies.nodes.iter().all(|node| own.contains(node));
    let loss = is_last.then(|| last_copy_on(model, copies, "this machine"));
    loss.or_else(|| loss_for_team(model, copies, |node| own.contains(node)))
}

/// `cleared` is `None` for every node.
fn loss_on_nodes(model: &ModelName, copies: &Copies, cleared: Option<&[String]>) -> Option<String> {
    let is_cleared = |node: &String| cleared.is_none_or(|cleared| cleared.contains(node));
    let is_last = !copies.nodes.is_empty() && copies.nodes.iter().all(is_cleared);
    let loss = is_last.then(|| last_copy_on(model, copies, &some_of(&copies.nodes)));
    loss.or_else(|| loss_for_team(model, copies, is_cleared))
}

/// The loss of a removal that leaves copies only on machines whose owners decline the team.
fn loss_for_team(model: &ModelName, copies: &Copies, is_cleared: impl Fn(&String) -> bool) -> Option<String> {
    let usable: Vec<_> = copies.nodes.iter().filter(|node| !copies.declining.contains(node)).collect();
    (!usable.is_empty() && usable.into_iter().all(is_cleared)).then(|| {
        format!(
            "This deletes the last copy of {model} that the team can use. It is also on {}, where `node.share` \
             declines other people's requests.",
            some_of(&copies.declining)
        )
    })
}

fn last_copy_on(model: &ModelName, copies: &Copies, place: &str) -> String {
    let which = if copies.nodes.len() > 1 { "every copy" } else { "the last copy" };
    let unknown = if copies.disconnected.is_empty() {
        String::new()
    } else {
        format!(" Not connected, and not checked: {}.", some_of(&copies.disconnected))
    };
    format!("This deletes {which} of {model}, on {place}.{unknown}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removal_that_leaves_no_known_copy_is_a_loss() {
        let model = "coder".parse().unwrap();
        let names = |names: &str| names.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let on = |nodes| Copies { nodes: names(nodes), disconnected: names("away"), ..Copies::default() };
        for (holders, cleared, is_loss) in [
            ("a", Some("a"), true),
            ("a b", Some("a"), false),
            ("a b", Some("b a"), true),
            ("a", Some("b"), false),
            ("a b", None, true),
            ("", None, false),
        ] {
            let loss = loss_on_nodes(&model, &on(holders), cleared.map(names).as_deref());
            assert_eq!(loss.is_some(), is_loss, "{holders} {cleared:?}");
        }
        let beside_owner = Copies { declining: names("b"), ..on("a b") };
        assert!(loss_here(&model, Some(&beside_owner), &names("a")).unwrap().contains("the team can use"));
        assert!(loss_on_nodes(&model, &beside_owner, Some(&names("a"))).is_some());
        assert_eq!(loss_on_nodes(&model, &beside_owner, Some(&names("b"))), None);

        // A stopped node's copy is not among the cluster's.
        for (copies, is_loss) in [(Some("a"), true), (Some(""), true), (Some("a b"), false), (None, true)] {
            assert_eq!(
                loss_here(&model, copies.map(on).as_ref(), &names("a")).is_some(),
                is_loss,
                "{copies:?}"
            );
        }
    }
}
