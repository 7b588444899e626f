//! A model from a path reaches a rented Mac only by an operator's act, and an editor's code stays off rented Macs.

use pomona_tests::{MODEL, Machine, ModelWeights, SOON, agent, eventually, get_from, greedy, post_to};
use serde_json::Value;

use super::{admit, follow, office, printed};

const IN_HOUSE: &str = "in-house";

fn stores(machine: &Machine) -> bool {
    machine.path("node/models").join(IN_HOUSE).exists()
}

/// The laptop has imported a model, and asked for it until the mini has a copy.
fn team() -> [Machine; 4] {
    let office = office();
    let [laptop, rented, mini] = [("air", "laptop"), ("hired", "rented"), ("mini", "rack")]
        .map(|member| admit(Machine::empty(), &office, member, "echo"));
    let source = ModelWeights::usual().source();
    laptop.json(&["model", "pull", "--name", IN_HOUSE, source.to_str().unwrap()]);

    let mut body = greedy("Hello", 2);
    body["model"] = IN_HOUSE.into();
    eventually("the rack has a copy", SOON, || {
        post_to(office.coordinator, "/v1/chat/completions", &body).0 == 200 && stores(&mini)
    });
    [office, laptop, rented, mini]
}

#[test]
fn an_import_stays_off_rented_macs_until_the_printed_command_allows_it() {
    let [office, mut laptop, rented, mini] = team();
    let explanation = || printed(&office, &["plan", "explain", IN_HOUSE]);
    eventually("the reason is named", SOON, || {
        explanation().contains("not public") && printed(&laptop, &["why"]).contains("not public")
    });
    let (is_done, _, errors) = rented.pomona(&["pull", IN_HOUSE]);
    assert!(!is_done && errors.contains("not public"), "{errors}");

    // The cluster has stored the mark, so a copy without one stays too.
    laptop.stop();
    std::fs::remove_file(mini.path("node/models/in-house/pomona.hub")).unwrap();
    super::wait_until_connected(&office, "air", false);
    assert!(!stores(&rented));

    follow(&office, &explanation(), "not public");
    eventually("it gets a copy", SOON, || stores(&rented));
}

#[test]
fn an_operators_pull_brings_an_import_to_a_rented_mac() {
    let [office, _laptop, rented, _mini] = team();
    assert!(!stores(&rented));

    office.json(&["pull", IN_HOUSE, "--node", "hired"]);
    assert!(stores(&rented));
}

#[test]
fn own_weights_that_replace_a_public_model_neither_reach_a_rented_mac_nor_wait_for_it() {
    let office = office();
    let [mini, rented] = [("mini", "rack"), ("hired", "rented")].map(|member| {
        let machine = Machine::empty();
        machine.pull_model();
        admit(machine, &office, member, "echo")
    });
    eventually("both have loaded it", SOON, || {
        office.json(&["ps"]).as_array().is_some_and(|all| all.len() == 2)
    });
    let weights = |machine: &Machine| {
        std::fs::read(machine.path(&format!("node/models/{MODEL}/model.safetensors"))).unwrap_or_default()
    };

    let own = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(mini.path(&format!("node/models/{MODEL}"))).unwrap().flatten() {
        std::fs::copy(entry.path(), own.path().join(entry.file_name())).unwrap();
    }
    let public = weights(&mini);
    let mut tuned = public.clone();
    *tuned.last_mut().unwrap() ^= 1;
    std::fs::write(own.path().join("model.safetensors"), &tuned).unwrap();
    office.json(&["operator", "add", "anna", "--node", "mini"]);
    mini.json(&["pull", own.path().to_str().unwrap(), "--name", MODEL]);

    let explanation = || printed(&office, &["plan", "explain", MODEL]);
    eventually("the update is done", SOON, || {
        weights(&mini) == tuned && explanation().contains("not public")
    });
    // The file is absent while it moves to the encrypted volume.
    eventually("the rented Mac has the public weights", SOON, || weights(&rented) == public);
    follow(&office, &explanation(), "not public");
    eventually("the pool sends it", SOON, || weights(&rented) == tuned);
}

#[test]
fn an_editor_whose_mac_stores_the_model_reaches_a_rented_mac_only_by_the_operators_list() {
    let office = office();
    let [laptop, rented] = [("air", "laptop"), ("hired", "rented")].map(|member| {
        let machine = Machine::empty();
        machine.pull_model();
        admit(machine, &office, member, "echo")
    });
    office.json(&["model", "place", MODEL, "--pool", "rented"]);
    let is_answered_by_rented = |path: &str| {
        let url = format!("http://127.0.0.1:{}{path}/chat/completions", laptop.node);
        let answer: Value =
            agent().post(url).send_json(greedy("Hello", 2)).unwrap().body_mut().read_json().unwrap();
        answer["pomona"][0]["node"] == rented.node_id().as_str()
    };

    eventually("the rented Mac answers an agent", SOON, || is_answered_by_rented("/v1"));
    assert!(!is_answered_by_rented("/interactive/v1"));

    office.json(&["fallback", "set", "interactive=local,rack,laptop,rented,pause:5"]);
    eventually("it answers the editor", SOON, || is_answered_by_rented("/interactive/v1"));
}

#[test]
fn a_rented_macs_own_port_offers_only_public_models() {
    let [office, _laptop, rented, mini] = team();
    // Another width, since equal weights would be public under both names.
    let public = Machine::empty();
    pomona_tests::model_folder::write_wide(&public.path("source"), 1, 64);
    public.json(&["pull", public.path("source").to_str().unwrap(), "--name", "public"]);
    public.publish("public");
    let _public = admit(public, &office, ("other", "rack"), "echo");
    let status = |port: u16, model: &str| {
        let mut body = greedy("Hello", 2);
        body["model"] = model.into();
        post_to(port, "/v1/chat/completions", &body).0
    };
    let is_closed = || {
        status(rented.node, IN_HOUSE) == 404
            && post_to(rented.node, "/api/show", &serde_json::json!({ "model": IN_HOUSE })).0 == 404
            && !get_from(rented.node, "/v1/models").1.contains(IN_HOUSE)
    };
    eventually("it answers from the public model", SOON, || status(rented.node, "public") == 200);
    assert!(is_closed());

    office.json(&["pull", IN_HOUSE, "--node", "hired"]);
    assert!(stores(&rented) && is_closed());
    eventually("the team's own ports answer", SOON, || status(mini.node, IN_HOUSE) == 200);
}
