//! Checks that `doctor` warns exactly when something is wrong.

use serde_json::Value;

use crate::engine::Engine;
use crate::expected::{Expected, Part, Status};
use crate::failure::{Outcome, wait_for};
use crate::isolation;
use crate::step::{MODELS, machine_name};
use crate::world::World;

const NAMES: &str = "doctor names what is wrong";
/// Warnings about the computer that runs the test, and about the way in which the test starts its machines.
const OF_THE_HOST: [&str; 8] = [
    "service: ",
    "sleep: ",
    "listen backlog: ",
    "state folder: other users",
    "it listens on loopback",
    "gave no result within",
    " ms from coordinator",
    "a laptop",
];
/// Other tests take the cores from a real engine. An echo engine's speed is set by timers.
const SLOW: &str = "is slow: its engine runs at";
/// The start of a warning about free space.
pub(crate) const DISK: &str = "disk: ";

/// The machines take turns, since asking all would take too long.
pub(crate) fn warns_exactly(world: &World, expected: &Expected) -> Outcome {
    let coordinator = expected.present(|part| part == Part::Coordinator)[0];
    if let Some(away) = expected.away {
        // A node that was stopped, and a laptop that sleeps, are no problem.
        let is_lost = world.frozen.is_some() && expected.machines[&away] == Part::Rack;
        if is_lost || (expected.is_coordinator(away) && expected.coordinator_count() > 2) {
            names(world, coordinator, &[&machine_name(away)])?;
        }
    }
    let machines = expected.present(|_| true);
    let machine = machines[world.step_count % machines.len()];
    let is_of_host_disk = |warning: &str| warning.starts_with(DISK) && !world.has_own_disk(machine);
    let is_of_host_cores = |warning: &str| warning.contains(SLOW) && world.engine == Engine::Real;
    wait(world, machine, "doctor warns of nothing else", |warnings| {
        warnings.iter().all(|warning| {
            is_of_host_disk(warning) || is_of_host_cores(warning) || is_explained(expected, warning)
        })
    })
}

/// Waits for a warning with one of these phrases.
pub(crate) fn names(world: &World, machine: usize, phrases: &[&str]) -> Outcome {
    wait(world, machine, NAMES, |warnings| {
        warnings.iter().any(|warning| phrases.iter().any(|phrase| warning.contains(phrase)))
    })
}

fn wait(world: &World, machine: usize, check: &'static str, holds: impl Fn(&[String]) -> bool) -> Outcome {
    // Beside a real engine, `doctor` would look for other servers on the host's ports.
    if world.engine == Engine::Real && !isolation::is_isolated() {
        return Ok(());
    }
    wait_for(check, || {
        let warnings = warnings(&world.query(machine, "doctor")?);
        if holds(&warnings) { Ok(()) } else { Err(format!("on {}: {warnings:#?}", machine_name(machine))) }
    })
}

/// The findings that are not `ok`, as `WHAT: FOUND`.
fn warnings(findings: &Value) -> Vec<String> {
    let problems = findings.as_array().unwrap().iter().filter(|one| one["level"] != "ok");
    let text = |one: &Value| format!("{}: {}", one["what"].as_str().unwrap(), one["found"].as_str().unwrap());
    let is_of_cluster = |warning: &String| !OF_THE_HOST.iter().any(|words| warning.contains(words));
    problems.map(text).filter(is_of_cluster).collect()
}

/// Whether the steps so far have caused what a warning says.
fn is_explained(expected: &Expected, warning: &str) -> bool {
    let is_about_away = expected.away.is_some_and(|away| {
        let is_unreachable = expected.is_coordinator(away) && warning.contains("is unreachable");
        is_unreachable || warning.contains(&format!("{} is ", machine_name(away)))
    });
    let is_about_model = (0..MODELS.len()).any(|model| {
        let may_lack = expected.models[model].status != Status::Absent && !expected.must_answer(model);
        may_lack && warning.contains(MODELS[model])
    });
    is_about_away || is_about_model || (expected.drained.is_some() && warning.contains("the last copy of"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_needs_its_cause() {
        let mut expected = Expected::founded();
        expected.machines.insert(1, Part::Rack);
        let warnings =
            ["node: m1 is lost: no sign", "node: m0 is lost: no sign", "models: alpha cannot answer"];
        let explained = |expected: &Expected| warnings.map(|warning| is_explained(expected, warning));
        assert_eq!(explained(&expected), [false; 3]);
        expected.away = Some(1);
        assert_eq!(explained(&expected), [true, false, false]);
        expected.models[0].source = 1;
        assert_eq!(explained(&expected), [true, false, true]);
    }
}
