//! The journeys of an operator, a developer and a team, with the commands that the documentation shows.

use std::fs;

use pomona_rig::sensors;
use pomona_tests::{MODEL, Machine, SOON, eventually, gguf, manual, programs, root};
use serde_json::{Value, json};

use crate::offload::{is_loaded, node};
use crate::sleep::seen;

const ECHO: &str = "echo:1";

/// The shortest command that begins like this in the fenced blocks of the manual.
fn documented(beginning: &str) -> String {
    let lines = manual::commands(&root());
    let commands = lines.iter().map(|line| line.trim_prefix("target/bin/"));
    let found = commands.filter(|command| command.starts_with(beginning)).min_by_key(|command| command.len());
    found.unwrap_or_else(|| panic!("the manual has no command `{beginning}`")).to_owned()
}

/// Replaces the examples in a command; each has to be there.
fn filled(command: &str, examples: &[(&str, &str)]) -> String {
    examples.iter().fold(command.to_owned(), |command, (example, value)| {
        assert!(command.contains(example), "no `{example}` in `{command}`");
        command.replace(example, value)
    })
}

/// Types a line into a shell on the machine; it must succeed. Returns its output.
fn enter(at: &Machine, line: &str) -> String {
    let settings = at.command(&[]);
    let path = std::env::var("PATH").unwrap();
    let output = at
        .program("sh")
        .args(["-c", line])
        .envs(settings.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .env("PATH", format!("{}:{path}", programs().display()))
        .env("no_proxy", "*")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "`{line}`: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The manual's request at this port, or at a path behind it; prints the response's head as well.
fn request(port: u16, path: &str) -> String {
    let command = documented("curl http://127.0.0.1:7710/v1/chat/completions");
    let address = format!("127.0.0.1:{port}{path}");
    let short = "],\"max_tokens\":8}";
    let command = filled(&command, &[("127.0.0.1:7710", address.as_str()), ("]}", short)]);
    format!("{command} -sSi --max-time 20")
}

fn is_answered_by(answer: &str, machine: &Machine) -> bool {
    let node = format!("x-pomona-node: {}", machine.node_id().trim());
    answer.starts_with("HTTP/1.1 200") && answer.lines().any(|line| line == node)
}

/// The row of a table that has this word.
fn row<'a>(table: &'a str, word: &str) -> Option<&'a str> {
    table.lines().find(|line| line.split_whitespace().any(|cell| cell == word))
}

/// Creates a token at one machine, and starts another with the line that this prints. Returns that line.
fn join(at: &Machine, coordinator: &Machine, machine: &mut Machine, create: &str) -> String {
    let printed = enter(at, create);
    let mut words = printed.split_whitespace();
    let token = words.find(|word| word.starts_with("pomona-join-")).unwrap();
    let address = coordinator.quic();
    let examples = [("pomona-join-1-…", token), ("192.168.1.20:7712", address.as_str())];
    let [_, start] = ["--service", "--start"].map(|flag| {
        let line = format!("pomona join pomona-join-1-… --coordinator 192.168.1.20:7712 {flag}");
        let line = filled(&documented(&line), &examples);
        assert!(printed.lines().any(|one| one.trim() == line), "no `{line}` in {printed}");
        line
    });
    machine.start_with(&start.split(' ').skip(1).collect::<Vec<_>>(), ECHO);
    start
}

/// The name from the token, not the host's, is in `nodes`, the plan and the metrics.
fn mini_is_listed_by_name(laptop: &Machine, coordinator: &Machine) {
    let table = enter(laptop, &documented("pomona nodes"));
    assert!(row(&table, "mini-9").is_some_and(|listed| row(listed, "rented").is_some()), "{table}");
    let plan = enter(laptop, &documented("pomona plan show"));
    assert!(plan.contains("mini-9"), "{plan}");
    let metrics = format!("curl -sS http://127.0.0.1:{}/metrics", coordinator.coordinator);
    eventually("metrics have the token's name", SOON, || {
        enter(coordinator, &metrics).contains("name=\"mini-9\"")
    });
}

#[test]
fn rented_mini_is_added_remotely_and_leaves_without_model_loss() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut laptop = Machine::empty();
    laptop.pull_model();
    join(&coordinator, &coordinator, &mut laptop, &documented("pomona token create --operator"));
    let ask = request(coordinator.coordinator, "");
    eventually("the laptop answers", SOON, || is_answered_by(&enter(&laptop, &ask), &laptop));
    eventually("one short answer counts as demand", SOON, || {
        laptop.json(&["plan", "explain", MODEL])["used_s"] != 0
    });

    let mut mini = Machine::empty();
    let create = documented("pomona token create --role rented --name mini-9 --lease-hours 720");
    let line = join(&laptop, &coordinator, &mut mini, &create);
    eventually("mini-9 answers", SOON, || is_answered_by(&enter(&laptop, &ask), &mini));
    // The same line again finds the node running, and ends.
    let id = mini.node_id();
    enter(&mini, &format!("POMONA_ENGINE=echo {line}"));
    assert!(mini.node_id() == id && mini.path("node/rented").exists());
    let nodes = documented("pomona nodes");
    mini_is_listed_by_name(&laptop, &coordinator);

    let file = gguf();
    let pull = documented("pomona pull ./model.gguf");
    let examples = [("./model.gguf", file.to_str().unwrap()), ("my-model", "only-on-mini")];
    enter(&mini, &filled(&pull, &examples));
    let ask_other = filled(&ask, &[(MODEL, "only-on-mini")]);
    eventually("the mini's own model answers", SOON, || is_answered_by(&enter(&laptop, &ask_other), &mini));

    let lease_ends_s = || seen(&coordinator, "mini-9")["lease"]["ends_s"].as_u64().unwrap();
    let month = lease_ends_s();
    let lease = documented("pomona node lease mini-9 --hours 48");
    enter(&laptop, &lease);
    let shortened_h = (month - lease_ends_s()) / 3600;
    assert!((670..=672).contains(&shortened_h), "by {shortened_h} hours");
    // Close to its end, a lease copies last copies without a command.
    enter(&laptop, &filled(&lease, &[("48", "0.5")]));
    eventually("the last copy is safe", SOON, || {
        let (_, held) = coordinator.admin("GET", "/admin/v1/nodes/mini-9/last-copies", &Value::Null).unwrap();
        held["last_copies"] == json!([])
    });
    // Without a terminal there is no prompt.
    enter(&laptop, &format!("{} --yes", documented("pomona node evict mini-9")));
    eventually("mini-9 has left", SOON, || mini.has_ended_well());
    assert_eq!(fs::read_dir(mini.path("node")).map_or(0, Iterator::count), 0);
    eventually("mini-9 is out", SOON, || row(&enter(&laptop, &nodes), "mini-9").is_none());
    for ask in [&ask, &ask_other] {
        eventually("every model answers", SOON, || is_answered_by(&enter(&laptop, ask), &laptop));
    }
}

#[test]
fn mini_rejoins_after_revocation_and_hands_over_its_last_copy() {
    let mut coordinator = Machine::empty();
    // A rack machine would get a copy of the model before the mini leaves.
    coordinator.configure(&pomona_tests::with_battery(""));
    coordinator.start_up(ECHO);
    let mut mini = Machine::empty();
    mini.pull_model();
    let has_model = || {
        coordinator.pomona(&["nodes"]).1.contains("mini-7")
            && coordinator.pomona(&["models"]).1.contains(MODEL)
    };
    let create = documented("pomona token create --role rack --name mini-7");
    let line = join(&coordinator, &coordinator, &mut mini, &create);
    eventually("mini-7 offers its model", SOON, has_model);
    assert!(!cfg!(target_os = "linux") || enter(&mini, &documented("pomona logs")).contains("node is up"));

    let revoked = mini.node_id();
    let revocation = enter(&coordinator, &documented("pomona node remove mini-7"));
    assert!(revocation.contains("pomona token create"), "{revocation}");
    assert!(enter(&mini, &documented("pomona down")).contains("has stopped"));
    eventually("it has stopped", SOON, || mini.has_ended_well());
    let (ok, _, errors) = mini.pomona(&line.split(' ').skip(1).collect::<Vec<_>>());
    assert!(!ok && errors.contains("token is not open"), "{errors}");

    join(&coordinator, &coordinator, &mut mini, &create);
    let own = request(mini.node, "");
    eventually("mini-7 is back", SOON, || mini.pomona(&["--json", "status"]).0 && has_model());
    eventually("mini-7 answers", SOON, || is_answered_by(&enter(&mini, &own), &mini));
    assert_ne!(mini.node_id(), revoked, "it is a new node");

    for (machine, why) in [(&coordinator, "has a coordinator"), (&mini, "--yes")] {
        let (ok, _, errors) = machine.pomona(&["leave"]);
        assert!(!ok && errors.contains(why), "{errors}");
    }
    assert_eq!(seen(&coordinator, "mini-7")["availability"], "Open");
    enter(&mini, &format!("{} --yes", documented("pomona leave")));
    eventually("it has stopped", SOON, || mini.has_ended_well());
    assert!(!mini.path("node/membership").exists() && mini.pomona(&["model", "list"]).1.contains(MODEL));
    assert!(row(&enter(&coordinator, &documented("pomona nodes")), "mini-7").is_none());
    let ask = request(coordinator.coordinator, "");
    eventually("the model still answers", SOON, || is_answered_by(&enter(&coordinator, &ask), &coordinator));
}

#[test]
fn hot_laptop_offloads_batch_and_why_explains_it() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let rack = node(&coordinator, "mini-7", "rack", ECHO, None);
    eventually("the rack answers", SOON, || {
        is_answered_by(&enter(&coordinator, &request(coordinator.coordinator, "")), &rack)
    });

    let mut laptop = Machine::empty();
    laptop.pull_model();
    let readings = laptop.path("readings.json");
    let draw = |watts: u32| sensors::write_watts(&readings, watts);
    draw(12);
    laptop.set("POMONA_PROBE_SCRIPT", readings.to_str().unwrap());
    let create = filled(
        &documented("pomona token create --role rack --name mini"),
        &[("--role rack", "--role laptop"), ("mini-7", "laptop-3")],
    );
    join(&coordinator, &coordinator, &mut laptop, &create);
    eventually("the laptop runs", SOON, || laptop.pomona(&["status"]).0);
    let own = request(laptop.node, "");
    // An earlier request would go to the rack, and `why` would count it.
    eventually("the laptop has loaded its model", SOON, || is_loaded(&coordinator, "laptop-3"));
    assert!(is_answered_by(&enter(&laptop, &own), &laptop));

    let endpoint = format!("yes: http://127.0.0.1:{}/v1", laptop.node);
    eventually("the laptop's first report is there", SOON, || {
        let status = enter(&laptop, &documented("pomona status"));
        status.contains("2 of 2 connected") && status.contains(&endpoint)
    });
    let gates = enter(&laptop, &documented("pomona gates"));
    assert!(gates.contains("All gates are clear"), "{gates}");
    // The echo engine would fill the context, and on a busy machine faster than the command can read.
    let answer = enter(&laptop, &format!("{} --max-tokens 8", documented("pomona chat \"")));
    assert!(!answer.trim().is_empty());

    let why = documented("pomona why");
    enter(&coordinator, &documented("pomona node comfort laptop-3 --watts 30"));
    eventually("the cause is named", SOON, || {
        enter(&laptop, &why).contains("It draws 12 W, within its power budget of 30 W")
    });
    draw(60);
    eventually("the new reading is named", SOON, || {
        enter(&laptop, &why).contains("It draws 60 W, over its power budget of 30 W")
    });
    let batch = enter(&laptop, &request(laptop.node, "/batch"));
    assert!(is_answered_by(&batch, &rack), "{batch}");
    let interactive = enter(&laptop, &own);
    assert!(is_answered_by(&interactive, &laptop), "{interactive}");
    eventually("it says who did the work", SOON, || {
        enter(&laptop, &why).contains("ten minutes: 1 on mini-7")
    });
}

#[test]
fn a_team_shares_one_endpoint_with_a_key_for_each_use() {
    let mut coordinator = Machine::empty();
    // On loopback no key is needed otherwise.
    coordinator.set("POMONA_REQUIRE_KEYS", "true");
    coordinator.start_coordinator();
    let rack = node(&coordinator, "mini-7", "rack", ECHO, None);
    let ask = request(coordinator.coordinator, "");
    let answer = |key: &str| enter(&coordinator, &format!("{ask}{key}"));
    let refused = answer("");
    assert!(refused.starts_with("HTTP/1.1 401") && refused.contains("needs an API key"), "{refused}");

    let [nightly, ci, editors] = ["nightly", "ci", "editors"].map(|name| {
        let printed = enter(&coordinator, &documented(&format!("pomona key create {name}")));
        let mut words = printed.split_whitespace();
        let key = words.find(|word| word.starts_with("sk-pomona-")).unwrap();
        format!(" -H 'Authorization: Bearer {key}'")
    });
    eventually("the team is answered", SOON, || is_answered_by(&answer(&editors), &rack));
    let batch = answer(&ci);
    assert!(is_answered_by(&batch, &rack) && batch.contains("x-pomona-class: batch"), "{batch}");
    let refused = answer(&nightly);
    assert!(refused.starts_with("HTTP/1.1 403") && refused.contains(MODEL), "{refused}");

    let models = format!("curl -sS http://127.0.0.1:{}/v1/models", coordinator.coordinator);
    let models = enter(&coordinator, &(models + &editors));
    assert!(models.contains(&format!("\"id\":\"{MODEL}\"")), "{models}");
    let alias = documented("pomona model alias 'claude-*' my-model");
    enter(&coordinator, &filled(&alias, &[("my-model", MODEL)]));
    let by_alias = filled(&ask, &[(MODEL, "claude-sonnet-4-5")]) + &editors;
    eventually("the alias is answered", SOON, || {
        let answer = enter(&coordinator, &by_alias);
        is_answered_by(&answer, &rack) && answer.contains(&format!("\"model\":\"{MODEL}\""))
    });

    let list = documented("pomona key list");
    eventually("the use of each key is counted", SOON, || {
        let table = enter(&coordinator, &list);
        let is_used = |name| row(&table, name).is_some_and(|row| !row.contains(" 0 tokens"));
        is_used("editors") && is_used("ci") && !is_used("nightly")
    });
    enter(&coordinator, &documented("pomona key revoke ci"));
    eventually("the revoked key opens nothing", SOON, || answer(&ci).starts_with("HTTP/1.1 401"));
    let audit = enter(&coordinator, &documented("pomona audit"));
    assert!(row(&audit, "key.revoke").is_some_and(|row| row.contains("ci")), "{audit}");
}
