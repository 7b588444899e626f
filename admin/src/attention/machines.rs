//! Problems of single machines: their states, gates, leases, disks, networks, tickets and certificates.

use std::time::Duration;

use pomona_common::policy::gate::Gate;
use pomona_common::protocol::folder_problem::FolderProblem;
use pomona_common::protocol::illness::Symptom;
use pomona_common::protocol::selftest_problem::{SelftestEffect, SelftestProblem};
use pomona_decide::Presence;
use pomona_decide::gates::Ticket;

use super::Severity::{Bad, Warn};
use super::{Item, Severity};
use crate::gates::OpenGate;
use crate::network_check::Denial;
use crate::node_state::{NodeState, Reason};
use crate::shell_word;
use crate::status::{NodeStatus, Status};

/// A model of a useful size, with something to spare.
const DISK_LOW: u64 = 10 << 30;
/// With less, the cluster's log soon cannot be written.
const DISK_EMPTY: u64 = 1 << 30;
/// Time before a lease's end from which it is pointed out.
const LEASE_NOTICE_S: u64 = 3600;

/// A certificate with less time left has missed its renewal.
pub const CERTIFICATE_LOW: Duration = Duration::from_hours(72);

/// Severity and remedy, if so few bytes are too few.
pub fn low_disk(free_bytes: u64) -> Option<(Severity, &'static str)> {
    match free_bytes {
        ..DISK_EMPTY => Some((
            Bad,
            "make room: a coordinator stops when it cannot write; `pomona model list` shows what is stored",
        )),
        DISK_EMPTY..DISK_LOW => Some((Warn, "models need more disk space: make room before pulling one")),
        _ => None,
    }
}

/// The limits that a node has set itself after failures of its GPU.
pub fn of_gpu(node: &NodeStatus) -> impl Iterator<Item = Item> {
    node.gpu_limits.clauses().map(|clause| {
        let remedy = format!("`pomona doctor` on {} has the GPU's message", node.name);
        Item::new(Warn, format!("{}: {clause}", node.name), remedy)
    })
}

/// The tripped gates of a node that raise an alert, as in `alerts.yml`.
pub fn of_gates(node: &NodeStatus) -> impl Iterator<Item = Item> {
    node.gates.iter().filter_map(|open| of_gate(&node.name, open))
}

pub(super) fn of_gate(name: &str, open: &OpenGate) -> Option<Item> {
    let remedy = match open.gate {
        Gate::Swap => {
            "it takes no new batch work until it swaps less: close programs there, or give it a smaller model"
        }
        Gate::Tail => {
            "its batch work waits or moves until interactive answers are in time: add a machine for batch work"
        }
        Gate::Residency => {
            "its batch work is throttled until the engine takes less memory: give it fewer or smaller models"
        }
        Gate::Kills => {
            "the model leaves once another machine has it: add one with more memory, or use a smaller model"
        }
        // A warm laptop is no problem: it sheds work as designed.
        Gate::Comfort => return None,
    };
    let problem = format!("the {} gate of {name} has tripped: {}", open.gate, open.reason);
    Some(Item::new(Warn, problem, remedy).on(open.node))
}

/// States that pass by themselves, or that an operator has chosen, are no problem.
pub fn of_state(node: &NodeStatus) -> Option<Item> {
    of_named_state(node).or_else(|| of_illness(node))
}

fn of_named_state(node: &NodeStatus) -> Option<Item> {
    let name = &node.name;
    let Reason { cause, remedy } = node.reason();
    let problem = format!("{name} is {}: {cause}", node.state_name());
    match node.state() {
        kind @ (NodeState::Unapproved | NodeState::NotStarted | NodeState::Lost | NodeState::Crashing) => {
            let is_missed = kind == NodeState::Lost && !node.availability.is_draining();
            let severity = if is_missed || kind == NodeState::Crashing { Bad } else { Warn };
            Some(Item::new(severity, problem, remedy?))
        }
        NodeState::Away if node.refused => Some(Item::new(Warn, problem, remedy?)),
        NodeState::Degraded => Some(Item::new(Warn, problem, format!("see `pomona logs` on {name}"))),
        NodeState::Stalled => {
            let stalled = node.stalled.as_ref().filter(|stalled| !stalled.is_moving())?;
            let problem = format!("{name}: {} been paused: {}", stalled.subject(), stalled.reason);
            let remedy = format!("{}; `pomona node add USER@HOST` adds a machine for them", stalled.next);
            Some(Item::new(Warn, problem, remedy))
        }
        _ => None,
    }
}

fn of_illness(node: &NodeStatus) -> Option<Item> {
    let (name, symptom) = (&node.name, node.illness.filter(|_| node.presence == Presence::Here)?);
    let (verdict, remedy) = match symptom {
        Symptom::Failing => ("unwell", format!("`pomona logs` and `pomona selftest` on {name} say why")),
        Symptom::Silent { .. } => ("unwell", "wait a minute: its node restarts the engine".to_owned()),
        Symptom::Slow { .. } => ("slow", format!("check the cooling of {name}, and what else runs there")),
    };
    Some(Item::new(Warn, format!("{name} is {verdict}: {symptom}"), remedy))
}

pub(super) fn of_lease(node: &NodeStatus, now_s: u64) -> Option<Item> {
    let lease = node.lease.filter(|lease| !lease.evicting)?;
    let (name, left_s) = (&node.name, lease.ends_s.saturating_sub(now_s));
    (1..=LEASE_NOTICE_S).contains(&left_s).then(|| {
        Item::new(
            Warn,
            format!("the lease of {name} ends in {} min", left_s.div_ceil(60)),
            format!("to keep the machine, run `pomona node lease {} --hours 24`", shell_word(name)),
        )
    })
}

pub(super) fn of_disk(node: &NodeStatus) -> Option<Item> {
    let free_bytes = node.disk_free_bytes?;
    let (severity, remedy) = low_disk(free_bytes)?;
    let gib = free_bytes as f64 / (1u64 << 30) as f64;
    let problem = format!("{} has only {gib:.1} GiB of free disk", node.name);
    Some(Item::new(severity, problem, remedy))
}

/// A Mac that still answers with a replaced version of a model, as a laptop does until it has mains.
pub fn of_old_versions(node: &NodeStatus) -> Option<Item> {
    let models = Vec::from_iter(node.old_versions.iter().map(ToString::to_string));
    let (name, first) = (&node.name, models.first()?);
    Some(Item::new(
        Warn,
        format!("{name} still answers with an old version of {}", crate::some_of(&models)),
        format!("a laptop copies the new one on mains, and `pomona pull {first}` on {name} copies it now"),
    ))
}

pub fn of_folder(node: &NodeStatus) -> Option<Item> {
    let name = &node.name;
    let Some(problem) = &node.folder_problem else {
        let models = Vec::from_iter(node.unreadable.iter().map(ToString::to_string));
        let found = format!("{name} cannot read its copy of {}", crate::some_of(&models));
        let remedy =
            "check its disk and the files' permissions, or run `pomona rm` there, and pull the model again";
        return (!models.is_empty()).then(|| Item::new(Warn, found, remedy));
    };
    Some(match problem {
        FolderProblem::Missing { link, target } => Item::new(
            Warn,
            format!("{name} lacks its models: {link} links to {target}, which is not there"),
            "connect its disk, or remove the link",
        ),
        FolderProblem::Unreadable { folder, error } => Item::new(
            Warn,
            format!("{name} cannot read its models in {folder}: {error}"),
            "check the folder's permissions. For an external disk, give `pomona` Full Disk Access in \
             System Settings > Privacy & Security, and restart Pomona there",
        ),
    })
}

pub fn of_unsaved_keys(node: &NodeStatus) -> Option<Item> {
    let (name, error) = (&node.name, node.keys_save_error.as_ref()?);
    Some(Item::new(
        Bad,
        format!("{name} cannot save the API keys ({error}), so after a restart it may admit withdrawn ones"),
        "repair or free its disk before you restart it. It then saves them by itself",
    ))
}

pub fn of_selftest(node: &NodeStatus) -> Option<Item> {
    let (name, SelftestProblem { effect, found }) = (&node.name, node.selftest_problem.as_ref()?);
    let (severity, verdict) = match effect {
        SelftestEffect::BarsAllModels => (Bad, "computes wrongly, and loads no model"),
        SelftestEffect::BarsSomeModels => (Bad, "computes wrongly, and loads no model that uses this block"),
        SelftestEffect::Ignored => (Bad, "computes wrongly, and answers because of `engine.ignore_selftest`"),
        SelftestEffect::Unclear => (Warn, "has not passed its self-test, and still answers"),
    };
    let remedy =
        format!("run `pomona selftest --report pomona-report.json` on {name}, and report it with that file");
    Some(Item::new(severity, format!("{name} {verdict}: {found}"), remedy))
}

pub(super) fn of_denial(denial: &Denial, status: &Status) -> Item {
    let this = status.coordinators.iter().find(|one| one.this);
    let name = this.map_or("the coordinator's machine", |this| this.name.as_str());
    Item::new(if denial.is_total { Bad } else { Warn }, denial.problem(name), denial.remedy())
}

pub(super) fn of_ticket(ticket: &Ticket, status: &Status) -> Item {
    let Ticket { number, reason, text, .. } = ticket;
    let name = status.node(ticket.node).map_or("a removed node", |node| node.name.as_str());
    let problem = format!("ticket {number} on {name} is open: {reason}");
    Item::new(Warn, problem, format!("{text}; `pomona gates close {number}` closes the ticket"))
        .on(ticket.node)
}

pub(super) fn of_certificate(expires_s: u64, now_s: u64) -> Option<Item> {
    let (severity, state) = match expires_s.saturating_sub(now_s) {
        0 => (Bad, "has expired".to_owned()),
        left_s if left_s < CERTIFICATE_LOW.as_secs() => {
            (Warn, format!("expires in {} h", left_s.div_ceil(3600)))
        }
        _ => return None,
    };
    Some(Item::new(
        severity,
        format!("the TLS certificate of the coordinator's endpoint {state}"),
        "replace the files of `tls.certificate` and `tls.key`",
    ))
}
