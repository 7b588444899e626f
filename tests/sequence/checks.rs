//! The checks after every step.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::expected::{Expected, Part};
use crate::failure::{Outcome, wait_for};
use crate::step::{key_name, machine_name};
use crate::world::World;
use crate::{chats, doctor, jobs};

pub(crate) fn all(world: &World, expected: &Expected) -> Outcome {
    chats::models_answer(world, expected)?;
    only_valid_secrets_open(world, expected)?;
    jobs::are_reachable(world, expected)?;
    state_is_as_expected(world, expected)?;
    if let Some(vision) = &world.vision {
        vision.answers_as_uncached(world, expected)?;
    }
    doctor::warns_exactly(world, expected)
}

fn only_valid_secrets_open(world: &World, expected: &Expected) -> Outcome {
    for endpoint in world.endpoints(expected, &expected.team()) {
        for (number, secret) in world.secrets.iter().enumerate() {
            let is_valid = expected.keys.values().any(|key| key.secret == number);
            let wanted: u16 = if is_valid { 200 } else { 401 };
            wait_for("exactly the valid keys open", || {
                let (status, _) = endpoint.client(secret).call("GET", "/v1/models", &Value::Null);
                if status != wanted {
                    return Err(format!("{endpoint} answers {status} to secret {number}, not {wanted}"));
                }
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Waits until every coordinator has the expected members and keys, and knows a leader.
pub(crate) fn state_is_as_expected(world: &World, expected: &Expected) -> Outcome {
    for machine in expected.present(|part| part == Part::Coordinator) {
        let wait = |check: &'static str, route: &str, list: &str, compare: Comparison| {
            wait_for(check, || {
                let compared = rows(world, machine, route, list).and_then(|rows| compare(expected, &rows));
                compared.map_err(|detail| format!("on {}: {detail}", machine_name(machine)))
            })
        };
        wait("the coordinators have a leader", "coordinators", "coordinators", compare_coordinators)?;
        wait("the nodes are as expected", "status", "nodes", compare_nodes)?;
        wait("the keys are as expected", "keys", "keys", compare_keys)?;
    }
    Ok(())
}

type Comparison = fn(&Expected, &[Value]) -> Result<(), String>;

/// Uses the admin socket, which costs less than a command.
pub(crate) fn rows(world: &World, machine: usize, route: &str, list: &str) -> Result<Vec<Value>, String> {
    let response = world.machines[machine].admin("GET", &format!("/admin/v1/{route}"), &Value::Null);
    let rows = match &response {
        Ok((200, body)) => body.get(list).unwrap_or(body).as_array(),
        _ => None,
    };
    rows.cloned().ok_or_else(|| format!("{response:?}"))
}

fn compare_coordinators(expected: &Expected, rows: &[Value]) -> Result<(), String> {
    let away = expected.away.map(machine_name);
    let mut is_settled = rows.len() == expected.coordinator_count();
    let mut has_leader = false;
    let leads_here = rows.iter().any(|row| row["this"] == true && row["leads"] == true);
    for row in rows {
        let is_present = row["name"].as_str() != away.as_deref();
        // The second of two is a learner, and only the leader knows its progress.
        let is_learner = rows.len() == 2 && (!leads_here || row["behind"].is_u64());
        is_settled &= row["connected"] == is_present && (row["votes"] == true || is_learner);
        has_leader |= is_present && row["leads"] == true;
    }
    if !is_settled || !has_leader {
        return Err(Value::from(rows.to_vec()).to_string());
    }
    Ok(())
}

fn compare_nodes(expected: &Expected, rows: &[Value]) -> Result<(), String> {
    let mut wanted = Vec::new();
    for &machine in expected.machines.keys() {
        let is_connected = expected.away != Some(machine);
        wanted.push((machine_name(machine), is_connected, expected.drained == Some(machine)));
    }
    let mut listed = Vec::new();
    for row in rows {
        listed.push((name_of(row), row["connected"] == true, row["availability"] != "Open"));
    }
    wanted.sort();
    listed.sort();
    if listed != wanted {
        return Err(format!("name, connected and drained are {listed:?}, not {wanted:?}"));
    }
    Ok(())
}

fn compare_keys(expected: &Expected, rows: &[Value]) -> Result<(), String> {
    let listed: BTreeMap<_, _> = rows.iter().map(|row| (name_of(row), &row["terms"]["limits"])).collect();
    let mut is_equal = listed.len() == expected.keys.len();
    for (&number, key) in &expected.keys {
        let (limit, value) = key.limit;
        let limits = listed.get(&key_name(number));
        is_equal &= limits.is_some_and(|limits| limits[limit] == value);
    }
    if !is_equal {
        return Err(format!("{listed:?}, not {:?}", expected.keys));
    }
    Ok(())
}

fn name_of(row: &Value) -> String {
    row["name"].as_str().unwrap_or_default().to_owned()
}
