//! A rented machine is outside the team: private models and required keys, on real processes.

use pomona_tests::{MODEL, Machine, SOON, eventually, get_from, greedy, post_to};

/// The status of a chat.
fn chat(port: u16, model: &str) -> u16 {
    let mut body = greedy("Hello", 2);
    body["model"] = model.into();
    post_to(port, "/v1/chat/completions", &body).0
}

fn run(machine: &Machine, arguments: &[&str]) {
    let (is_done, _, errors) = machine.pomona(arguments);
    assert!(is_done, "{arguments:?}: {errors}");
}

#[test]
fn a_rented_machine_loses_a_private_model_and_serves_nothing_where_keys_are_required() {
    let mut team = Machine::empty();
    team.pull_model();
    team.start_up("echo");
    eventually("the team's machine answers", SOON, || chat(team.coordinator, MODEL) == 200);
    run(&team, &["model", "alias", "house-model", MODEL]);
    let mut rented = Machine::empty();
    rented.pull_model();
    rented.join(&team, &["token", "create", "--role", "rented"]);
    rented.start_node("echo");
    eventually("no key is needed", SOON, || chat(rented.node, "house-model") == 200);

    run(&team, &["cloud", "private", MODEL]);
    eventually("its copy and the names are gone", SOON, || {
        let (status, listed) = get_from(rented.node, "/v1/models");
        status == 200 && !listed.contains(MODEL) && !listed.contains("house-model")
    });
    assert_eq!([MODEL, "house-model"].map(|model| chat(rented.node, model)), [404; 2]);
    assert_eq!(chat(team.coordinator, MODEL), 200);
    run(&team, &["cloud", "private", MODEL, "--no"]);
    eventually("it is served again", SOON, || chat(rented.node, "house-model") == 200);

    run(&team, &["key", "create", "team"]);
    eventually("a proxy's request needs a key", SOON, || {
        let request = pomona_tests::agent().get(format!("http://127.0.0.1:{}/metrics", rented.node));
        request.header("x-forwarded-for", "192.0.2.7").call().unwrap().status() == 401
    });
    team.stop();
    team.set("POMONA_REQUIRE_KEYS", "true");
    team.start_up("echo");
    eventually("it needs a key", SOON, || get_from(rented.node, "/v1/models").0 == 401);
    let rows = pomona_api::ROUTES.iter();
    for row in rows.filter(|row| row.effect == "generates") {
        let path = row.path.replace("{class}", "batch");
        let (status, body) = post_to(rented.node, &path, &greedy("Hello", 2));
        assert!(status == 401 && body.to_string().contains("rented"), "{path}: {status} {body}");
    }

    // It remembers that without a coordinator.
    eventually("the requirement is on disk", SOON, || {
        let saved = std::fs::read_to_string(rented.path("node/keys")).unwrap_or_default();
        let saved: serde_json::Value = serde_json::from_str(&saved).unwrap_or_default();
        saved["required_by"][0].is_u64()
    });
    team.kill();
    rented.kill();
    rented.start_node("echo");
    assert_eq!(chat(rented.node, MODEL), 401);
}
