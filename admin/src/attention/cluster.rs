//! Problems of the cluster as a whole: its coordinators, its models and its versions.

use std::net::SocketAddr;

use pomona_common::limits::COORDINATOR_ROUND_TRIP_MS;
use pomona_common::protocol::join::UPDATE_REMEDY;
use pomona_common::{MachineRole, ModelName};

use super::Severity::{Bad, Warn};
use super::replicas::{QUIET_BEHIND_S, differing_replicas, nodes_ahead, own_duplicate, waiting_coordinators};
use super::{FillingStorage, Item};
use crate::coordinators::{CoordinatorStatus, has_quorum};
use crate::node_state::TOO_OLD;
use crate::placement::LastCopy;
use crate::readiness::{UnavailableModel, has_failed};
use crate::shell_word;
use crate::status::{BusiestCaller, NodeStatus, Status, UnlistedModel};

/// The remedy for a coordinator that has stopped writing.
pub const MEND_DISK: &str = "free space on its disk, or repair the disk: it then goes on by itself";

/// The remedy for a coordinator that another one has told of its removal.
pub const CONFIRM_REMOVAL: &str = "`pomona coordinator move` confirms that, and makes this machine a plain node. If the \
    others are lost for good, run `pomona down` and `pomona coordinator recover` instead. If the notice is from a \
    copy, stop that and start the real coordinator: this one then serves again";

/// The removal of the coordinator that answered, while an operator has not confirmed it.
pub fn own_removal(status: &Status) -> Option<Item> {
    let by = status.raft.removed_by?;
    let problem =
        format!("coordinator {by} says that this coordinator was removed, so it refuses all requests");
    let remedy = keeping_quorum(&status.coordinators, status.raft.number, Some(by));
    Some(Item::new(Bad, problem, remedy.unwrap_or_else(|| CONFIRM_REMOVAL.to_owned())))
}

/// The members that refuse all requests, although the one that answered serves.
pub fn retired_peers(coordinators: &[CoordinatorStatus]) -> Vec<Item> {
    let item = |CoordinatorStatus { number, name, removed_by, .. }: &CoordinatorStatus| {
        let cause = removed_by.map_or("an operator".to_owned(), |by| format!("coordinator {by}"));
        let problem = format!(
            "coordinator {number} ({name}) refuses all requests, as {cause} has told it that it was removed"
        );
        Item::new(Bad, problem, remedy_at(coordinators, *number, *removed_by, "here"))
    };
    coordinators.iter().filter(|one| one.retired == Some(true)).map(item).collect()
}

/// The remedy for a retired coordinator whose vote a serving one still counts on; `None` if none does.
pub fn keeping_quorum(coordinators: &[CoordinatorStatus], retired: u64, by: Option<u64>) -> Option<String> {
    let serving = coordinators.iter().find(|one| one.retired == Some(false))?;
    let remedy = remedy_at(coordinators, retired, by, &format!("on {}", serving.name));
    Some(format!("coordinator {} still serves, and counts on this one: {remedy}", serving.number))
}

/// `place` is where a serving coordinator takes commands.
fn remedy_at(coordinators: &[CoordinatorStatus], retired: u64, by: Option<u64>, place: &str) -> String {
    match coordinators.iter().find(|one| Some(one.number) == by) {
        Some(CoordinatorStatus { number, name, .. }) => format!(
            "stop the recovered copy of coordinator {number}, and start the real one on {name}; if that is lost, run \
             `pomona coordinator remove {number}` {place}, and `pomona node connect --forget-removals` on each node. To \
             follow the recovered one instead, stop all others"
        ),
        None => format!(
            "start all other coordinators, and then run `pomona coordinator remove {retired}` {place}"
        ),
    }
}

/// The ledger of the coordinator that answered, while it takes no more usage.
pub fn full_ledger(status: &Status) -> Option<Item> {
    let folder = status.full_ledger.as_ref()?;
    Some(Item::new(
        Warn,
        format!("the ledger of coordinator {} is full, so reports lack new usage", status.raft.number),
        format!(
            "move the folders of the newest months out of {folder}, and likewise on the other coordinators"
        ),
    ))
}

pub(super) fn of_storage(FillingStorage { owner, usage }: &FillingStorage) -> Item {
    let owner = owner.as_deref().unwrap_or("the cluster");
    Item::new(
        Warn,
        format!("the job storage of {owner} is nearly full ({usage}), and a full one refuses new jobs"),
        "the jobs' owners run `pomona batch delete ID` for ended ones; `pomona batch list --all` names them",
    )
}

/// The caller with the most requests, while some are refused for lack of slots.
pub fn busiest_caller(status: &Status) -> Option<Item> {
    let BusiestCaller { key, machine, requests } = status.busiest_caller.as_ref()?;
    let caller = match (key, machine) {
        (Some(key), _) => format!("the key {key}"),
        (None, Some(machine)) => format!("a client without a key on {machine}"),
        (None, None) => "a client without a key".to_owned(),
    };
    let remedy = match key {
        Some(key) => {
            format!("add a Mac, or run `pomona key change {} --limit concurrency=16`", shell_word(key))
        }
        None => "add a Mac, or send fewer requests at once".to_owned(),
    };

    let problem = format!("requests are refused for lack of slots, and {caller} has the most ({requests})");
    Some(Item::new(Warn, problem, remedy))
}

/// The removed coordinators that still run.
pub fn removed_but_running(status: &Status) -> Vec<Item> {
    let item = |(number, address): (&u64, &SocketAddr)| {
        Item::new(
            Warn,
            format!("coordinator {number} was removed, but still runs at {}", address.ip().to_canonical()),
            "`pomona status` on that machine says what to do; if it names no removal, run `pomona down` there",
        )
    };
    status.removed_but_running.iter().map(item).collect()
}

/// Coordinators that were removed, lack the leader's state, cannot write, are too far or missing, and the lack of a leader.
pub fn coordinators(status: &Status) -> Vec<Item> {
    // Advice to start the others would lead to a second cluster.
    if status.is_of_removed_coordinator() {
        return Vec::from_iter(own_removal(status));
    }
    let listed = &status.coordinators;
    if let Some(duplicate) = own_duplicate(listed) {
        return vec![duplicate];
    }

    let mut items = [waiting_coordinators(listed), differing_replicas(listed)].concat();
    items.extend(nodes_ahead(status, QUIET_BEHIND_S));
    items.extend([raft(status), missing_coordinators(listed), retired_peers(listed)].concat());
    items.extend(removed_but_running(status));
    items.extend(full_ledger(status));
    items
}

/// Coordinators that cannot write, distances beyond Raft's time limits, and the lack of a leader.
fn raft(status: &Status) -> Vec<Item> {
    let mut items = Vec::new();
    if let Some(why) = &status.raft.stopped {
        items.push(Item::new(
            Bad,
            format!("coordinator {} has stopped writing: {why}", status.raft.number),
            MEND_DISK,
        ));
    }
    items.extend(stopped_peers(&status.coordinators));
    items.extend(distant_coordinators(&status.coordinators));
    // A coordinator that has stopped follows no elections.
    if status.raft.leader.is_none() && status.raft.stopped.is_none() {
        items.push(Item::new(
            Bad,
            "the cluster has no leader: requests are answered, but nothing can be changed",
            "start the coordinators that `pomona coordinator list` shows as unreachable; more than half must run",
        ));
    }
    items
}

/// The coordinators that have stopped writing, other than the one that answered.
pub fn stopped_peers(coordinators: &[CoordinatorStatus]) -> Vec<Item> {
    let item = |one: &CoordinatorStatus| {
        let (number, name, why) = (one.number, &one.name, one.stopped.as_ref()?);
        let problem = format!("coordinator {number} ({name}) has stopped writing: {why}");
        Some(Item::new(Bad, problem, MEND_DISK))
    };
    coordinators.iter().filter(|one| !one.this).filter_map(item).collect()
}

/// The coordinators that are too far from the one that answered.
pub fn distant_coordinators(coordinators: &[CoordinatorStatus]) -> Vec<Item> {
    let origin = match coordinators.iter().find(|one| one.this) {
        Some(this) => format!("from coordinator {}", this.number),
        None => "away".to_owned(),
    };
    let item = |coordinator: &CoordinatorStatus| {
        let round_trip_ms = coordinator.round_trip_ms.filter(|ms| *ms > COORDINATOR_ROUND_TRIP_MS)?;
        Some(Item::new(
            Warn,
            format!(
                "coordinator {} is {round_trip_ms} ms {origin}: above a round trip of {COORDINATOR_ROUND_TRIP_MS} ms, changes are slow and the quorum can be lost",
                coordinator.number
            ),
            "use a faster line, or keep the coordinators at one site: `pomona coordinator move` on a distant machine takes the cluster off it",
        ))
    };
    coordinators.iter().filter_map(item).collect()
}

/// The coordinators that are refused for their versions, and the voters that the answering one does not reach.
pub fn missing_coordinators(coordinators: &[CoordinatorStatus]) -> Vec<Item> {
    let (severity, effect) =
        if has_quorum(coordinators) { (Warn, "") } else { (Bad, ", so there is no quorum") };
    let item = |CoordinatorStatus { number, name, clock_differs, refused, .. }: &CoordinatorStatus| {
        if *refused {
            return Item::new(
                severity,
                format!("coordinator {number} ({name}) is refused, as {TOO_OLD}{effect}"),
                UPDATE_REMEDY,
            );
        }
        let remedy = if *clock_differs {
            "it runs, and connects once the wrong clock is set".to_owned()
        } else {
            format!("start it, or run `pomona doctor` on {name}")
        };
        Item::new(severity, format!("coordinator {number} ({name}) is unreachable{effect}"), remedy)
    };
    let missing = coordinators.iter().filter(|one| one.refused || (one.votes && !one.this && !one.connected));
    missing.map(item).collect()
}

/// Why the cluster is not ready. One that only lacks its first model has no problem.
pub fn not_ready(status: &Status) -> Vec<Item> {
    if status.is_fresh() || status.is_of_suspended_coordinator() {
        return Vec::new();
    }
    let item = |model: &UnavailableModel| {
        let is_on_its_way = status.nodes.iter().any(|node| prepares(node, &model.model));
        let problem = format!("{} ({}) cannot answer: {}", model.model, model.expected, model.cause);
        Item::new(if is_on_its_way { Warn } else { Bad }, problem, &model.advice)
    };
    let mut items: Vec<_> = status.unavailable.iter().map(item).collect();
    if items.is_empty() && !status.not_ready.is_empty() {
        // A connected node may still load a model on demand.
        let has_node = status.nodes.iter().any(|node| node.connected);
        items.push(Item::new(
            if has_node { Warn } else { Bad },
            status.not_ready.join("; "),
            "`pomona nodes` and `pomona plan show` say why",
        ));
    }
    items
}

/// Whether a connected node is planned to hold a model, and has not failed at it.
fn prepares(node: &NodeStatus, model: &ModelName) -> bool {
    let is_planned = node.target.iter().any(|target| target.models.contains_key(model));
    is_planned && node.report.iter().any(|report| !has_failed(report, model))
}

/// The models that only departing nodes store.
pub fn last_copies(status: &Status) -> Vec<Item> {
    let item = |copy: &LastCopy| {
        // Other nodes keep their weights through a drain.
        let mut holders = status.nodes.iter().filter(|node| copy.nodes.contains(&node.name));
        let is_rented = holders.all(|node| node.role == MachineRole::Rented);
        let (severity, remedy) = match copy.blocked {
            Some(_) => (
                if is_rented { Bad } else { Warn },
                "make room on a node that stays, or keep the departing node",
            ),
            None => (Warn, "keep the departing node running until the copy is complete"),
        };
        Item::new(severity, copy.to_string(), remedy)
    };
    status.last_copies.iter().map(item).collect()
}

pub(super) fn of_unlisted(unlisted: &UnlistedModel) -> Item {
    let UnlistedModel { model, node, private_model } = unlisted;
    Item::new(
        Warn,
        format!(
            "{model} on {node} stays out of the catalogue, because that name leads to the private model {private_model}"
        ),
        format!(
            "run `pomona rm {model}` there, and pull it with another --name. To let prompts for {model} reach rented \
             Macs and clouds, an operator repeats the pull with --yes"
        ),
    )
}

/// The machines of another version than the coordinator that answered.
pub fn mixed_versions(status: &Status) -> Option<Item> {
    let here = &status.version;
    let nodes = status.nodes.iter().filter_map(|node| {
        let version = node.version.as_ref().filter(|version| *version != here)?;
        Some(format!("{} ({version})", node.name))
    });
    let own = status.coordinators.iter().find(|one| one.this);
    let own = own.and_then(|own| own.stored_version);
    let coordinators = status.coordinators.iter();
    let coordinators = coordinators.filter(|one| one.stored_version.is_some() && one.stored_version != own);
    let coordinators = coordinators.map(|one| format!("coordinator {}", one.number));
    let others: Vec<String> = coordinators.chain(nodes).collect();
    let run = if others.len() == 1 { "runs" } else { "run" };
    (!others.is_empty()).then(|| {
        Item::new(
            Warn,
            format!("{} {run} another version than this coordinator ({here})", others.join(", ")),
            "update one machine after the other: see docs/guides/upgrading.md",
        )
    })
}
