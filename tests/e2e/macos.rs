//! The branches for macOS, against the stand-ins of `tests/macos`. The guide's Mac form has those that need a network.

use std::fs;

use pomona_rig::sensors;
use pomona_tests::macos::Mac;
use pomona_tests::{Machine, SOON, eventually, get_from, send};
use serde_json::Value;

const NODE: &str = "system/dev.pomona.node";

fn on(mac: &Mac) -> Machine {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE", "echo");
    mac.attach(&mut machine);
    machine
}

/// Returns all that a command printed. It must succeed.
fn run(machine: &Machine, arguments: &[&str]) -> String {
    let output = machine.command(arguments).env_remove("SUDO_USER").output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn pid(mac: &Mac, daemon: &str) -> Option<u32> {
    let (_, printed) = mac.run(&format!("launchctl print {daemon}"));
    printed.lines().find_map(|line| line.trim().strip_prefix("pid = ")?.parse().ok())
}

fn own_node(machine: &Machine) -> Value {
    let (_, nodes, _) = machine.pomona(&["--json", "nodes"]);
    serde_json::from_str::<Value>(&nodes).unwrap_or_default().get(0).cloned().unwrap_or_default()
}

#[test]
fn daemons_return_after_a_kill_and_a_restart_but_not_after_down() {
    let mac = Mac::new();
    let machine = on(&mac);
    let is_up =
        || [machine.node, machine.coordinator].iter().all(|&port| get_from(port, "/healthz").0 == 200);
    // The second time, launchd still has the daemons.
    for _ in 0..2 {
        run(&machine, &["up", "--service"]);
        assert!(is_up());
    }
    assert!(run(&machine, &["logs", "node"]).contains("node is up"));

    let killed = pid(&mac, NODE).unwrap();
    send("KILL", killed);
    eventually("launchd restarts the node", SOON, || {
        pid(&mac, NODE).is_some_and(|pid| pid != killed) && is_up()
    });

    run(&machine, &["down"]);
    eventually("the node has ended", SOON, || pid(&mac, NODE).is_none());
    assert!(run(&machine, &["logs", "node"]).contains("node is up"));
    assert!(pid(&mac, NODE).is_none());
    mac.restart();
    eventually("both start with the Mac", SOON, is_up);

    run(&machine, &["uninstall", "--yes"]);
    assert_eq!(fs::read_dir(mac.path("Library/LaunchDaemons")).unwrap().count(), 0);
    eventually("launchd has let go", SOON, || !mac.run(&format!("launchctl print {NODE}")).0);
}

#[test]
#[cfg(any(target_os = "linux", clippy))]
fn a_daemons_engine_gets_the_mlx_and_agx_variables_until_they_are_removed() {
    let mac = Mac::new();
    let machine = on(&mac);
    // An engine starts only for a model.
    machine.pull_model();
    let install = |variables: &[(&str, &str)]| {
        let mut command = machine.command(&["up", "--service"]);
        let output = command.env_remove("SUDO_USER").envs(variables.iter().copied()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let engine_has = |assignment: &str| {
        let read = || {
            let engine = *pomona_rig::resources::engines(pid(&mac, NODE)?).ok()?.first()?;
            fs::read(format!("/proc/{engine}/environ")).ok().filter(|bytes| !bytes.is_empty())
        };
        let mut environment = None;
        eventually("an engine runs", SOON, || {
            environment = read();
            environment.is_some()
        });
        environment.unwrap().split(|byte| *byte == 0).any(|entry| entry == assignment.as_bytes())
    };
    let text = "\"a\" <b> & 5 %\nc\rd";

    install(&[("MLX_MAX_OPS_PER_BUFFER", "400"), ("AGX_TEXT", text)]);
    assert!(engine_has("MLX_MAX_OPS_PER_BUFFER=400"));

    install(&[("MLX_MAX_OPS_PER_BUFFER", "")]);
    assert!(engine_has(&format!("AGX_TEXT={text}")));
    assert!(!engine_has("MLX_MAX_OPS_PER_BUFFER=400") && !engine_has("MLX_MAX_OPS_PER_BUFFER="));
}

#[test]
fn the_advice_for_a_stopped_coordinator_starts_its_daemon() {
    let mac = Mac::new();
    let machine = on(&mac);
    run(&machine, &["coordinator", "install-service"]);
    eventually("it leads", SOON, || machine.pomona(&["status"]).0);
    run(&machine, &["down"]);
    eventually("it has ended", SOON, || pid(&mac, "system/dev.pomona.coordinator").is_none());
    let (_, _, errors) = machine.pomona(&["status"]);
    let advice = errors.split('`').find(|words| words.starts_with("sudo launchctl")).expect(&errors);
    assert!(mac.run(advice).0);
    eventually("it leads again", SOON, || machine.pomona(&["status"]).0);
    run(&machine, &["coordinator", "uninstall-service"]);
    eventually("it has stopped", SOON, || !machine.pomona(&["status"]).0);
}

#[test]
fn pmset_and_ioreg_tell_a_laptop_its_supply_and_its_lock() {
    let mac = Mac::new();
    mac.set("logins", "unlocked locked");
    mac.set("battery", "64");
    mac.set("supply", "Battery Power");
    let mut machine = on(&mac);
    machine.script_sensors(&sensors::readings_beside_stand_ins(&serde_json::json!({})));
    machine.start_up("echo");
    eventually("the battery is reported", SOON, || {
        let conditions = own_node(&machine)["report"]["machine"]["conditions"].clone();
        let has = |name: &str, value: &str| conditions[name].to_string().to_lowercase().contains(value);
        has("battery", "64") && has("supply", "battery") && has("activity", "3600")
    });
    let node = own_node(&machine);
    assert_eq!(node["role"], "laptop");
    let locked = node["report"]["machine"]["conditions"]["activity"]["locked"].to_string();
    assert!(locked.contains("false"), "a login behind the console locks nothing: {locked}");
}

#[test]
fn failing_tools_cost_one_warning_each_and_no_start() {
    let mac = Mac::new();
    mac.break_tool("pmset");
    mac.break_tool("ioreg");
    let mut machine = on(&mac);
    machine.start_up("echo");
    let warnings = |tool: &str| {
        machine.log().lines().filter(|line| line.contains("WARN") && line.contains(tool)).count()
    };
    eventually("both are named", SOON, || warnings("pmset") > 0 && warnings("ioreg") > 0);
    let sequence = || own_node(&machine)["report"]["sequence"].as_u64();
    eventually("the node reports", SOON, || sequence().is_some());
    let first = sequence().unwrap();
    eventually("further reports follow", SOON, || sequence() > Some(first + 1));
    assert_eq!((warnings("pmset"), warnings("ioreg")), (1, 1), "{}", machine.log());
}

/// Every other test relies on this to leave an installed Pomona alone.
#[test]
fn service_files_of_a_test_lie_in_its_own_folder() {
    let machine = Machine::empty();
    let printed = run(&machine, &["node", "install-service", "--print"]);
    let path = printed.lines().next().unwrap().trim_start_matches("# ");
    assert!(path.starts_with(machine.state.path().to_str().unwrap()), "{path}");
}
