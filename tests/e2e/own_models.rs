//! A plain node's own models: copies from the cluster, the offer of `join`, `join --replace`, and pruning.

use std::io::Write;
use std::process::Stdio;

use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, post_to};
use serde_json::{Value, json};

use crate::coordinators::{add_coordinator, leads, voters};

/// A machine that runs alone with the default model, and copies nothing on demand.
fn studio() -> Machine {
    let mut machine = Machine::empty();
    machine.turn_off_copies_on_demand();
    machine.pull_model();
    machine.start_up("echo");
    eventually("it answers", SOON, || leads(&machine) && has_loaded(&machine, &machine));
    machine
}

/// A machine whose hub is a closed port.
fn offline() -> Machine {
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", format!("http://127.0.0.1:{}", pomona_tests::free_port()));
    machine.set("no_proxy", "127.0.0.1");
    machine
}

fn token(at: &Machine, role: &str, name: &str) -> String {
    let made = at.json(&["token", "create", "--role", role, "--name", name]);
    made["token"].as_str().unwrap().to_owned()
}

fn report(at: &Machine, machine: &Machine) -> Value {
    let (nodes, id) = (at.json(&["nodes"]), machine.node_id());
    let own = nodes.as_array().unwrap().iter().find(|node| node["id"] == id.trim());
    own.map_or(Value::Null, |node| node["report"].clone())
}

fn has_loaded(at: &Machine, machine: &Machine) -> bool {
    !report(at, machine)["engine"]["models"][MODEL].is_null()
}

fn stored(machine: &Machine) -> usize {
    machine.json(&["model", "list"]).as_array().unwrap().len()
}

#[track_caller]
fn succeeds(machine: &Machine, arguments: &[&str]) -> String {
    let (ok, out, errors) = machine.pomona(arguments);
    assert!(ok, "{arguments:?}: {errors}");
    out + &errors
}

#[track_caller]
fn fails(machine: &Machine, arguments: &[&str], expected: &str) {
    let (ok, _, errors) = machine.pomona(arguments);
    assert!(!ok && errors.contains(expected), "{arguments:?}: {errors}");
}

#[test]
fn a_plain_laptop_copies_a_model_to_itself_within_the_policy() {
    let (studio, mut laptop) = (studio(), offline());
    let (token, quic) = (token(&studio, "laptop", "air"), studio.quic());
    let join = ["join", &token, "--coordinator", &quic, "--start"];
    laptop.start_with(&join, "echo");
    eventually("it is connected", SOON, || !report(&studio, &laptop).is_null());
    // The node runs already, so the same line only makes its offer.
    laptop.set("POMONA_ENGINE", "echo");
    let line = format!("pomona pull {MODEL}");
    assert!(succeeds(&laptop, &join).contains(&line));
    assert!(!succeeds(&laptop, &[&join[..], &["--no-pull"]].concat()).contains(&line));
    assert_eq!(stored(&laptop), 0, "without a terminal nothing is copied");

    succeeds(&studio, &["model", "place", MODEL, "--pool", "rented"]);
    fails(&laptop, &["pull", MODEL], "excludes laptop");
    succeeds(&studio, &["model", "place", MODEL, "--pool", "any"]);
    fails(&laptop, &["pull", MODEL, "--node", studio.node_id().trim()], "needs an operator");
    let policy = || studio.json(&["plan", "explain", MODEL])["policy"].clone();
    let before = policy();
    for pull in [&["pull", MODEL][..], &["pull", MODEL, "--node", "air"]] {
        assert_eq!(laptop.json(pull)["nodes"], json!([{ "node": "air", "stage": "ready" }]));
    }
    assert_eq!(policy(), before);
    assert_eq!(crate::pulls::audited(&studio, "model.pull"), ["node:air: air"]);

    laptop.stop();
    drop(studio);
    laptop.start_node("echo");
    eventually("it answers alone after a restart", SOON, || {
        post_to(laptop.node, "/v1/chat/completions", &greedy("Hi", 2)).0 == 200
    });
}

#[test]
fn a_machine_that_ran_alone_joins_and_keeps_its_models() {
    let (team, mut alone) = (crate::coordinators::founder(), studio());
    succeeds(&alone, &["key", "create", "old"]);
    let (good, quic) = (token(&team, "laptop", "air"), team.quic());
    let replace = |token| ["join", token, "--coordinator", &quic, "--replace"];
    fails(&alone, &["join", &good, "--coordinator", &quic], "--replace");
    fails(&alone, &replace("pomona-join-1-abc"), "truncated");
    let used = token(&team, "rack", "taken");
    Machine::empty().json(&["join", &used, "--coordinator", &quic]);
    fails(&alone, &replace(&used), "not joined");
    assert_eq!(alone.keys(), ["old"], "its own cluster still runs");

    Machine::empty().join(&alone, &["token", "create", "--name", "mini-7"]);
    fails(&alone, &replace(&good), "mini-7");
    alone.stop();
    fails(&alone, &replace(&good), "mini-7");
    alone.start_up("echo");
    eventually("it leads", SOON, || leads(&alone));
    let (status, body) = alone.admin("DELETE", "/admin/v1/nodes/mini-7", &Value::Null).unwrap();
    assert_eq!(status, 200, "{body}");

    let mut join = alone.command(&replace("-"));
    let mut join = join.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    writeln!(join.stdin.take().unwrap(), " {good} ").unwrap();
    let output = join.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("former-cluster-"), "{said}");
    eventually("its own cluster has stopped", SOON, || alone.has_ended_well());
    for gone in ["cluster", "coordinator", "node/keys", "node/told.json"] {
        assert!(!alone.path(gone).exists(), "{gone}");
    }
    succeeds(&alone, &replace(&good));
    alone.start_node("echo");
    eventually("its model answers in the team", SOON, || has_loaded(&team, &alone));

    let mut rack = offline();
    let token = token(&team, "rack", "mini-1");
    rack.start_with(&["join", &token, "--coordinator", &quic, "--start", "--pull", MODEL], "echo");
    eventually("--pull has copied it", SOON, || rack.log().contains("answers on this machine"));
    assert_eq!(stored(&rack), 1);
}

#[test]
fn prune_leaves_a_copy_when_a_holder_is_away_or_two_machines_prune_at_once() {
    let first = crate::coordinators::founder();
    let second = add_coordinator(&first);
    let mut minis = ["mini-1", "mini-2"].map(|name| {
        let mut mini = Machine::empty();
        mini.pull_model();
        mini.join(&first, &["token", "create", "--role", "rack", "--name", name]);
        mini.start_node("echo");
        mini
    });
    let spare = |at: &Machine, node: &str| {
        let (_, out, _) = at.pomona(&["--json", "model", "prune", "--dry-run", "--node", node]);
        serde_json::from_str::<Value>(&out).unwrap_or_default()["copies"].as_array().map(Vec::len)
    };
    eventually("both answer", SOON, || {
        !voters(&second).is_empty() && minis.iter().all(|mini| has_loaded(&first, mini))
    });
    assert_eq!(spare(&first, "mini-1"), Some(0), "it is loaded");
    succeeds(&first, &["model", "place", MODEL, "--replicas", "0"]);
    eventually("it is unloaded", SOON, || spare(&minis[0], "mini-1") == Some(1));
    fails(&minis[0], &["model", "prune"], "--yes");
    fails(&minis[0], &["model", "prune", "--yes", "--node", "mini-2"], "needs an operator");

    // Its session still looks open, as after a sleep.
    minis[1].kill();
    assert!(succeeds(&minis[0], &["model", "prune", "--yes"]).contains("Nothing to prune"));
    assert_eq!(stored(&minis[0]), 1);
    minis[1].start_node("echo");
    let prunes = [(&first, "mini-1"), (&second, "mini-2")];
    eventually("each could go", SOON, || prunes.iter().all(|(at, node)| spare(at, node) == Some(1)));
    let running =
        prunes.map(|(at, node)| at.command(&["model", "prune", "--yes", "--node", node]).spawn().unwrap());
    for prune in running {
        assert!(prune.wait_with_output().unwrap().status.success());
    }
    assert_eq!(stored(&minis[0]) + stored(&minis[1]), 1);
}

#[test]
fn a_members_pull_keeps_its_json_and_asks_the_hub_only_for_the_hubs_names() {
    let (mut studio, mut laptop) = (studio(), offline());
    studio.pull_model_as("owner/model");
    laptop.join(&studio, &["token", "create", "--name", "air"]);
    laptop.start_node("echo");
    eventually("it knows both models", SOON, || {
        !report(&studio, &laptop).is_null() && laptop.pomona(&["models"]).1.contains("owner/model")
    });
    succeeds(&studio, &["model", "place", "owner/model", "--pool", "rented"]);
    fails(&laptop, &["pull", "owner/model"], "so the hub is asked");
    assert!(laptop.json(&["pull", MODEL])["weight_bytes"].is_u64());

    studio.stop();
    eventually("it has noticed", SOON, || laptop.pomona(&["status"]).1.contains("unreachable"));
    let (ok, _, errors) = laptop.pomona(&["pull", MODEL]);
    assert!(!ok && !errors.contains("hub"), "{errors}");
}

#[test]
fn models_on_a_disk_that_is_not_mounted_are_named_until_it_is_back() {
    let (mut machine, volumes) = (Machine::empty(), tempfile::tempdir().unwrap());
    let disk = volumes.path().join("Backpack");
    std::fs::create_dir_all(machine.path("node")).unwrap();
    std::os::unix::fs::symlink(&disk, machine.path("node/models")).unwrap();
    machine.set("POMONA_ENGINE", "echo");
    let file = pomona_tests::gguf();
    for command in [&["doctor"][..], &["pull", file.to_str().unwrap(), "--name", "m"]] {
        let (ok, out, errors) = machine.pomona(command);
        let said = out + &errors;
        assert!(!ok && said.contains("Backpack") && said.contains("connect its disk"), "{command:?}: {said}");
    }
    std::fs::create_dir(&disk).unwrap();
    machine.pull_model();
    assert!(!machine.pomona(&["doctor"]).1.contains("Backpack"));
}

#[test]
fn a_node_starts_without_its_models_disk() {
    let (mut mini, mut laptop, volumes) = (Machine::empty(), Machine::empty(), tempfile::tempdir().unwrap());
    let (disk, unplugged) = (volumes.path().join("Backpack"), volumes.path().join("unplugged"));
    mini.pull_model();
    mini.start_up("echo");
    laptop.pull_model();
    laptop.join(&mini, &["token", "create", "--name", "laptop"]);
    std::fs::rename(laptop.path("node/models"), &unplugged).unwrap();
    std::os::unix::fs::symlink(&disk, laptop.path("node/models")).unwrap();
    laptop.start_node("echo");

    let answering = || {
        let (_, answer) =
            pomona_tests::post_to(laptop.node, "/v1/chat/completions", &pomona_tests::greedy("Hi", 1));
        answer["pomona"][0]["node"].clone()
    };
    let warns = |text: &str| {
        let (_, status, _) = mini.pomona(&["status"]);
        status.contains("Backpack") && status.contains(text)
    };
    eventually("the rack answers", SOON, || answering() == mini.node_id());
    eventually("the missing disk needs attention", SOON, || warns("connect its disk"));
    assert!(!disk.exists());

    std::fs::write(&disk, "not a folder").unwrap();
    eventually("so does an unreadable one", SOON, || warns("Full Disk Access"));
    let (ok, doctor, _) = laptop.pomona(&["doctor"]);
    assert!(!ok && doctor.contains("cannot read its models"), "{doctor}");

    std::fs::remove_file(&disk).unwrap();
    std::fs::rename(&unplugged, &disk).unwrap();
    eventually("the laptop answers from its disk", SOON, || answering() == laptop.node_id());
    eventually("the warning has ended", SOON, || !warns(""));
}
