//! The coordinators' replicas: the loss of one, and their comparison.

use pomona_tests::databases::{Loss, refused_start};
use serde_json::Value;

use crate::checks;
use crate::expected::{Expected, Part};
use crate::failure::{Outcome, fail, wait_for};
use crate::step::{Step, machine_name};
use crate::world::World;

/// Routes with their lists, and the fields of a row that come from the replicated state alone.
const LISTS: [(&str, &str, &[&str]); 4] = [
    ("keys", "keys", &["id", "name", "terms", "expires_s"]),
    ("operators", "grants", &["name", "node"]),
    ("status", "nodes", &["id", "name", "role", "approved", "key"]),
    ("coordinators", "coordinators", &["number", "name", "votes", "differs_in"]),
];

/// With three coordinators, the backup lacks a revocation.
pub(crate) fn lose_databases(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let machine = step.subject;
    let mut others = expected.present(|part| part == Part::Coordinator);
    others.retain(|&other| other != machine);
    let key = world.run_for(machine, "key create outdated", "key")?;
    if others.len() < 2 {
        world.run(machine, "key revoke outdated")?;
    }

    world.kill_with_engine(machine);
    world.run(machine, "backup before-the-loss.backup")?;
    if others.len() == 2 {
        wait_for("the others elect a leader", || world.query(others[0], "key list"))?;
        world.run(others[0], "key revoke outdated")?;
    }

    let loss = step.choose(&Loss::ALL).unwrap();
    world.note(machine, &format!("its databases are lost: {loss:?}"));
    loss.inflict(&world.machines[machine]);
    let error = refused_start(&mut world.machines[machine]);
    if !error.contains("pomona restore FILE")
        || world.try_run(machine, "coordinator recover --yes")?.status == Some(0)
    {
        return fail("lost databases are restored, and not recovered", error);
    }

    world.run(machine, "restore before-the-loss.backup")?;
    world.start(expected, machine);
    for endpoint in world.endpoints(expected, &expected.team()) {
        wait_for("a revoked key stays revoked", || {
            match endpoint.client(&key).call("GET", "/v1/models", &Value::Null) {
                (401, _) => Ok(()),
                (status, _) => Err(format!("{endpoint} answers {status}")),
            }
        })?;
    }
    checks::state_is_as_expected(world, expected)?;
    grant_again(world, expected, machine)
}

/// The restore of an only coordinator ends every grant. Follows the remedy that it logs for each.
pub(crate) fn grant_again(world: &mut World, expected: &Expected, coordinator: usize) -> Outcome {
    if expected.coordinator_count() > 1 {
        return Ok(());
    }
    wait_for("the restore ends the grants", || {
        let grants = checks::rows(world, coordinator, "operators", "grants")?;
        if grants.is_empty() { Ok(()) } else { Err(format!("{grants:?} still hold")) }
    })?;
    for (&machine, _) in expected.machines.iter().filter(|(_, part)| **part == Part::Operator) {
        world.run(coordinator, &format!("operator add ada --node {}", machine_name(machine)))?;
    }
    Ok(())
}

/// Waits until all coordinators list the same keys, grants and members.
pub(crate) fn are_equal(world: &World, expected: &Expected) -> Outcome {
    let coordinators = expected.present(|part| part == Part::Coordinator);

    wait_for("the replicas are equal", || {
        let first = listed(world, coordinators[0])?;
        for &machine in &coordinators[1..] {
            let other = listed(world, machine)?;
            if other != first {
                return Err(format!(
                    "{} has {other:?}, and the first coordinator {first:?}",
                    machine_name(machine)
                ));
            }
        }
        Ok(())
    })
}

fn listed(world: &World, machine: usize) -> Result<Vec<String>, String> {
    let mut cells = Vec::new();
    for (route, list, fields) in LISTS {
        for row in checks::rows(world, machine, route, list)? {
            cells.extend(fields.iter().map(|field| format!("{list}.{field}={}", row[field])));
        }
    }
    Ok(cells)
}
