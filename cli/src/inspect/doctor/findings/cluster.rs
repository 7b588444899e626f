//! Findings about the way to the coordinators, and about the cluster that they report.

use std::time::Duration;

use pomona_admin::attention::{Item, clocks, cluster as rules, team_endpoint};
use pomona_admin::coordinators::CoordinatorStatus;
use pomona_admin::status::Status;
use pomona_common::MachineRole;

use super::{CLUSTER, COORDINATOR_HERE, Finding, Level, finding, good};
use crate::inspect::doctor::facts::{Facts, Unreached};

/// A coordinator on the LAN answers sooner.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(30);

pub(super) fn coordinators(facts: &Facts) -> Vec<Finding> {
    let what = "coordinators";
    if let Some(address) = facts.dial_back {
        return vec![dialled(facts, what, address.port())];
    }
    let reachable = facts.coordinators.iter().filter(|(_, reached)| reached.is_ok()).count();
    let mut all: Vec<Finding> = facts
        .coordinators
        .iter()
        .map(|(address, reached)| match reached {
            // On loopback only a busy processor is slow.
            Ok(round_trip) if *round_trip > SLOW_ROUND_TRIP && !address.ip().is_loopback() => finding(
                Level::Warning,
                what,
                format!("{address} is {} ms away", round_trip.as_millis()),
                "check whether the traffic goes over Wi-Fi or a VPN instead of a cable",
            ),
            Ok(round_trip) => {
                good(what, format!("{address} in {:.1} ms", round_trip.as_secs_f64() * 1e3))
            }
            Err(Unreached { why, clocks_differ: true }) => {
                let level = if reachable > 0 { Level::Warning } else { Level::Bad };
                finding(level, "clock", why.clone(), clocks::SET_CLOCK)
            }
            Err(_) if facts.reaches_all || reaches_all_listed(facts) => {
                good(what, format!("{address} does not answer, but other addresses reach every coordinator"))
            }
            Err(Unreached { why, .. }) => {
                // The node works as long as another one is reachable, and a laptop works alone too.
                let level = if reachable > 0 || is_laptop_away(facts) { Level::Warning } else { Level::Bad };
                let advice = if facts.macos {
                    "check that it runs and listens on the network (`pomona listen` there), that no firewall drops UDP, and that System Settings > Privacy & Security > Local Network allows this program"
                } else {
                    "check that it runs and listens on the network (`pomona listen` there), and that no firewall drops UDP"
                };
                finding(level, what, format!("{address} is unreachable: {why}"), advice)
            }
        })
        .collect();
    if facts.node.is_some() && facts.coordinators.is_empty() {
        all.push(finding(
            Level::Warning,
            what,
            "none is known by address",
            "mDNS has to find them; `coordinators` in the configuration names them",
        ));
    }
    all
}

/// A machine keeps the address that it joined at, also after a move, so the cluster's list knows better.
fn reaches_all_listed(facts: &Facts) -> bool {
    let Some(Ok(status)) = &facts.status else {
        return false;
    };
    let is_reached = |one: &CoordinatorStatus| {
        let mut probes = facts.coordinators.iter();
        let has_answered = probes.any(|(address, trip)| one.address == Some(*address) && trip.is_ok());
        has_answered || (facts.is_coordinator && (one.this || one.connected))
    };
    !status.coordinators.is_empty() && status.coordinators.iter().all(is_reached)
}

/// Whether a clock keeps this machine from every coordinator that answers.
pub(super) fn clocks_differ(facts: &Facts) -> bool {
    let failures = || facts.coordinators.iter().map(|(_, reached)| reached.as_ref().err());
    failures().all(|why| why.is_some()) && failures().flatten().any(|why| why.clocks_differ)
}

/// The coordinators' router passes only the node's own port, so its session is the only evidence.
fn dialled(facts: &Facts, what: &'static str, port: u16) -> Finding {
    let found = |state: &str| format!("they dial this machine at UDP port {port}; {state}");
    match &facts.status {
        Some(Ok(_)) => good(what, found("its node is connected")),
        Some(Err(why)) => finding(
            Level::Bad,
            what,
            found(why),
            "let this machine's firewall and its provider's pass that port; if its address has changed, an operator runs `pomona node dial NODE HOST`",
        ),
        None => good(what, found("only a running node can check that")),
    }
}

pub(super) fn discovery(facts: &Facts) -> Option<Finding> {
    let what = "mDNS";
    if !facts.mdns {
        return Some(good(what, "switched off: coordinators are known by address"));
    }
    if facts.is_single_mac() && facts.listens_on_loopback {
        return None;
    }
    if let Some(why) = &facts.multicast_error {
        let advice = "until then, `coordinators` in the configuration names them";
        return Some(finding(Level::Warning, what, why.clone(), advice));
    }
    let seen = facts.sightings.as_ref()?;
    Some(if seen.is_empty() {
        finding(
            Level::Warning,
            what,
            "no coordinator of this cluster is seen on the LAN",
            "nothing is wrong when they are elsewhere, or listen on loopback; guest networks often drop multicast",
        )
    } else {
        let numbers: Vec<String> = seen.iter().map(u64::to_string).collect();
        good(what, format!("coordinators seen: {}", numbers.join(", ")))
    })
}

pub(super) fn cluster(facts: &Facts) -> Vec<Finding> {
    let what = if facts.is_coordinator { COORDINATOR_HERE } else { CLUSTER };
    let mut all = Vec::new();
    if facts.is_coordinator && facts.listens_on_loopback && !facts.is_single_mac() {
        all.push(finding(
            Level::Warning,
            what,
            "it listens on loopback, so other machines cannot reach it",
            "`pomona listen`, unless this machine is the whole cluster",
        ));
    }
    match &facts.status {
        // A removed coordinator's state is out of date. `processes::stopped` has the remedy.
        Some(Ok(status)) if facts.is_coordinator && status.is_of_removed_coordinator() => {}
        Some(Ok(status)) => {
            all.extend(raft(facts, what, status));
            if all.is_empty() {
                let subject = if facts.is_coordinator { "it runs" } else { "a coordinator responds" };
                all.push(good(what, format!("{subject}, and there is a leader")));
            }
            all.extend(only_coordinator(status).filter(|_| !facts.is_single_mac()));
            all.extend(team_endpoint::alone(status).map(|item| of_item("team's endpoint", item)));
            all.extend(models(status));
            all.extend(clocks::wrong(status).map(|item| of_item("clock", item)));
            all.extend(rules::mixed_versions(status).map(|item| of_item("versions", item)));
        }
        // `coordinators` reports it.
        Some(Err(_)) if facts.dial_back.is_some() || clocks_differ(facts) => {}
        Some(Err(why)) if facts.is_unresponsive => {
            let advice = format!("restart it: {}", facts.setup.restart_commands());
            all.push(finding(Level::Bad, what, why.clone(), advice));
        }
        Some(Err(why)) => {
            let advice = if reaches_none(facts) {
                "this machine's own models answer, and it reconnects by itself. If the coordinator's address has changed, run `pomona node connect HOST:PORT`"
            } else {
                "check the coordinator's process with `pomona logs` on its machine, and restart it"
            };
            let (level, advice) = if is_laptop_away(facts) {
                (Level::Warning, format!("away from the cluster this is expected: {advice}"))
            } else {
                (Level::Bad, advice.to_owned())
            };
            all.push(finding(level, what, why.clone(), advice));
        }
        None => {}
    }
    all
}

fn reaches_none(facts: &Facts) -> bool {
    facts.is_plain_node() && facts.coordinators.iter().all(|(_, trip)| trip.is_err())
}

/// Whether this is a person's laptop whose node runs without its cluster. Other Macs are meant to stay connected.
fn is_laptop_away(facts: &Facts) -> bool {
    let is_laptop = facts.is_laptop && facts.own.as_ref().is_some_and(|own| own.role == MachineRole::Laptop);
    is_laptop && reaches_none(facts) && matches!(facts.status, Some(Err(_))) && !facts.is_unresponsive
}

fn of_item(what: &'static str, item: Item) -> Finding {
    finding(item.severity.into(), what, item.problem, item.remedy)
}

fn raft(facts: &Facts, what: &'static str, status: &Status) -> Vec<Finding> {
    let mut all: Vec<_> = rules::coordinators(status).into_iter().map(|item| of_item(what, item)).collect();
    if facts.is_coordinator && facts.is_laptop && status.coordinators.len() > 1 {
        all.push(finding(
            Level::Warning,
            what,
            "a laptop is among the coordinators: when it sleeps, one vote is missing",
            "run `pomona coordinator move` on this machine",
        ));
    }
    all
}

fn only_coordinator(status: &Status) -> Option<Finding> {
    let [only] = &status.coordinators[..] else {
        return None;
    };
    only.laptop.then(|| {
        finding(
            Level::Warning,
            "only coordinator",
            format!("{} is a laptop: while it sleeps or is away, no machine can send work to another", only.name),
            "run `pomona coordinator move` there to hand over to a Mac that stays on, unless the laptop is the whole cluster",
        )
    })
}

pub(super) fn models(status: &Status) -> Vec<Finding> {
    let what = "models";
    if status.restricted {
        return Vec::new();
    }
    if status.is_fresh() {
        return vec![good(what, "none yet: `pomona model pull OWNER/MODEL` adds one")];
    }
    // A model that cannot answer does not make this machine broken.
    let not_ready = rules::not_ready(status).into_iter();
    let not_ready = not_ready.map(|item| finding(Level::Warning, what, item.problem, item.remedy));
    let last_copies = rules::last_copies(status).into_iter();
    not_ready.chain(last_copies.map(|item| of_item(what, item))).collect()
}

#[cfg(test)]
mod tests {
    use pomona_admin::status::NodeStatus;
    use pomona_common::NodeId;

    use super::*;
    use crate::inspect::status::fixtures::node;

    #[test]
    fn only_a_laptop_is_expected_to_be_away_and_what_is_expected_is_not_broken() {
        let unreached = Unreached { why: "no answer".into(), clocks_differ: false };
        for (role, has_battery, level) in [
            (MachineRole::Laptop, true, Level::Warning),
            (MachineRole::Laptop, false, Level::Bad),
            (MachineRole::Rack, true, Level::Bad),
        ] {
            let facts = Facts {
                node: Some(NodeId::from_bits(1)),
                own: Some(NodeStatus { role, ..node("mine", &[]) }),
                is_laptop: has_battery,
                coordinators: vec![(([10, 0, 0, 1], 7712).into(), Err(unreached.clone()))],
                status: Some(Err("no coordinator responds".into())),
                ..Facts::default()
            };
            let found = [coordinators(&facts), cluster(&facts)].concat();
            assert_eq!(found.iter().map(|one| one.level).collect::<Vec<_>>(), [level; 2], "{found:?}");
            let advice = found[1].advice.as_deref().unwrap();
            assert_eq!(advice.contains("expected"), level == Level::Warning, "{advice}");
        }
    }
}
