//! Whether a Mac that sleeps by itself is there when others need it.

use pomona_common::MachineRole;
use pomona_common::machine::awake::Duties;
use pomona_link::coordinator_credentials::RemovalState;

use super::{Finding, Level, finding, good};
use crate::inspect::doctor::facts::{Facts, SleepPrevention};
use crate::terminal::format::counted;

pub(super) fn sleep(facts: &Facts) -> Option<Finding> {
    let what = "sleep";
    let minutes = facts.sleep_minutes.filter(|minutes| *minutes > 0)?;
    let sleeps = format!("this machine sleeps after {} without input", counted(minutes, "minute"));
    let duties = duties(facts);
    let set_power = "`sudo pmset -c sleep 0` keeps it awake on mains".to_owned();
    let (reason, advice) = match (duties.keep_awake(), facts.sleep_prevention) {
        (true, SleepPrevention::Works) => {
            let lid = if facts.is_laptop { ", while its lid is open" } else { "" };
            let found = format!("Pomona keeps this machine awake on mains{lid}");
            // Another finding reports a part that is stopped.
            return should_be_held_awake(facts).then(|| good(what, found));
        }
        (true, SleepPrevention::OnBattery) => {
            ("it runs on a battery", "plug it in: Pomona keeps it awake on mains only".to_owned())
        }
        (true, SleepPrevention::Fails) => ("caffeinate does not hold it awake for Pomona", set_power),
        (true, SleepPrevention::Off) => (
            "node.keep_awake is false",
            "`pomona config set node.keep_awake true`, and restart Pomona".to_owned(),
        ),
        (false, _) if facts.is_laptop => return None,
        (false, _) if !duties.is_shared => {
            return Some(good(what, format!("{sleeps}; no other machine uses it")));
        }
        (false, _) => match facts.own.as_ref().filter(|own| own.role == MachineRole::Laptop) {
            Some(own) => (
                "its role is laptop",
                format!("`pomona node role {} rack` on an operator's machine", own.id.short()),
            ),
            None => ("it does not run as a cluster's node", set_power),
        },
    };
    Some(finding(Level::Warning, what, format!("{sleeps}, because {reason}"), advice))
}

/// Whether the machine would sleep, and a running part has a reason to prevent that.
pub(in crate::inspect::doctor) fn should_be_held_awake(facts: &Facts) -> bool {
    let duties = duties(facts);
    let keeper = if duties.is_coordinator { facts.setup.coordinator } else { facts.setup.node };
    facts.sleep_minutes.is_some_and(|minutes| minutes > 0) && duties.keep_awake() && keeper.is_running
}

fn duties(facts: &Facts) -> Duties {
    let own = facts.own.as_ref();
    let has_others = facts.status.iter().flatten().any(|status| {
        status.coordinators.len() > 1
            || status.nodes.iter().any(|node| Some(node.id) != own.map(|own| own.id))
    });
    let is_open = facts.ports.iter().any(|(_, address, _)| !address.ip().is_loopback());
    Duties {
        role: own.map(|own| own.role),
        is_coordinator: facts.is_coordinator && facts.removal != RemovalState::Removed,
        is_shared: facts.is_plain_node() || has_others || is_open,
        has_work: false,
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::status::{NodeStatus, Status};
    use pomona_common::NodeId;

    use super::*;
    use crate::host::start::{PartState, Setup};

    fn node(id: u128, role: MachineRole) -> NodeStatus {
        NodeStatus::without_session(NodeId::from_bits(id), "mac".to_owned(), role)
    }

    fn member(role: MachineRole) -> Facts {
        let own = node(1, role);
        let running = PartState { is_running: true, ..PartState::default() };
        let setup = Setup { coordinator: running, node: running, ..Setup::default() };
        Facts { sleep_minutes: Some(1), node: Some(own.id), own: Some(own), setup, ..Facts::default() }
    }

    fn founder(machines: u128) -> Facts {
        let nodes = (1..=machines).map(|id| node(id, MachineRole::Laptop)).collect();
        let status = Some(Ok(Status { nodes, ..Status::default() }));
        Facts { node: None, is_coordinator: true, status, ..member(MachineRole::Laptop) }
    }

    #[test]
    fn sleep_is_a_warning_only_where_others_lose_the_machine() {
        use SleepPrevention::{Fails, Off, OnBattery};
        let rack = member(MachineRole::Rack);
        for (facts, expected) in [
            (rack.clone(), Some((Level::Good, "keeps this machine awake"))),
            (member(MachineRole::Rented), Some((Level::Good, "keeps this machine awake"))),
            (Facts { is_laptop: true, ..founder(2) }, Some((Level::Good, "while its lid is open"))),
            (Facts { sleep_prevention: OnBattery, ..founder(2) }, Some((Level::Warning, "on a battery"))),
            (Facts { setup: Setup::default(), ..rack.clone() }, None),
            (Facts { setup: Setup { coordinator: PartState::default(), ..rack.setup }, ..founder(2) }, None),
            (founder(1), Some((Level::Good, "no other machine"))),
            (Facts { sleep_prevention: Off, ..founder(1) }, Some((Level::Good, "no other machine"))),
            (Facts { sleep_prevention: Off, ..founder(2) }, Some((Level::Warning, "node.keep_awake"))),
            (Facts { sleep_prevention: Fails, ..rack.clone() }, Some((Level::Warning, "caffeinate"))),
            (member(MachineRole::Laptop), Some((Level::Warning, "role is laptop"))),
            (Facts { is_laptop: true, ..member(MachineRole::Laptop) }, None),
            (Facts { sleep_minutes: Some(0), sleep_prevention: Off, ..rack }, None),
        ] {
            let found = sleep(&facts);
            assert_eq!(found.as_ref().map(|one| one.level), expected.map(|(level, _)| level), "{found:?}");
            if let Some((found, (_, words))) = found.zip(expected) {
                assert!(found.found.contains(words), "{found:?}");
            }
        }
    }
}
