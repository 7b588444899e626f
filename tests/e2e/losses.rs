//! Commands ask before a model's name changes its meaning, and only then.

use pomona_tests::batches::create_key;
use pomona_tests::{Machine, SOON, eventually, greedy, model_folder, post_to};
use serde_json::{Value, json};

use crate::command::on_terminal;
use crate::pulls::{audited, node};

const QUESTION: &str = "Continue?";

/// A folder with a version of the tiny model. Another width is another model.
fn folder(machine: &Machine, version: usize, width: usize) -> String {
    let folder = machine.path(&format!("folder-{version}-{width}"));
    model_folder::write_wide(&folder, version, width);
    folder.to_str().unwrap().to_owned()
}

fn answerer(team: &Machine, name: &str) -> Value {
    let mut request = greedy("Hi", 2);
    request["model"] = name.into();
    post_to(team.coordinator, "/v1/chat/completions", &request).1["model"].clone()
}

fn team_with(models: &[&str]) -> Machine {
    let mut team = Machine::empty();
    for model in models {
        team.json(&["pull", &folder(&team, 1, 32), "--name", model]);
    }
    team.start_up("echo");
    for model in models {
        eventually("it answers", SOON, || answerer(&team, model) == *model);
    }
    team
}

#[test]
fn an_alias_leaves_a_private_model_only_with_consent() {
    let team = team_with(&["v1", "v2"]);
    assert!(!on_terminal(&team, "model alias support v1", "").contains(QUESTION));
    team.json(&["cloud", "private", "v1"]);
    create_key(&team, "helpdesk", &["--model", "v1"]);

    let (is_moved, _, why) = team.pomona(&["model", "alias", "support", "v2"]);
    assert!(!is_moved && why.contains("pomona cloud private v2") && why.contains("helpdesk"), "{why}");
    let change = json!({ "set": { "support": "v2" } });
    assert_eq!(team.admin("PATCH", "/admin/v1/aliases", &change).unwrap().0, 409);
    let (is_pulled, _, why) = team.pomona(&["pull", &folder(&team, 3, 32), "--name", "support"]);
    assert!(!is_pulled && why.contains("v1 is private"), "{why}");
    assert!(on_terminal(&team, "model alias support v2", "n\n").contains("nothing was changed"));
    assert_eq!(team.json(&["model", "alias"])["aliases"], json!({ "support": "v1" }));

    assert!(on_terminal(&team, "model alias support v2", "y\n").contains("now go to v2"));
    assert!(
        !on_terminal(&team, "model alias support v1", "").contains(QUESTION),
        "the way back loses nothing"
    );

    team.json(&["cloud", "private", "v2"]);
    let (is_moved, _, warning) = team.pomona(&["model", "alias", "support", "v2"]);
    assert!(is_moved && warning.contains("helpdesk") && !warning.contains("is private"), "{warning}");

    team.json(&["pull", &folder(&team, 3, 32), "--name", "support", "--yes"]);
    eventually("the audit log has it", SOON, || {
        audited(&team, "model.add").concat().contains("takes a private model's name")
    });
    assert!(team.pomona(&["model", "alias"]).2.contains("no effect while a model is called support"));
}

#[test]
fn a_model_that_was_pulled_while_stopped_takes_a_private_name_only_with_consent() {
    let mut team = team_with(&["secret", "open"]);
    team.json(&["cloud", "private", "secret"]);
    for (alias, model) in [("support", "secret"), ("helpdesk", "secret"), ("fast", "open")] {
        team.json(&["model", "alias", alias, model]);
    }
    let answerers = |team: &Machine, name: &str| {
        let mut request = greedy("Hi", 2);
        request["model"] = name.into();
        [team.coordinator, team.node]
            .map(|port| post_to(port, "/v1/chat/completions", &request).1["model"].clone())
    };
    eventually("the node knows the aliases", SOON, || answerers(&team, "fast") == ["open"; 2]);
    team.stop();
    let source = folder(&team, 3, 32);
    for name in ["support", "helpdesk", "fast"] {
        team.json(&["pull", &source, "--name", name, "--yes"]);
    }

    team.start_up("echo");
    eventually("the open name is taken", SOON, || answerers(&team, "fast") == ["fast"; 2]);
    eventually("the private name is kept", SOON, || answerers(&team, "support") == ["secret"; 2]);
    let is_named = |model: &str| {
        team.json(&["status"])["attention"].to_string().contains(&format!("`pomona rm {model}`"))
    };
    assert!(is_named("support") && is_named("helpdesk") && !is_named("fast"));
    assert!(!team.pomona(&["pull", &source, "--name", "support"]).0);
    assert!(audited(&team, "model.add").concat().contains("hides the alias for open"));

    team.json(&["pull", &source, "--name", "support", "--yes"]);
    assert!(team.pomona(&["rm", "helpdesk"]).0);
    eventually("the operator's model answers", SOON, || answerers(&team, "support") == ["support"; 2]);
    eventually("no model is left out", SOON, || !is_named("support") && !is_named("helpdesk"));
    assert_eq!(answerers(&team, "helpdesk"), ["secret"; 2]);
}

#[test]
fn a_mac_that_cannot_read_its_models_keeps_no_copy_and_a_macs_removal_names_what_leads_to_it() {
    let mut team = team_with(&["m"]);
    team.json(&["model", "alias", "fast", "m"]);
    create_key(&team, "limited", &["--model", "fast"]);
    let mini = node(&team, "mini-2", ["--role", "rack"], "http://127.0.0.1:1");
    team.json(&["pull", "m", "--node", "mini-2"]);
    team.json(&["stop", "m", "--all"]);
    let is_spare = || team.pomona(&["model", "prune", "--dry-run"]).1.contains("mini-2");
    let removal = || on_terminal(&team, &format!("node remove {}", team.node_id().trim()), "n\n");
    eventually("the copy is spare", SOON, is_spare);
    assert!(!removal().contains("limited"));

    // The mini's periodic checks have no time to find these faults.
    let (weights, aside) = (mini.path("node/models/m/model.safetensors"), mini.path("weights"));
    std::fs::rename(&weights, &aside).unwrap();
    assert!(team.pomona(&["model", "prune", "--yes"]).0 && team.path("node/models/m").exists());
    std::fs::rename(&aside, &weights).unwrap();
    eventually("the copy is whole again", SOON, || is_spare() && !removal().contains("limited"));
    std::os::unix::fs::symlink("gone", mini.path("node/models/m/vocab.json")).unwrap();
    assert!(removal().contains("limited"));
    eventually("the file is named", SOON, || {
        team.pomona(&["status"]).1.contains("cannot read its copy of m")
    });
    assert!(!is_spare());
    mini.json(&["rm", "m"]);
    eventually("the pull mends the copy", SOON, || team.pomona(&["pull", "m", "--node", "mini-2"]).0);
    team.json(&["stop", "m", "--all"]);
    eventually("the copy is spare again", SOON, is_spare);

    let (models, aside) = (mini.path("node/models"), mini.path("aside"));
    std::fs::rename(&models, &aside).unwrap();
    std::os::unix::fs::symlink(&models, &models).unwrap();
    eventually("the cluster knows of the fault", SOON, || {
        team.pomona(&["status"]).1.contains("cannot read its models")
    });
    assert!(!is_spare());
    for shown in [on_terminal(&team, "rm m", "n\n"), removal()] {
        assert!(["last", "fast", "limited"].iter().all(|word| shown.contains(word)), "{shown}");
    }
    assert!(team.pomona(&["model", "prune", "--yes"]).0 && team.path("node/models/m").exists());

    let holder = team.node_id();
    drop(mini);
    team.stop();
    team.start_coordinator();
    eventually("a stopped Mac's removal names them too", SOON, || {
        let shown = on_terminal(&team, &format!("node remove {}", holder.trim()), "n\n");
        ["fast", "limited"].iter().all(|word| shown.contains(word))
    });
}

#[test]
fn a_pull_asks_only_before_an_unrelated_model_takes_a_name() {
    let team = team_with(&["m"]);
    team.json(&["model", "alias", "claude-*", "m"]);
    let digests = || team.json(&["model", "show", "m"])["digests"].clone();
    let first = digests();

    let shown = on_terminal(&team, &format!("pull {} --name m", folder(&team, 3, 32)), "n\n");
    assert!(!shown.contains(QUESTION) && digests() != first, "{shown}");

    let (second, other) = (digests(), folder(&team, 3, 64));
    let shown = on_terminal(&team, &format!("pull {other} --name m"), "n\n");
    assert!(
        shown.contains("overwrite every copy") && shown.contains("claude-*") && digests() == second,
        "{shown}"
    );

    let (is_pulled, _, warning) = team.pomona(&["pull", &other, "--name", "m"]);
    assert!(is_pulled && warning.contains("warning: These files") && digests() != second, "{warning}");
}

#[test]
fn a_removal_names_aliases_and_absent_macs_and_the_pools_outlive_it() {
    let team = team_with(&["m"]);
    team.json(&["model", "alias", "claude-*", "m"]);
    let mut mini = node(&team, "mini-2", ["--role", "rack"], "http://127.0.0.1:1");
    team.json(&["pull", "m", "--node", "mini-2"]);
    team.json(&["model", "place", "m", "--pool", "laptop", "--pool", "rack"]);
    let policy = || team.json(&["plan", "show"])["models"][0]["policy"].clone();
    let pools = policy()["pools"].clone();
    mini.stop();
    eventually("the mini is away", SOON, || {
        team.json(&["model", "show", "m"])["stored_on"].as_array().unwrap().len() == 1
    });

    let shown = on_terminal(&team, "rm m --all", "y\n");
    let (question, _) = shown.split_once(QUESTION).unwrap();
    assert!(
        question.contains("claude-*") && question.contains("mini-2") && !question.contains("pools"),
        "{shown}"
    );
    assert_eq!(team.json(&["status"])["models"], json!([]));

    // Only an operator's Mac may give a model to an alias that has none.
    team.json(&["model", "alias", "claude-*", "--remove"]);
    mini.start_node("echo");
    eventually("the model returns", SOON, || answerer(&team, "m") == "m");
    assert_eq!((policy()["pools"].clone(), pools.as_array().unwrap().len()), (pools.clone(), 2));
}
