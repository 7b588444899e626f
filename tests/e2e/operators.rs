//! Operating the cluster from a laptop, and what machines without a grant may do.

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use pomona_admin::{Access, Route};
use pomona_tests::{Machine, SOON, agent, eventually, greedy, post_to, send};
use serde_json::{Value, json};

use crate::coordinators::{add_coordinator, founder};

fn member(mut machine: Machine, at: &Machine, token_options: &[&str]) -> Machine {
    machine.join(at, &[&["token", "create"], token_options].concat());
    machine.start_node("echo");
    eventually("the node reaches the coordinator", SOON, || machine.pomona(&["operator", "whoami"]).0);
    machine
}

/// The route's path below `/admin/v1/`, with names that do not exist.
fn sample_path(route: &Route) -> String {
    route.path.trim_start_matches("/admin/v1/").replace(['{', '}', '*'], "x")
}

fn assert_forbidden(machine: &Machine, levels: &[Access]) {
    for route in pomona_admin::routes().filter(|route| levels.contains(&route.access)) {
        let path = format!("/admin/v1/{}", sample_path(route));
        let (status, body) = machine.admin(route.method.as_str(), &path, &Value::Null).unwrap();
        assert_eq!((status, &body["code"]), (403, &json!("forbidden")), "{route:?}: {body}");
    }
}

fn assert_key_opens_no_admin_route(port: u16, key: &str) {
    let status = |method: &str, path: &str| {
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://127.0.0.1:{port}{path}"))
            .header("authorization", format!("Bearer {key}"));
        agent().run(request.body(()).unwrap()).unwrap().status().as_u16()
    };
    eventually("the endpoint accepts the key", SOON, || status("GET", "/v1/models") == 200);
    for route in pomona_admin::routes() {
        for prefix in ["/admin/v1/", "/page/admin/"] {
            let path = format!("{prefix}{}", sample_path(route));
            let status = status(route.method.as_str(), &path);
            assert_matches!(status, 401 | 403 | 404 | 405, "{route:?} at {path}: {status}");
        }
    }
}

#[track_caller]
fn assert_fails(machine: &Machine, arguments: &[&str], expected: &str) {
    let (ok, _, errors) = machine.pomona(arguments);
    assert!(!ok && errors.contains(expected), "{arguments:?}: {errors}");
}

fn assert_limited_to_itself(rented: &Machine, operator: &Machine) {
    let put = |at: &Machine, path: &str, body: Value| {
        at.admin("PUT", &format!("/admin/v1/nodes/mini/{path}"), &body).unwrap().0
    };
    let drain = || json!({ "draining": { "within_s": 600 } });
    rented.json(&["node", "comfort", "mini", "--watts", "30"]);
    assert_eq!(put(rented, "availability", drain()), 200);
    assert_eq!(put(rented, "availability", json!("open")), 200);
    assert_eq!(put(operator, "availability", drain()), 200);
    assert_eq!(put(rented, "availability", json!("open")), 409);
    assert_eq!(put(rented, "lease", json!({ "ends_in_s": 36_000 })), 403);
    let (_, status) = rented.admin("GET", "/admin/v1/status", &Value::Null).unwrap();
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!((nodes.len(), &nodes[0]["name"]), (1, &json!("mini")), "{status}");
    assert_forbidden(rented, &[Access::Local, Access::Operator, Access::OwnNode, Access::Member]);
}

fn assert_gates_watch_shows_a_kill(laptop: &Machine) {
    let mut watch = laptop.command(&["--json", "gates", "watch"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    // The second kill trips the gate.
    for kills in 1..=2 {
        let answers = || post_to(laptop.node, "/v1/chat/completions", &greedy("Hi", 2)).0 == 200;
        eventually("the engine answers", SOON, answers);
        send("KILL", laptop.engine_pid());
        eventually("the kill is counted", SOON, || {
            laptop.json(&["gates", "show"])["kills"][0]["at_s"].as_array().map(Vec::len) == Some(kills)
        });
    }
    let line = lines.next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    let event: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
    assert_eq!(event["gate"], "kills", "{event}");
}

#[test]
fn a_laptop_operates_the_cluster_until_its_grant_is_revoked() {
    let studio = founder();
    let laptop = Machine::empty();
    laptop.pull_model();
    let laptop = member(laptop, &studio, &["--name", "anns-mac", "--operator", "ann"]);
    let rented = member(Machine::empty(), &studio, &["--name", "mini", "--role", "rented"]);

    let key = laptop.json(&["key", "create", "ci"]);
    for port in [studio.coordinator, laptop.node] {
        assert_key_opens_no_admin_route(port, key["key"].as_str().unwrap());
    }
    assert_forbidden(&laptop, &[Access::Local]);
    assert_fails(&laptop, &["coordinator", "add"], "CA key");
    assert_fails(&laptop, &["operator", "add", "eve", "--node", "mini"], "rented");
    assert_fails(&laptop, &["operator", "revoke", "anne"], "did you mean `ann`");
    assert_limited_to_itself(&rented, &laptop);
    let audit = laptop.json(&["audit"]);
    let author = |action: &str| {
        let mut entries = audit.as_array().unwrap().iter();
        entries.find(|entry| entry["deed"]["action"] == action).unwrap()["deed"]["by"].clone()
    };
    assert_eq!([author("key.create"), author("node.comfort")], ["ann@anns-mac", "node:mini"]);

    let (ok, _, checklist) = laptop.pomona(&["operator", "revoke", "ann"]);
    assert!(ok && checklist.contains("`pomona key revoke ci`"), "{checklist}");
    assert_fails(&laptop, &["key", "list"], "pomona operator add NAME --node anns-mac");
    assert_forbidden(&laptop, &[Access::Local, Access::Operator, Access::OwnNode]);
    assert_gates_watch_shows_a_kill(&laptop);
    studio.json(&["operator", "add", "ann", "--node", "anns-mac"]);

    studio.signal("STOP");
    let response = laptop.admin("POST", "/admin/v1/keys", &json!({ "name": "late" }));
    studio.signal("CONT");
    let (status, error) = response.unwrap();
    let message = error["error"].as_str().unwrap();
    assert!(
        status == 503 && message.contains(&studio.quic()) && message.contains("nothing was changed"),
        "{error}"
    );
    eventually("the coordinator is back", SOON, || laptop.pomona(&["key", "list"]).0);
    assert!(!laptop.json(&["key", "list"]).to_string().contains("\"late\""));
}

#[test]
fn frozen_coordinator_is_skipped() {
    let first = founder();
    let second = add_coordinator(&first);
    let laptop = member(Machine::empty(), &first, &["--name", "laptop"]);
    // Either may be the nearest.
    for (frozen, live, number) in [(&first, &second, 2), (&second, &first, 1)] {
        eventually("both coordinators have the node's session", SOON, || {
            [frozen, live].iter().all(|coordinator| {
                let status = coordinator.admin("GET", "/admin/v1/status", &Value::Null);
                status.is_ok_and(|(_, status)| status["nodes"][0]["connected"] == true)
            })
        });
        frozen.signal("STOP");
        let response = laptop.admin("GET", "/admin/v1/status", &Value::Null);
        frozen.signal("CONT");
        let (code, status) = response.unwrap();
        assert_eq!((code, &status["raft"]["number"]), (200, &json!(number)), "{status}");
    }
}
