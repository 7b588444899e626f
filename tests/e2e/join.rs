//! A second machine joins with a token, serves the cluster, and is shut out again.

use std::time::Instant;

use pomona_tests::{Cluster, MODEL, Machine, SOON, agent, eventually, greedy, post_to};
use serde_json::{Value, json};

/// A model that only the second machine has.
const OTHER_MODEL: &str = "other-model";

pub(crate) fn token(cluster: &Cluster, more: &[&str]) -> String {
    let made = cluster.json(&[&["token", "create"], more].concat());
    assert_eq!(made["coordinator"], cluster.quic());
    made["token"].as_str().unwrap().to_owned()
}

/// Status and node of an answer by the second machine's model.
fn ask(cluster: &Cluster) -> (u16, String) {
    let body =
        json!({ "model": OTHER_MODEL, "max_tokens": 3, "messages": [{ "role": "user", "content": "Hi" }] });
    let response = agent().post(format!("{}/chat/completions", cluster.base())).send_json(&body).unwrap();
    let node = response.headers().get("x-pomona-node").map_or("", |node| node.to_str().unwrap());
    (response.status().as_u16(), node.to_owned())
}

#[test]
fn a_machine_joins_serves_survives_a_restart_and_is_revoked() {
    // A laptop gets no copy of the other machine's model.
    let mut cluster = Cluster::laptop("echo", "");
    let mut machine = Machine::empty();
    machine.pull_model_as(OTHER_MODEL);
    let text = token(&cluster, &["--role", "rack", "--name", "mini-7"]);
    let joined = machine.pomona(&["--json", "join", &text, "--coordinator", &cluster.quic()]);
    assert!(joined.0, "{}", joined.2);
    let id: Value = serde_json::from_str(&joined.1).unwrap();
    let id = id["node"].as_str().unwrap().to_owned();
    let certificate = machine.state.path().join("node/membership/node.crt");
    let issued = std::fs::read(&certificate).unwrap();
    machine.start_node("echo");
    eventually("the joined node answers", SOON, || ask(&cluster) == (200, id.clone()));
    let nodes = cluster.json(&["nodes"]);
    let record = nodes.as_array().unwrap().iter().find(|node| node["id"] == *id).unwrap();
    assert_eq!((&record["name"], &record["role"]), (&json!("mini-7"), &json!("rack")));

    eventually("its certificate is renewed over the session", SOON, || {
        std::fs::read(&certificate).unwrap() != issued
    });

    // A machine that lost the answer can use its token again, another machine cannot.
    let again = machine.pomona(&["join", &text, "--coordinator", &cluster.quic()]);
    assert!(again.0, "{}", again.2);
    let (ok, _, errors) = Machine::empty().pomona(&["join", &text, "--coordinator", &cluster.quic()]);
    assert!(!ok && errors.contains("another machine"), "{errors}");

    cluster.kill_and_restart();
    eventually("the node comes back by itself", SOON, || ask(&cluster).0 == 200);

    let (ok, _, errors) = cluster.pomona(&["node", "rename", "mini-7", "mini 8"]);
    assert!(ok, "{errors}");
    let before = Instant::now();
    let (ok, _, errors) = cluster.pomona(&["node", "revoke", "mini 8"]);
    assert!(ok, "{errors}");
    eventually("the revoked node is out", SOON, || ask(&cluster).0 != 200);
    println!("revocation acted within {:?}", before.elapsed());

    // Nothing brings the machine's id back; with a new token it is a new node.
    machine.stop();
    machine.start_node("echo");
    eventually("the node is told why", SOON, || machine.log().contains("revoked"));
    let text = token(&cluster, &[]);
    assert_ne!(ask(&cluster).0, 200);
    machine.stop();
    let before = machine.node_id();
    let (ok, _, errors) = machine.pomona(&["join", &text, "--coordinator", &cluster.quic()]);
    assert!(ok, "{errors}");
    assert_ne!(machine.node_id(), before);
    machine.start_node("echo");
    eventually("it answers again", SOON, || ask(&cluster).0 == 200);
}

#[test]
fn a_token_with_two_uses_admits_two_machines() {
    let mut cluster = Cluster::start("echo");
    for (flag, value) in [("--name", "mini"), ("--operator", "ada")] {
        let (ok, _, errors) = cluster.pomona(&["token", "create", "--uses", "2", flag, value]);
        assert!(!ok && errors.contains("only one machine"), "{errors}");
    }
    let (text, quic) = (token(&cluster, &["--uses", "2", "--role", "rack"]), cluster.quic());
    let join = |machine: &Machine| machine.pomona(&["join", &text, "--coordinator", &quic]);
    let [first, second, third] = [(); 3].map(|()| Machine::empty());
    assert!(join(&first).0 && join(&first).0);
    cluster.kill_and_restart();
    assert_eq!(cluster.json(&["token", "list"])[0]["uses_left"], 1);
    assert!(join(&second).0);
    let (ok, _, errors) = join(&third);
    assert!(!ok && errors.contains("all 2 uses"), "{errors}");
    assert_eq!(cluster.json(&["token", "list"]), json!([]));
}

#[test]
fn invalid_tokens_are_rejected() {
    let cluster = Cluster::start("echo");
    let machine = Machine::empty();
    let join = |text: &str| {
        let (ok, _, errors) = machine.pomona(&["join", text, "--coordinator", &cluster.quic()]);
        assert!(!ok, "{text} was accepted");
        errors
    };
    let good = token(&cluster, &[]);
    assert!(join("pomona-join-1-abc").contains("truncated"));
    assert!(join("hello").contains("pomona token create"));
    let mut changed = good.clone();
    changed.replace_range(40..41, if &good[40..41] == "A" { "B" } else { "A" });
    assert!(join(&changed).contains("copy it again"));

    // A machine that founded a cluster cannot join another one.
    let founder = Cluster::start("echo");
    let (ok, _, errors) = founder.pomona(&["join", &good, "--coordinator", &cluster.quic()]);
    assert!(!ok && errors.contains("cluster of its own"), "{errors}");

    let open = cluster.json(&["token", "list"]);
    let id = open[0]["id"].as_str().unwrap().to_owned();
    assert!(open[0].get("token").is_none(), "the secret is shown once");
    let (ok, _, errors) = cluster.pomona(&["token", "revoke", &id]);
    assert!(ok, "{errors}");
    assert!(join(&good).contains("not open"));
    assert!(!machine.state.path().join("node/membership").exists());

    // A token of another cluster: its coordinator is not the one that answers here.
    let foreign = token(&founder, &[]);
    assert!(join(&foreign).contains("no session"), "{}", join(&foreign));
    for (arguments, word) in [
        (&["token", "create", "--minutes", "2000"][..], "24 hours"),
        (&["token", "create", "--role", "fridge"], "fridge"),
        (&["token", "revoke", "12"], "invalid token id"),
        (&["node", "revoke", "nobody"], "no node"),
    ] {
        let (ok, _, errors) = cluster.pomona(arguments);
        assert!(!ok && errors.contains(word), "{arguments:?}: {errors}");
    }
}

#[test]
fn operator_approves_by_fingerprint_words_and_cloned_identity_is_refused() {
    let cluster = Cluster::configured("echo", "[security]\napprove = \"manual\"\n");
    let mut machine = Machine::empty();
    machine.pull_model_as(OTHER_MODEL);
    let text = token(&cluster, &["--name", "mini"]);
    let (ok, out, errors) = machine.pomona(&["--json", "join", &text, "--coordinator", &cluster.quic()]);
    assert!(ok, "{errors}");
    let joined: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(joined["approved"], false);
    machine.start_node("echo");
    eventually("it is told to wait", SOON, || machine.log().contains("awaits approval"));
    assert_ne!(ask(&cluster).0, 200);
    let nodes = cluster.json(&["nodes"]);
    let mini = nodes.as_array().unwrap().iter().find(|node| node["name"] == "mini").unwrap();
    assert_eq!((&mini["approved"], &mini["words"]), (&json!(false), &joined["words"]));
    let (ok, _, errors) = cluster.pomona(&["node", "approve", "mini"]);
    assert!(!ok && errors.contains("--yes"), "nobody can be asked: {errors}");
    let (ok, _, errors) = cluster.pomona(&["node", "approve", "mini", "--yes"]);
    assert!(ok, "{errors}");
    eventually("the approved node answers", SOON, || ask(&cluster).0 == 200);

    // A copy of its disk, started elsewhere while it lives.
    let saved = || std::fs::read_to_string(machine.path("node/told.json")).unwrap_or_default();
    eventually("it has saved the cluster's models", SOON, || saved().contains(&format!("\"{MODEL}\"")));
    let mut copy = machine.copy();
    copy.start_node("echo");
    eventually("the copy is refused", SOON, || copy.log().contains("another process"));
    assert_eq!(ask(&cluster).0, 200, "the first one stays");
    assert!(cluster.log().contains("second process"));
    assert_copy_is_named(&copy);

    // The printed remedy makes a node of its own of the copy.
    let (ok, out, errors) = copy.pomona(&["leave", "--force", "--yes"]);
    assert!(ok && !out.contains("node remove"), "that would revoke the original: {out}{errors}");
    let text = token(&cluster, &["--name", "new-mini"]);
    let rejoined = copy.json(&["join", &text, "--coordinator", &cluster.quic()]);
    assert_ne!(rejoined["node"], joined["node"]);
    assert_eq!(ask(&cluster).0, 200, "the first one stays");
}

fn assert_copy_is_named(copy: &Machine) {
    for command in ["status", "doctor", "nodes"] {
        let (_, out, errors) = copy.pomona(&["--json", command]);
        let said = out + &errors;
        let is_named = said.contains("state folder was copied") && said.contains("`pomona leave --force`");
        assert!(is_named && !said.contains("check the network"), "{command}: {said}");
    }

    let mut body = greedy("Hi", 1);
    body["model"] = MODEL.into();
    let (status, answer) = post_to(copy.node, "/v1/chat/completions", &body);
    assert_eq!((status, &answer["error"]["code"]), (503, &json!("cluster_unreachable")), "{answer}");
    assert!(answer.to_string().contains("state folder was copied"), "{answer}");
}

#[test]
#[ignore = "needs network namespaces"]
fn listen_opens_ports_that_other_machines_reach_also_after_a_restart() {
    let mut lan = pomona_tests::lan::Lan::new();
    let [mut first, mut mini] = ["10.77.0.10", "10.77.0.11"].map(|ip| Machine::on_lan(&lan.host(ip)));
    first.set("POMONA_QUIC", "127.0.0.1:7712");
    first.start_up("echo");
    let connected =
        |at: &Machine, count: &str| at.pomona(&["status"]).1.contains(&format!("{count} connected"));
    let address = |at: &Machine| at.json(&["token", "create"])["coordinator"].clone();
    eventually("its own node is there", SOON, || connected(&first, "1 of 1"));
    assert!(!first.pomona(&["token", "create", "--listen", "--minutes", "0"]).0);
    assert_eq!(address(&first), "127.0.0.1:7712", "a refused token opens nothing");

    let token = first.json(&["token", "create", "--listen"]);
    assert_eq!(token["coordinator"], "10.77.0.10:7712");
    // Without an address, only mDNS leads there.
    mini.start_with(&["join", token["token"].as_str().unwrap(), "--start"], "echo");
    eventually("both nodes are there", SOON, || connected(&first, "2 of 2"));

    let status_of_models = || {
        let url = "http://10.77.0.10:7711/v1/models";
        let curl = ["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", url];
        String::from_utf8(mini.program("curl").args(curl).output().unwrap().stdout).unwrap()
    };
    let (ok, _, errors) = first.pomona(&["listen", "--http"]);
    assert!(!ok && errors.contains("key create"), "{errors}");
    assert_eq!(status_of_models(), "000");
    first.json(&["key", "create", "team"]);
    first.json(&["listen", "--http", "--no-tls"]);
    assert_eq!(status_of_models(), "401");

    first.stop();
    first.start_up("echo");
    eventually("both nodes are back", SOON, || connected(&first, "2 of 2"));
    assert_eq!(status_of_models(), "401");
    for machine in [&first, &mini] {
        let status = machine.pomona(&["status"]).1;
        assert!(status.contains("The team: http://10.77.0.10:7711/v1"), "{status}");
    }
    let errors = first.pomona(&["chat", "Hello"]).2;
    assert!(errors.contains("no model is stored"), "it needs no key: {errors}");
    first.json(&["listen", "--http", "--off"]);
    first.json(&["listen", "--off"]);
    assert_eq!(status_of_models(), "000");
    assert_eq!(address(&first), "127.0.0.1:7712");
    assert_eq!(crate::pulls::audited(&first, "listen.http").len(), 2);
}
