//! Other names of models: what is agreed on holds at every endpoint, and in what clients list.

use pomona_tests::batches::{CHAT, Client, create_key};
use pomona_tests::{Cluster, MODEL, Machine, SOON, eventually, greedy, images, post_to};
use serde_json::Value;

use crate::pulls::node;

/// The model that answers under a name, or `null`.
fn answerer(port: u16, name: &str) -> Value {
    let mut request = greedy("Hi", 2);
    request["model"] = name.into();
    post_to(port, "/v1/chat/completions", &request).1["model"].clone()
}

/// Pulls a tiny model, and returns the warnings.
fn pull_as(machine: &Machine, name: &str) -> String {
    let folder = images::fixture("qwen3_5");
    let (ok, _, errors) = machine.pomona(&["pull", folder.to_str().unwrap(), "--name", name]);
    assert!(ok, "{errors}");
    errors
}

#[test]
fn a_machine_without_a_grant_takes_no_name_of_the_team() {
    let hub = pomona_tests::file_server::Hub::with_model("org/remote");
    let mut team = Machine::empty();
    team.turn_off_copies_on_demand();
    team.start_up("echo");
    pull_as(&team, "org/ours");
    eventually("it answers", SOON, || answerer(team.coordinator, "ours") == "org/ours");
    for alias in ["coder", "claude-*"] {
        team.json(&["model", "alias", alias, "org/ours"]);
    }
    let laptop = node(&team, "air", ["--role", "laptop"], &hub.url);
    let rented = node(&team, "hired", ["--role", "rented"], &hub.url);
    for (machine, model, taken) in [
        (&rented, "coder", "coder"),
        (&laptop, "claude-opus", "claude-opus"),
        (&laptop, "other/ours", "ours"),
    ] {
        let warning = format!("{model} stays on this machine, because it would change what `{taken}` means");
        eventually("the pull warns", SOON, || pull_as(machine, model).contains(&warning));
        let (_, findings, _) = machine.pomona(&["doctor"]);
        assert!(findings.contains(&format!("{model} stays on")), "{findings}");
    }
    // The leader has seen the earlier ones once it lists this one.
    assert!(!pull_as(&laptop, "free").contains("stays on"));
    eventually("a free name is listed", SOON, || answerer(team.coordinator, "free") == "free");
    for name in ["coder", "claude-opus", "ours"] {
        assert_eq!(answerer(team.coordinator, name), "org/ours", "{name}");
    }
    eventually("the laptop serves its own", SOON, || answerer(laptop.node, "other/ours") == "other/ours");

    team.json(&["pull", "org/remote", "--name", "claude-remote", "--node", "air"]);
    eventually("an operator's pull takes the name", SOON, || {
        answerer(team.coordinator, "claude-remote") == "claude-remote"
    });

    assert_alias_of_a_models_name_warns(&team);
    assert_key_for_an_alias_gets_only_its_model(&team);
}

fn assert_alias_of_a_models_name_warns(team: &Machine) {
    // The command leaves its warning out if the coordinator is slow to list the models.
    eventually("the command warns", SOON, || {
        let (ok, out, errors) = team.pomona(&["model", "alias", "free", "org/ours"]);
        assert!(ok, "{errors}");
        errors.contains("no effect while a model is called free") && !out.contains("now go to")
    });

    eventually("the model keeps its name", SOON, || answerer(team.coordinator, "free") == "free");
}

fn assert_key_for_an_alias_gets_only_its_model(team: &Machine) {
    let key = &create_key(team, "editor", &["--model", "coder"]);
    let ask = |name: &str| {
        let mut request = greedy("Hi", 2);
        request["model"] = name.into();
        Client { port: team.coordinator, key }.call("POST", CHAT, &request)
    };

    eventually("the key is limited", SOON, || ask("claude-remote").0 == 403);
    eventually("the key may use its alias", SOON, || ask("coder").1["model"] == "org/ours");
}

#[test]
fn vendor_model_names_resolve_through_aliases() {
    let home = Cluster::start("echo");
    for (alias, model, why) in [
        ("claude-*", "nobody/has-this", "no model is named `nobody/has-this`"),
        ("two words", MODEL, "invalid model name"),
    ] {
        let (ok, _, errors) = home.pomona(&["model", "alias", alias, model]);
        assert!(!ok && errors.contains(why), "{errors}");
    }
    let (ok, _, errors) = home.pomona(&["model", "alias", "claude-*"]);
    assert!(!ok && errors.contains("say which model answers"), "{errors}");
    for alias in ["claude-*", "gpt-4o"] {
        assert!(home.pomona(&["model", "alias", alias, MODEL]).0);
    }
    let (_, listed, _) = home.pomona(&["model", "alias"]);
    assert!(listed.contains("claude-*") && listed.contains("gpt-4o"), "{listed}");

    let ask = |port: u16, name: &str| {
        let mut request = greedy("Hi", 2);
        request["model"] = name.into();
        post_to(port, "/v1/chat/completions", &request)
    };
    for port in [home.coordinator, home.node] {
        for name in ["claude-sonnet-4-5", "Claude-Opus-4", "claude-haiku:batch", "gpt-4o"] {
            eventually(name, SOON, || ask(port, name).0 == 200);
        }
        assert_eq!(ask(port, "claude-sonnet-4-5").1["model"], MODEL);
        assert_eq!(ask(port, "gpt-4o-mini").0, 404);
    }
    let (_, models) = home.get("/v1/models");
    assert!(models.contains("\"gpt-4o\"") && !models.contains("claude"), "{models}");
    assert_eq!(home.get("/v1/models/claude-sonnet-4-5").0, 200);

    assert!(home.pomona(&["model", "alias", "gpt-4o", "--remove"]).0);
    eventually("it is gone", SOON, || ask(home.node, "gpt-4o").0 == 404);
    let (ok, _, errors) = home.pomona(&["model", "alias", "gpt-4o", "--remove"]);
    assert!(!ok && errors.contains("no alias pattern is named `gpt-4o`"), "{errors}");
}
