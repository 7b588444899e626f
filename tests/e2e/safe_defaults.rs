//! Default settings leak nothing: not to the network, other accounts, colleagues or rented Macs, and not after a restore.

mod caches;
mod endpoints;
mod imports;
mod withdrawals;

use pomona_tests::{Machine, SOON, eventually};

/// Both streams of a command, on one line.
fn printed(machine: &Machine, arguments: &[&str]) -> String {
    let (_, out, errors) = machine.pomona(arguments);
    (out + &errors).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Runs the first command in backticks after `anchor`, and returns what it prints.
fn follow(machine: &Machine, text: &str, anchor: &str) -> String {
    let (_, rest) = text.split_once(anchor).unwrap_or_else(|| panic!("no {anchor:?} in {text}"));
    let command = rest.split('`').nth(1).and_then(|command| command.strip_prefix("pomona ")).unwrap();
    let (is_done, out, errors) = machine.pomona(&Vec::from_iter(command.split(' ')));
    assert!(is_done, "{command}: {errors}");
    out + &errors
}

fn office() -> Machine {
    let mut office = Machine::empty();
    office.start_coordinator();
    eventually("it leads", SOON, || office.json(&["status"])["raft"]["leads"] == true);
    office
}

fn wait_until_connected(office: &Machine, name: &str, is_connected: bool) {
    eventually(&format!("the connection of {name} is {is_connected}"), SOON, || {
        let nodes = office.json(&["nodes"]);
        nodes.as_array().unwrap().iter().any(|node| node["name"] == name && node["connected"] == is_connected)
    });
}

fn admit(mut member: Machine, office: &Machine, (name, role): (&str, &str), engine: &str) -> Machine {
    member.join(office, &["token", "create", "--name", name, "--role", role]);
    member.start_node(engine);
    wait_until_connected(office, name, true);
    member
}
