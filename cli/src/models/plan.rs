//! The placement plan: what is where, what changed, and why; and the commands that steer it.

use anyhow::{anyhow, ensure};
use pomona_admin::placement::{
    self as api, Explanation, Holder, Move, MoveAction, Moves, Plan, PlannedModel, Policy, PolicyChange,
    Privacy,
};
use pomona_cluster_config::Config;
use pomona_common::MachineRole;
use pomona_decide::{Keep, Replicas};

use crate::arguments::{Place, PlanCommand};
use crate::client::admin;
use crate::client::agreed::print;
use crate::terminal::format::{ago, counted};
use crate::terminal::tables;
use crate::terminal::unconfirmed::warn_of_unconfirmed;

pub(crate) fn run(config: &Config, command: &PlanCommand, json: bool) -> anyhow::Result<()> {
    match command {
        PlanCommand::Show => print(&admin::reply(config, &api::PLAN, [], &())?, json, show),
        PlanCommand::Diff { plans } => {
            let reply = admin::reply(config, &api::MOVES, [], &())?;
            print(&reply, json, |moves| diff(moves, *plans));
        }
        PlanCommand::Explain { model } => {
            print(&admin::reply(config, &api::EXPLAIN, [model], &())?, json, explain)
        }
    }
    Ok(())
}

fn show(plan: &Plan) {
    tables::say(&format!("plan {}", plan.plan));
    let rows = plan.models.iter().flat_map(model_rows).collect();
    tables::table(&["MODEL", "WANTED", "NODE", "STATE", "WHY"], rows);
    for PlannedModel { name, unmet_pins, .. } in &plan.models {
        for pin in unmet_pins {
            let why = pin.why.trim_start_matches("cannot: ");
            tables::say(&format!("The pin of {name} to {} is not met: {why}.", pin.name));
        }
    }
    for copy in &plan.last_copies {
        tables::say(&format!("At risk: {copy}."));
    }
}

/// One row for each holder, and one for replicas without a node. Only the first names the model.
fn model_rows(model: &PlannedModel) -> Vec<Vec<String>> {
    let holder_cells = |holder: &Holder| {
        let state = match holder.loaded {
            Some(true) => "loaded",
            Some(false) if holder.copying => "copying",
            Some(false) => "loading",
            None => "away",
        };
        [holder.name.clone(), state.into(), holder.reason.clone()]
    };
    let missing = missing(model).map(|why| ["-".into(), "no place".into(), why]);
    let mut heading = Some([model.name.to_string(), summary(&model.policy)]);
    let cells = model.holders.iter().map(holder_cells).chain(missing);
    cells.map(|cells| heading.take().unwrap_or_default().into_iter().chain(cells).collect()).collect()
}

/// Describes the replicas that have no node, if any.
fn missing(model: &PlannedModel) -> Option<String> {
    if model.holders.is_empty() {
        return Some(model.unplaced.clone().unwrap_or_else(|| "-".into()));
    }
    let Replicas::Count(count) = model.policy.replicas.0 else {
        return None;
    };
    let missing = (count as usize).saturating_sub(model.holders.len());
    (missing > 0).then(|| {
        format!(
            "{missing} of {count} replicas cannot be placed: `pomona plan explain {}` says why",
            model.name
        )
    })
}

fn diff(moves: &Moves, plans: usize) {
    let shown = &moves.history[moves.history.len().saturating_sub(plans)..];
    let mut rows = Vec::new();
    for plan in shown {
        let label = format!("plan {}, {} ago", plan.plan, ago(plan.at_s));
        rows.extend(move_rows(&label, &plan.moves));
    }
    rows.extend(move_rows("next", &moves.next));
    if rows.is_empty() {
        tables::say("The latest plans moved nothing, and the next one would not either.");
    } else {
        tables::table(&["PLAN", "", "MODEL", "NODE", "WHY"], rows);
    }
}

fn move_rows(plan: &str, moves: &[Move]) -> Vec<Vec<String>> {
    let row = |(i, one): (usize, &Move)| {
        let action = match one.action {
            MoveAction::Load => "load",
            MoveAction::Unload => "unload",
        };
        vec![
            if i == 0 { plan.to_owned() } else { String::new() },
            action.into(),
            one.model.to_string(),
            one.name.clone(),
            one.reason.clone(),
        ]
    };
    moves.iter().enumerate().map(row).collect()
}

fn explain(explanation: &Explanation) {
    let used = match explanation.used_s {
        0 => "never requested".to_owned(),
        used_s => format!("last requested {} ago", ago(used_s)),
    };
    let policy = summary(&explanation.policy);
    tables::say(&format!("{}: {policy}; {used}", explanation.model));
    let rows = explanation.nodes.iter().map(|node| {
        let role = node.role.map_or_else(|| "-".into(), |role| role.to_string());
        vec![node.name.clone(), role, node.why.clone()]
    });
    tables::table(&["NODE", "ROLE", "VERDICT"], rows.collect());
}

/// A policy in a few words.
fn summary(policy: &Policy) -> String {
    let mut words = vec![match policy.replicas.0 {
        Replicas::Count(count) => counted(count as usize, "replica"),
        Replicas::Everywhere => "everywhere".to_owned(),
    }];
    if !policy.pools.is_empty() {
        let pools: Vec<String> = policy.pools.iter().map(ToString::to_string).collect();
        words.push(format!("on {}", pools.join(", ")));
    }
    if !policy.pins.is_empty() {
        words.push(format!("pinned to {}", policy.pins.join(", ")));
    }
    if policy.spread {
        words.push("spread".to_owned());
    }
    match policy.keep.0 {
        Keep::Ttl(seconds) => words.push(format!("unloaded after {seconds} s")),
        Keep::Always => words.push("kept".to_owned()),
        Keep::WhileThereIsRoom => {}
    }
    words.join(", ")
}

/// Runs `pomona model place`.
pub(crate) fn place(config: &Config, place: &Place) -> anyhow::Result<()> {
    let invalid = |why: &str| anyhow!("{why}");
    let pools = place.pools.iter().filter(|pool| *pool != "any");
    let pools = pools.map(|pool| pool.parse().map_err(|why| anyhow!("{why}")));
    let pins = place.pins.iter().filter(|pin| *pin != "none");
    let change = PolicyChange {
        replicas: place.replicas.as_deref().map(str::parse).transpose().map_err(invalid)?,
        keep: place.keep.as_deref().map(str::parse).transpose().map_err(invalid)?,
        pools: (!place.pools.is_empty()).then(|| pools.collect::<anyhow::Result<_>>()).transpose()?,
        pins: (!place.pins.is_empty()).then(|| pins.cloned().collect()),
        spread: place.spread,
    };
    ensure!(
        change != PolicyChange::default(),
        "no option says what to change: see `pomona model place --help`"
    );
    let reply = admin::call(config, &api::CHANGE_POLICY, [&place.model], &change)?;
    tables::say(if reply.changed {
        "The policy is set, and the next plan follows it: `pomona plan show`."
    } else {
        "The model has this policy already."
    });
    if !reply.unloading_laptops.is_empty() {
        let (laptops, model) = (reply.unloading_laptops.join(", "), &place.model);
        let pools: String = place.pools.iter().flat_map(|pool| [" --pool ", pool]).collect();
        tables::inform(&format!(
            "{model} is unloaded on {laptops}, so editors there are answered elsewhere. \
             `pomona model place {model}{pools} --pool laptop` keeps their copies."
        ));
    }
    Ok(())
}

/// Runs `pomona cloud private`.
pub(crate) fn set_private(config: &Config, model: &str, private: bool) -> anyhow::Result<()> {
    let set = admin::call(config, &api::SET_PRIVATE, [&model], &Privacy { private })?;
    tables::say(&if private {
        format!("{model} is private: its prompts go to no cloud and to no rented Mac.")
    } else {
        format!("{model} is not private: its prompts follow the fallback lists.")
    });
    if !set.outcome.fine_tunes.is_empty() {
        let names = Vec::from_iter(set.outcome.fine_tunes.iter().map(ToString::to_string)).join(", ");
        tables::say(&format!("These fine-tunes may contain its weights, and are now private too: {names}."));
    }
    warn_of_unconfirmed(&set.unconfirmed, "let a rented Mac answer for it");
    // The mark is set, so a failed look at the copies is no error.
    if private
        && let Ok(copies) = admin::call(config, &pomona_admin::models::COPIES, [&model], &())
        && let Ok(status) = admin::status(config)
    {
        let nodes = status.nodes.iter().map(|node| (node.name.as_str(), node.role));
        for note in rented_copies(model, &copies.nodes, nodes) {
            tables::inform(&note);
        }
    }
    Ok(())
}

/// Says what becomes of a private model's copies on rented Macs. `holders` are the connected nodes that store it.
fn rented_copies<'a>(
    model: &str,
    holders: &[String],
    nodes: impl IntoIterator<Item = (&'a str, MachineRole)>,
) -> Vec<String> {
    let (rented, own): (Vec<_>, Vec<_>) = nodes
        .into_iter()
        .filter(|(name, _)| holders.iter().any(|holder| holder == name))
        .partition(|(_, role)| *role == MachineRole::Rented);
    let note = |name: &str| {
        if own.is_empty() {
            format!(
                "{name} is rented and keeps its copy, which answers nothing, until a connected machine of yours \
             stores one: run `pomona pull {model}` there."
            )
        } else {
            format!("{name} is rented and now deletes its copy.")
        }
    };
    rented.into_iter().map(|(name, _)| note(name)).collect()
}

/// Runs `pomona gates forgive`.
pub(crate) fn forgive_kills(config: &Config, node: &str, model: &str) -> anyhow::Result<()> {
    let reply = admin::call(config, &api::FORGIVE_KILLS, [&node, &model], &())?;
    ensure!(reply.changed, "no kill of the engine of {node} with {model} is on record: see `pomona gates`");
    tables::say(&format!("{model} may be placed on {node} again."));
    Ok(())
}

#[cfg(test)]
mod tests {
    use pomona_admin::placement::ReplicasSetting;
    use pomona_common::NodeId;

    use super::*;

    #[test]
    fn missing_replicas_get_a_row() {
        let holder = Holder {
            node: NodeId::from_bits(1),
            name: "mini".into(),
            loaded: Some(false),
            copying: true,
            reason: "why".into(),
        };
        let rows = |replicas| {
            model_rows(&PlannedModel {
                name: "m".parse().unwrap(),
                policy: Policy { replicas: ReplicasSetting(replicas), ..Policy::default() },
                used_s: 0,
                holders: vec![holder.clone()],
                unplaced: None,
                unmet_pins: Vec::new(),
            })
        };
        assert_eq!(rows(Replicas::Count(1)), [["m", "1 replica", "mini", "copying", "why"]]);
        assert_eq!(rows(Replicas::Everywhere).len(), 1);
        let warning = rows(Replicas::Count(3))[1].concat();
        assert!(warning.starts_with("-no place2 of 3 replicas"), "{warning}");
    }

    #[test]
    fn marking_a_model_private_names_its_copies_on_rented_machines() {
        let nodes =
            [("rack", MachineRole::Rack), ("mini-8", MachineRole::Rented), ("mini-9", MachineRole::Rented)];
        let notes = rented_copies("coder", &["rack".into(), "mini-9".into()], nodes);
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].starts_with("mini-9 is rented and now deletes"), "{notes:?}");
        let notes = rented_copies("coder", &["mini-8".into(), "mini-9".into()], nodes);
        assert_eq!(notes.len(), 2, "{notes:?}");
        assert!(notes[0].starts_with("mini-8 is rented and keeps"), "{notes:?}");
    }
}
