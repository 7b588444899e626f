//! Several coordinators: they take each other in, go on without each other, and issue
//! certificates without the one that founded the cluster.

use std::io::{BufRead, BufReader};

use pomona_tests::lan::Lan;
use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, installed, post_to};
use serde_json::{Value, json};

/// A coordinator that has founded a cluster.
pub(crate) fn founder() -> Machine {
    found(Machine::empty())
}

/// See [`Machine::admit_guests`].
pub(crate) fn open_founder() -> Machine {
    let mut machine = Machine::empty();
    machine.admit_guests();
    found(machine)
}

fn found(mut machine: Machine) -> Machine {
    machine.start_coordinator();
    eventually("the founder leads", SOON, || leads(&machine));
    machine
}

pub(crate) fn leads(machine: &Machine) -> bool {
    let (ok, out, _) = machine.pomona(&["--json", "status"]);
    let status: Value = serde_json::from_str(&out).unwrap_or_default();
    ok && status["raft"]["leads"] == true
}

pub(crate) fn add_coordinator(at: &Machine) -> Machine {
    let mut machine = Machine::empty();
    machine.join(at, &["coordinator", "add"]);
    machine.start_coordinator();
    machine
}

/// Numbers of the coordinators that vote, as this one sees it.
pub(crate) fn voters(at: &Machine) -> Vec<u64> {
    let (_, out, _) = at.pomona(&["--json", "coordinator", "list"]);
    let listed: Value = serde_json::from_str(&out).unwrap_or_default();
    let records = listed.as_array().cloned().unwrap_or_default();
    let voting = records.iter().filter(|record| record["votes"] == true);
    voting.filter_map(|record| record["number"].as_u64()).collect()
}

pub(crate) fn three() -> [Machine; 3] {
    let first = founder();
    let second = add_coordinator(&first);
    let third = add_coordinator(&first);
    for machine in [&first, &second, &third] {
        eventually("all three vote", SOON, || voters(machine) == [1, 2, 3]);
    }
    [first, second, third]
}

fn answers(machine: &Machine) -> bool {
    post_to(machine.coordinator, "/v1/chat/completions", &greedy("Hi", 3)).0 == 200
}

#[test]
fn cluster_survives_losing_its_founding_coordinator() {
    let [mut first, mut second, mut third] = three();
    let mut node = Machine::empty();
    node.pull_model();
    node.join(&second, &["token", "create", "--name", "mini"]);
    node.start_node("echo");
    for machine in [&first, &second, &third] {
        eventually("every coordinator answers", SOON, || answers(machine));
    }

    assert!(first.pomona(&["knobs", "set", "batch.window_ms=60"]).0);
    first.kill();
    assert!(answers(&second) && answers(&third), "answers stop with the leader");
    let renamed = second.pomona(&["node", "rename", "mini", "mini-1"]);
    assert!(renamed.0, "{}", renamed.2);
    assert!(third.pomona(&["node", "rename", "mini-1", "mini-2"]).0);
    let knobs = &third.json(&["knobs", "show"])["knobs"];
    assert_eq!(knobs["batch"]["window_ms"], 60, "what was agreed on outlives the leader");
    let mut late = Machine::empty();
    late.join(&third, &["token", "create", "--name", "late"]);
    late.start_node("none");
    eventually("who joined without the founder serves", SOON, || {
        let nodes = second.json(&["nodes"]);
        let late = nodes.as_array().unwrap().iter().find(|node| node["name"] == "late").cloned();
        late.is_some_and(|late| late["connected"] == true)
    });

    // For good: it is removed, and does not come back.
    let (ok, _, errors) = second.pomona(&["coordinator", "remove", "1"]);
    assert!(ok && errors.contains("lack the usage records that only coordinator 1 had"), "{errors}");
    assert!(!errors.contains("Copying its usage records"), "the removal has waited: {errors}");
    eventually("the dead one votes no more", SOON, || voters(&third) == [2, 3]);
    first.start_coordinator();
    // The founder was down when it was removed, and learns that from the others.
    eventually("the removed one can change nothing", SOON, || {
        let (ok, _, errors) = first.pomona(&["token", "create"]);
        assert!(!ok, "a removed coordinator made a token");
        errors.contains("was removed from the cluster")
    });
    first.stop();
    assert!(answers(&second) && answers(&third));

    // Without a majority there are answers, and no changes.
    third.kill();
    let refused = second.pomona(&["node", "rename", "mini-2", "mini-3"]);
    assert!(!refused.0);
    assert!(refused.2.contains("no quorum"), "{}", refused.2);
    assert!(answers(&second), "a coordinator without quorum stops answering");
    third.start_coordinator();
    eventually("changes are possible again", SOON, || {
        second.pomona(&["node", "rename", "mini-2", "mini-3"]).0
    });
    nothing_goes_to_a_cloud_without_a_majority(&mut second, &mut third);
}

/// An approved cloud at an address that never answers is not even tried then.
fn nothing_goes_to_a_cloud_without_a_majority(one: &mut Machine, other: &mut Machine) {
    one.kill();
    one.configure(&format!(
        "[cloud.away]\nurl = \"http://127.0.0.1:1/v1\"\nmodels.{MODEL} = {{ name = \"a\", input = 0, output = 0 }}\n"
    ));
    one.start_coordinator();
    let approve = ["cloud", "approve", "away", "--days", "1", "--money", "1", "--tokens", "1M"];
    eventually("it is approved", SOON, || one.pomona(&approve).0);
    assert!(one.pomona(&["fallback", "set", "batch=rack,cloud:away"]).0);
    let mut batch = greedy("Hi", 3);
    batch["model"] = format!("{MODEL}:batch").into();
    let reports = |what: &str| {
        let (status, body) = post_to(one.coordinator, "/v1/chat/completions", &batch);
        status == 503 && body.to_string().contains(what)
    };
    eventually("it is tried", SOON, || reports("cloud:away: cannot connect"));
    other.kill();
    assert!(reports("cloud requests need a quorum of coordinators"));
}

#[test]
fn cluster_migrates_off_its_founding_machine() {
    let mut first = founder();
    let alone = first.pomona(&["coordinator", "move"]);
    assert!(!alone.0 && alone.2.contains("coordinator add"), "{}", alone.2);
    // A log longer than the commands that are remembered.
    for _ in 0..150 {
        let (_, made) = first.admin("POST", "/admin/v1/tokens", &json!({})).unwrap();
        let path = format!("/admin/v1/tokens/{}", made["id"].as_str().unwrap());
        assert_eq!(first.admin("DELETE", &path, &Value::Null).unwrap().0, 200);
    }
    let second = add_coordinator(&first);
    eventually("the second one has everything", SOON, || {
        let listed = first.json(&["coordinator", "list"]);
        listed[1]["behind"] == 0 && listed[1]["votes"] == false
    });
    let moved = first.pomona(&["coordinator", "move"]);
    assert!(moved.0 && !moved.2.contains("reports lack"), "{}", moved.2);
    first.stop();
    eventually("the second one leads", SOON, || leads(&second));
    assert_eq!(voters(&second), [2]);
    assert!(second.pomona(&["token", "create"]).0);

    first.start_up("echo");
    eventually("the machine is a plain node", SOON, || voters(&first) == [2]);
    assert!(!first.path("cluster").exists() && !first.pomona(&["token", "create"]).0);
    let node = first.node_id();
    eventually("it can be given a grant", SOON, || {
        second.pomona(&["operator", "add", "lead", "--node", &node]).0
    });
    assert!(first.pomona(&["token", "create"]).0);
    first.stop();
    assert_eq!(first.join(&second, &["coordinator", "add"])["number"], 3);
}

#[test]
#[ignore = "needs network namespaces"]
fn move_carries_the_endpoint_that_other_machines_reach() {
    let mut lan = Lan::new();
    let names = ["10.77.0.10", "10.77.0.11"].map(|address| lan.host(address));
    let [mut laptop, mut mini] = names.map(|name| Machine::on_lan(&name));
    laptop.start_up("echo");
    eventually("its node is there", SOON, || {
        leads(&laptop) && laptop.json(&["status"])["nodes"][0]["connected"] == true
    });
    laptop.json(&["key", "create", "team"]);
    laptop.json(&["listen", "--http", "--tls"]);
    let token = laptop.json(&["coordinator", "add"])["token"].clone();
    mini.json(&["join", token.as_str().unwrap(), "--coordinator", "10.77.0.10:7712"]);
    mini.start_coordinator();
    let mut said = String::new();
    eventually("it moves", SOON, || {
        let (ok, out, _) = laptop.pomona(&["coordinator", "move"]);
        said = out;
        ok
    });
    laptop.stop();
    mini.stop();
    mini.start_coordinator();
    eventually("the successor leads", SOON, || leads(&mini));
    let url = "https://10.77.0.11:7711/v1";
    assert!(said.contains(url), "{said}");
    assert_eq!(mini.json(&["status"])["team"]["url"], url);
    laptop.start_up("echo");
    eventually("the laptop operates the cluster", SOON, || laptop.pomona(&["key", "create", "second"]).0);
}

#[test]
fn cluster_reforms_after_a_full_restart() {
    let mut machines = three();
    let cluster = machines[0].json(&["status"])["cluster"].clone();
    assert!(machines[1].pomona(&["token", "create", "--name", "kept"]).0);
    for machine in &mut machines {
        machine.kill();
    }
    for machine in &mut machines {
        machine.spawn_with(&["coordinator"], "none");
    }
    eventually("all are back", SOON, || {
        machines.iter().all(|machine| machine.pomona(&["status"]).0) && machines.iter().any(leads)
    });
    for machine in &machines {
        assert_eq!(machine.json(&["status"])["cluster"], cluster);
        assert_eq!(machine.json(&["token", "list"])[0]["name"], "kept");
    }
}

#[test]
fn only_a_single_use_coordinator_token_adds_a_coordinator() {
    let first = founder();
    let token = first.json(&["coordinator", "add"])["token"].as_str().unwrap().to_owned();
    let (second, third) = (Machine::empty(), Machine::empty());
    let joined = second.json(&["join", &token, "--coordinator", &first.quic()]);
    assert_eq!(joined["number"], 2);
    let again = third.pomona(&["join", &token, "--coordinator", &first.quic()]);
    assert!(!again.0 && again.2.contains("used"), "{}", again.2);
    assert!(!third.state.path().join("cluster/ca.key").exists());
    let node = third.join(&first, &["token", "create"]);
    assert!(node["number"].is_null() && node["node"].is_string());
    assert!(!third.state.path().join("cluster/ca.key").exists());
    let key = std::fs::metadata(second.state.path().join("cluster/ca.key")).unwrap();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777, 0o600);
}

/// A name with the addresses of all coordinators, as `localhost` has two: clients that know nothing of the cluster go on when
/// the one that they ask is killed.
#[test]
#[ignore = "needs the openai package"]
fn clients_of_a_shared_hostname_survive_coordinator_loss() {
    let packages = installed("POMONA_TEST_CLIENTS");
    let port = pomona_tests::free_port();
    let mut first = Machine::empty();
    first.set("POMONA_COORDINATOR_HTTP", format!("[::1]:{port}"));
    first.start_coordinator();
    eventually("the founder leads", SOON, || leads(&first));
    let mut second = Machine::empty();
    second.set("POMONA_COORDINATOR_HTTP", format!("127.0.0.1:{port}"));
    second.join(&first, &["coordinator", "add"]);
    second.start_coordinator();
    let mut node = Machine::empty();
    node.pull_model();
    node.join(&first, &["token", "create"]);
    node.start_node("echo");
    eventually("both answer", SOON, || {
        let answers = |host: &str| {
            let url = format!("http://{host}:{port}/v1/chat/completions");
            let answer = pomona_tests::agent().post(url).send_json(greedy("Hi", 3));
            answer.is_ok_and(|answer| answer.status() == 200)
        };
        answers("[::1]") && answers("127.0.0.1")
    });
    let mut client = pomona_tests::python(&packages)
        .arg(pomona_tests::root().join("tests/e2e/one_address.py"))
        .args([&format!("http://localhost:{port}/v1"), MODEL, "20"])
        .env("NO_PROXY", "*")
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(client.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "started");
    first.kill();
    // Waiting closes its input.
    assert!(client.wait().unwrap().success());
}
