//! Commands that must be refused, and the check that they change nothing.

use serde_json::{Value, json};

use crate::expected::{Expected, Part};
use crate::failure::{Outcome, fail, wait_for};
use crate::step::{Kind, MODELS, Step, key_name, machine_name};
use crate::world::World;

const UNCHANGED: &str = "a refused command changes nothing";
/// Lists of the replicated state, with the fields that only a command changes.
const LISTS: [(&str, &[&str]); 5] = [
    ("nodes", &["id", "name", "role", "availability", "lease"]),
    ("coordinator list", &["number", "name"]),
    ("key list", &["id", "name", "terms", "expires_s", "grace_until_s"]),
    ("token list", &["id"]),
    ("list", &["name", "digests"]),
];

pub(crate) fn command(expected: &Expected, step: &Step) -> String {
    let commands =
        if step.kind == Kind::Mistake { mistakes(expected, step.at) } else { operators_commands(expected) };
    step.choose(&commands).unwrap()
}

/// Several begin with a valid part, which must not be applied alone.
fn mistakes(expected: &Expected, at: usize) -> Vec<String> {
    let node = machine_name(at);
    let mut commands = vec![
        format!("node evict {node} --yes"),
        "node drain nowhere".to_owned(),
        "coordinator remove 99".to_owned(),
    ];
    for model in expected.wanted_models() {
        let name = MODELS[model];
        commands.push(format!("model remove {name} --node {node} --node nowhere"));
    }
    for &key in expected.keys.keys() {
        let name = key_name(key);
        commands.push(format!("key create {name} --limit rpm=1"));
        commands.push(format!("key change {name} --limit rpm=1 --limit speed=1"));
    }
    for rented in expected.present(|part| part == Part::Rented) {
        commands.push(format!("node evict {}", machine_name(rented)));
    }
    if expected.is_coordinator(at) {
        commands.push("leave".to_owned());
    }
    if !expected.is_coordinator(at) || expected.coordinator_count() == 1 {
        commands.push("coordinator move".to_owned());
    }
    if expected.backup.is_some() {
        commands.push("restore last.backup".to_owned());
    }
    commands
}

fn operators_commands(expected: &Expected) -> Vec<String> {
    let operator = machine_name(expected.present(Part::operates)[0]);
    let mut commands = vec![
        format!("node drain {operator}"),
        "key create another".to_owned(),
        "token create".to_owned(),
        "coordinator add".to_owned(),
    ];
    for model in expected.wanted_models() {
        commands.push(format!("model remove {} --all", MODELS[model]));
    }
    for &key in expected.keys.keys() {
        commands.push(format!("key revoke {}", key_name(key)));
    }
    commands
}

/// Runs a command that must exit with 1, and compares the cluster and the machine's store before and after it.
pub(crate) fn check(world: &mut World, expected: &Expected, at: usize, line: &str) -> Outcome {
    let before = wait_for(UNCHANGED, || Snapshot::take(world, expected, at))?;
    let ended = world.try_run(at, line)?;
    if ended.status != Some(1) {
        let detail = format!("exit status {:?}: {}{}", ended.status, ended.out, ended.errors);
        return fail("the command is refused", detail);
    }
    let after = wait_for(UNCHANGED, || Snapshot::take(world, expected, at))?;
    if before.state != after.state {
        return fail(UNCHANGED, format!("before: {}\nafter: {}", before.state, after.state));
    }
    // The planner may bring the catalogue's version meanwhile.
    let catalogue = before.state["list"].as_array().unwrap();
    let is_known = |model: &Value| before.stored.contains(model) || catalogue.contains(model);
    let is_kept = |model: &Value| after.stored.iter().any(|other| other["name"] == model["name"]);
    if !after.stored.iter().all(is_known) || !before.stored.iter().all(is_kept) {
        let detail = format!("stored before: {}\nafter: {}", json!(before.stored), json!(after.stored));
        return fail(UNCHANGED, detail);
    }
    Ok(())
}

struct Snapshot {
    /// Each of [`LISTS`], by its command.
    state: Value,
    /// The models on the machine that runs the command.
    stored: Vec<Value>,
}

impl Snapshot {
    fn take(world: &World, expected: &Expected, at: usize) -> Result<Self, String> {
        let coordinator = expected.present(|part| part == Part::Coordinator)[0];
        let mut state = json!({});
        for (line, fields) in LISTS {
            state[line] = Value::Array(select(&world.query(coordinator, line)?, fields));
        }
        let stored = select(&world.query(at, "model list")?, &["name", "digests"]);
        Ok(Self { state, stored })
    }
}

fn select(rows: &Value, fields: &[&str]) -> Vec<Value> {
    let mut selected = Vec::new();
    for row in rows.as_array().unwrap() {
        let mut kept = json!({});
        for &field in fields {
            kept[field] = row[field].clone();
        }
        selected.push(kept);
    }
    selected
}
